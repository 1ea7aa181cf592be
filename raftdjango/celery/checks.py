"""System checks for the Celery broker, its options and the installed Celery version."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import celery
from celery import current_app
from django.conf import settings
from django.core.checks import CheckMessage, Tags, register

from raftdjango.celery import patches
from raftdjango.celery.broker import broker_alias, describe_invalid_alias
from raftdjango.conf import RESERVED_FOR, describe_cache_only, replicated_aliases
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Iterator

IGNORED_HINT = (
    "Remove these options. If you rely on any of them, see "
    f"'{help_command('guides/celery/switch-from-redis-or-rabbitmq')}'."
)

PRIORITY_OPTIONS = frozenset({"priority_steps", "queue_order_strategy", "sep"})
"""Transport options that indicate that a project uses Redis priorities."""
GENERAL_OPTIONS = frozenset(
    {
        "body_encoding",
        "callback",
        "connect_retries_timeout",
        "deadletter_queue",
        "errback",
        "interval_max",
        "interval_start",
        "interval_step",
        "max_retries",
    }
)
"""Transport options that kombu itself reads, regardless of the broker."""
IGNORED_SETTINGS = {
    "broker_failover_strategy": (None, "round-robin"),
    "broker_login_method": (None,),
    "broker_use_ssl": (None, False),
    "task_default_delivery_mode": (None, 2, "persistent"),
    "task_default_queue_type": (None, "classic"),
    "worker_disable_prefetch": (None, False),
}
"""Maps each Celery setting that this broker ignores to the values that aren't reported."""
IGNORED_QUEUE_OPTIONS = ("expires", "max_length", "max_length_bytes", "message_ttl")
HARMLESS_QUEUE_ARGUMENTS = frozenset({"x-max-priority"})
"""Queue arguments that aren't reported. Every queue supports RabbitMQ-style priorities."""


@register("raftdjango")
def check_broker(**kwargs: Any) -> list[CheckMessage]:
    """Report an unsuitable broker database (E032, E082)."""
    if (alias := broker_alias()) is None:
        return []
    if alias not in replicated_aliases():
        return [error("E082", *describe_invalid_alias(alias))]
    if settings.DATABASES[alias].get(RESERVED_FOR) == "cache":
        return [error("E032", *describe_cache_only("The Celery broker", alias))]
    return []


@register_by_level("raftdjango")
def check_broker_options(**kwargs: Any) -> list[CheckMessage]:
    """Report options that this broker interprets in reverse (W083) or ignores (W084)."""
    if broker_alias() is None:
        return []
    messages = []
    if names := redis_priority_options(current_app.conf):
        messages.append(
            error(
                "W083",
                f"broker_transport_options configures Redis priorities ({', '.join(names)}), but "
                "the raftdjango:// broker uses the opposite order: 0 is the highest priority on "
                "Redis and the lowest on this broker. Workers also consume their queues in "
                "round-robin order, not in the order listed.",
                "Assign higher numbers to more urgent tasks, for example by replacing each "
                "priority p with 9 - p. Then remove these options.",
            )
        )
    # A queue's options decide which tasks run. The other options mostly tune a connection.
    if names := list(ignored_queue_options(current_app.conf)):
        messages.append(error("W084", _describe_ignored(names), IGNORED_HINT))
    if names := list(ignored_options(current_app.conf)):
        messages.append(warning("W084", _describe_ignored(names), IGNORED_HINT))
    return messages


def _describe_ignored(names: list[str]) -> str:
    return f"These Celery options have no effect with raftdjango://: {'; '.join(names)}."


@register_by_level(Tags.compatibility)
def check_celery(**kwargs: Any) -> list[CheckMessage]:
    """Report a Celery version that is missing required internals (W085) or is untested (W086)."""
    messages = [
        error("W085", feature.describe_missing_internals(), patches.UPGRADE_HINT)
        for feature in patches.FEATURES
        if feature.is_needed() and feature.missing_names()
    ]
    major, minor = celery.VERSION[:2]
    if (major, minor) > patches.NEWEST_TESTED:
        message = f"Celery {major}.{minor} is newer than any version tested with raftdjango."
        messages.append(warning("W086", message, patches.UPGRADE_HINT))
    return messages


def redis_priority_options(conf: Any) -> list[str]:
    """Return the names of the configured transport options that control Redis priorities."""
    return sorted(PRIORITY_OPTIONS.intersection(conf.broker_transport_options or ()))


def ignored_options(conf: Any) -> Iterator[str]:
    """Yield a description of each ignored setting, except for the Redis priority options."""
    for name in conf.broker_transport_options or ():
        if name not in GENERAL_OPTIONS | PRIORITY_OPTIONS:
            yield f"{name} in broker_transport_options"
    for name, neutral_values in IGNORED_SETTINGS.items():
        if conf.get(name) not in neutral_values:
            yield name


def ignored_queue_options(conf: Any) -> Iterator[str]:
    """Yield a description of each ignored option of a queue, such as a limit or an expiry."""
    for queue, options in _iter_queues(conf.task_queues or ()):
        for name in _ignored_queue_options(options):
            yield f"{name} on queue {queue!r}"


def _ignored_queue_options(options: Mapping[str, Any]) -> list[str]:
    names = [name for name in IGNORED_QUEUE_OPTIONS if options.get(name) is not None]
    names += options.get("queue_arguments") or ()
    names += options.get("consumer_arguments") or ()
    return [name for name in names if name not in HARMLESS_QUEUE_ARGUMENTS]


def _iter_queues(task_queues: Any) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the name and options of each queue in `task_queues`, which is a list or a dict."""
    if not isinstance(task_queues, Mapping):
        task_queues = {getattr(queue, "name", queue): queue for queue in task_queues}
    for name, queue in task_queues.items():
        options = queue if isinstance(queue, Mapping) else getattr(queue, "__dict__", {})
        yield name, options
