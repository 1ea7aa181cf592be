"""Detection of settings that are left over from another broker and that this broker ignores."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator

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
