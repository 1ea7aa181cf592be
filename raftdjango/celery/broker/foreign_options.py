"""Finds the settings that a project has kept from another broker, and that have no effect here."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator

PRIORITY_OPTIONS = frozenset({"priority_steps", "queue_order_strategy", "sep"})
"""The transport options that show that a project uses the priorities of Redis."""
GENERAL_OPTIONS = frozenset(
    {"body_encoding", "deadletter_queue", "callback", "errback", "connect_retries_timeout"}
    | {"max_retries", "interval_start", "interval_step", "interval_max"}
)
"""The transport options that kombu itself reads, whatever the broker."""
IGNORED_SETTINGS = {
    "broker_failover_strategy": (None, "round-robin"),
    "broker_login_method": (None,),
    "broker_use_ssl": (None, False),
    "task_default_delivery_mode": (None, 2, "persistent"),
    "task_default_queue_type": (None, "classic"),
    "worker_disable_prefetch": (None, False),
}
"""Celery's settings for other brokers, each with the values that ask for nothing."""
IGNORED_QUEUE_OPTIONS = ("expires", "max_length", "max_length_bytes", "message_ttl")
HARMLESS_QUEUE_ARGUMENTS = frozenset({"x-max-priority"})
"""Every queue has priorities here, in the same order as on RabbitMQ."""


def redis_priority_options(conf: Any) -> list[str]:
    """Return the transport options that configure the priorities of Redis."""
    return sorted(PRIORITY_OPTIONS.intersection(conf.broker_transport_options or ()))


def ignored_options(conf: Any) -> Iterator[str]:
    """Yield a description of each other option that this broker ignores."""
    for name in conf.broker_transport_options or ():
        if name not in GENERAL_OPTIONS | PRIORITY_OPTIONS:
            yield f"{name} in broker_transport_options"
    for name, neutral_values in IGNORED_SETTINGS.items():
        if conf.get(name) not in neutral_values:
            yield name
    for queue, options in _queues(conf.task_queues or ()):
        names = [name for name in IGNORED_QUEUE_OPTIONS if options.get(name) is not None]
        names += options.get("queue_arguments") or ()
        names += options.get("consumer_arguments") or ()
        for name in names:
            if name not in HARMLESS_QUEUE_ARGUMENTS:
                yield f"{name} of the queue {queue!r}"


def _queues(task_queues: Any) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield each queue's name and options. The setting is a list of queues, or a dictionary."""
    if not isinstance(task_queues, Mapping):
        task_queues = {getattr(queue, "name", queue): queue for queue in task_queues}
    for name, queue in task_queues.items():
        yield name, queue if isinstance(queue, Mapping) else getattr(queue, "__dict__", {})
