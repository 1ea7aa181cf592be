"""A system check of the broker: its database, and whether it loses tasks."""

from __future__ import annotations

from typing import Any

from celery import current_app
from django.conf import settings
from django.core.checks import CheckMessage, register

from raftdjango.celery.broker import broker_alias, not_replicated
from raftdjango.checks.messages import error, warning
from raftdjango.conf import replicated_aliases

LOSSY_TRANSPORTS = frozenset({"filesystem", "memory", "sqla", "sqlalchemy"})
"""The kombu transports that delete a message before its task has run, even with `acks_late`."""


@register("raftdjango")
def check_broker(**kwargs: Any) -> list[CheckMessage]:
    """Refuse a wrong database (E082). Unless `DEBUG` is on, warn of a lossy broker (W081)."""
    if (alias := broker_alias()) is not None:
        return [] if alias in replicated_aliases() else [error("E082", *not_replicated(alias))]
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
            'Set CELERY_BROKER_URL = "raftdjango://", and CELERY_TASK_ACKS_LATE = True for tasks '
            "that may run twice.",
        )
    ]
