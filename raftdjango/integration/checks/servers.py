"""System checks for servers, such as Redis, that each machine would have for itself.

The messages name the setting but never its value, because a server's URL may contain a password.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Tags, register

from raftdjango.conf import SERVER_CHECKS
from raftdjango.integration.checks.backend_classes import class_paths, entries
from raftdjango.integration.checks.lenient_settings import LenientSettings, has_several_machines
from raftdjango.integration.checks.messages import error, replacement_hint
from raftdjango.integration.checks.validators import is_loopback
from raftdjango.utils.manual import help_command, see_help

if TYPE_CHECKING:
    from collections.abc import Iterator

PRODUCTS = {
    "redis": "Redis",
    "sentinel": "Redis",
    "valkey": "Valkey",
    "memcached": "Memcached",
    "pylibmc": "Memcached",
    "amqp": "RabbitMQ",
    "rabbitmq": "RabbitMQ",
}
"""The server that each word in a backend's path or a URL's scheme stands for."""
LOCAL_HOST = re.compile(
    r"(|unix|localhost|127\.[\d.]+|0\.0\.0\.0|\[::1\])([:/?;,]|$)", re.IGNORECASE
)
ADDRESS_KEYS = ("address", "host", "hosts", "sentinels", "url")
Q_CLUSTER_KEYS = ("orm", "django_redis", "broker_class", "iron_mq", "mongo", "sqs", "sync")
"""Without any of these keys, django-q2 opens its own connection to Redis."""


@dataclass(frozen=True)
class Server:
    setting: str
    product: str
    address: object = field(repr=False)
    hint: str

    @property
    def is_local(self) -> bool:
        """Whether the address leads to a different server on each machine."""
        # Nodes that all have loopback addresses run on one computer, and so share its servers.
        urls = [url for name, url in LenientSettings().addresses() if name != "LISTEN"]
        is_one_computer = len(urls) > 1 and all(map(is_loopback, urls))
        return _is_local(self.address) and not is_one_computer

    def check(self) -> Iterator[CheckMessage]:
        if self.is_local:
            yield error(
                "W107",
                f"{self.setting} uses {self.product} on localhost. Each machine would need its "
                "own server, and those servers would not share their data.",
                f"{self.hint} A server that all machines share works too. If the address is a "
                "proxy for such a server, you can silence this check.",
            )


def find_server(setting: str, names: list[str], address: object, hint: str) -> Server | None:
    """Return the server that a setting uses, given its backend's paths or its URL's scheme."""
    for word, product in PRODUCTS.items():
        if any(word in name.lower() for name in names):
            return Server(setting, product, address, hint)
    return None


def _is_local(address: object) -> bool:
    """Return whether the first server is on this machine, which is every client's default."""
    if not address:
        return True
    if isinstance(address, dict):
        if pool := address.get("connection_pool"):
            return hasattr(pool, "connection_kwargs") and _is_local(pool.connection_kwargs)
        return _is_local([address[key] for key in address if str(key).lower() in ADDRESS_KEYS])
    if isinstance(address, list | tuple):
        return _is_local(address[0])
    host = str(address).split("://", 1)[-1].rpartition("@")[2]
    return bool(LOCAL_HOST.match(host))


def cache_server(alias: str, config: dict[str, Any]) -> Server | None:
    return _server_of_entry("CACHES", alias, config, "LOCATION")


def _server_of_entry(setting: str, alias: str, config: dict[str, Any], key: str) -> Server | None:
    paths = class_paths(config.get("BACKEND"))
    if any(path.startswith("raftdjango.") for path in paths):
        return None  # `ReplicatedCache` has a base class that is named after django-redis.
    hint = replacement_hint(setting, alias)
    return find_server(f"{setting}[{alias!r}]", paths, config.get(key), hint)


@register(Tags.compatibility, SERVER_CHECKS)
def check_servers(**kwargs: Any) -> list[CheckMessage]:
    """Report servers on localhost (W107). Celery has its own check."""
    if not has_several_machines():
        return []
    return [message for server in _find_servers() if server for message in server.check()]


def _find_servers() -> Iterator[Server | None]:
    for alias, config in entries("CACHES").items():
        yield cache_server(alias, config)
    for alias, config in entries("CHANNEL_LAYERS").items():
        yield _server_of_entry("CHANNEL_LAYERS", alias, config, "CONFIG")
    for alias, config in entries("RQ_QUEUES").items():
        if "USE_REDIS_CACHE" not in config:
            hint = (
                f"To queue tasks in the cluster, move them to Celery. {see_help('guides/celery')}"
            )
            yield Server(f"RQ_QUEUES[{alias!r}]", "Redis", config, hint)
    yield from _queue_servers()
    # A connection class replaces the address, usually with the connection of a cache.
    has_own_connection = getattr(settings, "CONSTANCE_REDIS_CONNECTION_CLASS", None)
    if apps.is_installed("constance") and not has_own_connection:
        yield find_server(
            "CONSTANCE_BACKEND",
            [str(getattr(settings, "CONSTANCE_BACKEND", "redis"))],
            getattr(settings, "CONSTANCE_REDIS_CONNECTION", None),
            "Set CONSTANCE_BACKEND = 'constance.backends.database.DatabaseBackend', and enter "
            "the current values again.",
        )


def _queue_servers() -> Iterator[Server | None]:
    config = getattr(settings, "Q_CLUSTER", None)
    if isinstance(config, dict) and not any(map(config.get, Q_CLUSTER_KEYS)):
        hint = "To queue tasks in the cluster, set Q_CLUSTER['orm'] = 'default'."
        yield Server("Q_CLUSTER", "Redis", config.get("redis"), hint)
    config = getattr(settings, "HUEY", None)
    if isinstance(config, dict) and not config.get("immediate"):
        hint = f"To queue tasks in the cluster, see '{help_command('guides/task-queues')}'."
        names = [str(config.get("huey_class", "redis"))]
        yield find_server("HUEY", names, config.get("connection", config), hint)
