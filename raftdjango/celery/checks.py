"""A system check for brokers that lose tasks, and so suit only development."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from celery import current_app
from django.conf import settings
from django.core.checks import CheckMessage, register

from raftdjango.checks.messages import warning

if TYPE_CHECKING:
    from collections.abc import Sequence

    from django.apps import AppConfig

LOSSY_TRANSPORTS = frozenset({"filesystem", "memory", "sqla", "sqlalchemy"})
"""The kombu transports that delete a message before its task has run, even with `acks_late`."""


@register("raftdjango")
def check_broker(
    app_configs: Sequence[AppConfig] | None = None, **kwargs: Any
) -> list[CheckMessage]:
    """Warn of a broker that loses running tasks, unless `DEBUG` is on (W081)."""
    if settings.DEBUG:
        return []
    transport = current_app.connection_for_write().transport_cls
    if transport not in LOSSY_TRANSPORTS:
        return []
    return [
        warning(
            "W081",
            f"Celery's broker is {transport!r}, which loses the tasks that run when a worker is "
            "killed.",
            "Use RabbitMQ or Redis, and task_acks_late = True for tasks that may run twice.",
        )
    ]
