"""System check for `ATOMIC_REQUESTS` on a database that only serves the cache, uploads or messages.

With that option, a request keeps the database's write lock from its first write until it ends. It
then commits each database separately, so it can fail after it has saved its rows.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import Tags, register
from django.db import DEFAULT_DB_ALIAS, router
from django.utils.module_loading import import_string

from raftdjango import conf
from raftdjango.integration.checks.backend_classes import entries, extends
from raftdjango.integration.checks.messages import error
from raftdjango.shards.databases import is_sharded

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.checks import CheckMessage

SERVICE_APPS = ("raftdjango", "django_celery_beat", "django_celery_results")
"""The prefixes of the labels of the apps whose models are not the project's own data."""
PURPOSE_BY_RESERVATION = {"cache": "the cache", "files": "uploads"}


@register(Tags.compatibility, conf.SERVER_CHECKS)
def check_atomic_requests(**kwargs: Any) -> list[CheckMessage]:
    """Report `ATOMIC_REQUESTS` on a service's database without the project's models (W028)."""
    aliases = [
        alias
        for alias in conf.replicated_aliases()
        if alias != DEFAULT_DB_ALIAS and settings.DATABASES[alias].get("ATOMIC_REQUESTS")
    ]
    if not aliases:
        return []
    uses = list(_service_databases())
    model_aliases = _aliases_with_project_models()
    messages = []
    for alias in aliases:
        purposes = dict.fromkeys(purpose for database, purpose in uses if database == alias)
        if purposes and alias not in model_aliases:
            messages.append(_error(alias, " and ".join(purposes)))
    return messages


def _error(alias: str, purposes: str) -> CheckMessage:
    return error(
        "W028",
        f"ATOMIC_REQUESTS is enabled for the database {alias!r}, which is used for {purposes}. "
        "Requests would block each other in that database, and could fail after they have "
        "committed their other changes.",
        f"Remove ATOMIC_REQUESTS from DATABASES[{alias!r}]. Enable it only for the databases that "
        "contain your models.",
    )


def _service_databases() -> Iterator[tuple[object, str]]:
    """Yield each database that a service uses, with a description of that service."""
    for alias in conf.extra_aliases():
        reservation = str(settings.DATABASES[alias][conf.RESERVED_FOR])
        yield alias, PURPOSE_BY_RESERVATION.get(reservation, reservation)
    for config in _entries_of("CACHES", "raftdjango.cache."):
        yield config.get("LOCATION"), "the cache"
    for config in _entries_of("STORAGES", "raftdjango.storage."):
        yield _database_option(config.get("OPTIONS"), "files"), "uploads"
    for config in _entries_of("CHANNEL_LAYERS", "raftdjango.channels."):
        yield _database_option(config.get("CONFIG"), DEFAULT_DB_ALIAS), "the channel layer"
    if apps.is_installed("raftdjango.celery"):
        with suppress(Exception):  # Celery reports an invalid configuration when it starts.
            yield import_string("raftdjango.celery.broker.broker_alias")(), "the Celery broker"
    if apps.is_installed("django_celery_results"):
        result_model = apps.get_model("django_celery_results", "TaskResult")
        yield router.db_for_write(result_model), "task results"


def _entries_of(setting: str, package: str) -> list[dict[str, Any]]:
    configs = entries(setting).values()
    return [config for config in configs if extends(config.get("BACKEND"), package)]


def _database_option(options: object, default: str) -> object:
    return options.get("database", default) if isinstance(options, dict) else default


def _aliases_with_project_models() -> set[str]:
    """Return the databases of the project's models. Shards have their own check, E028."""
    return {
        router.db_for_write(model)
        for model in apps.get_models()
        if not model._meta.app_label.startswith(SERVICE_APPS) and not is_sharded(model)
    }
