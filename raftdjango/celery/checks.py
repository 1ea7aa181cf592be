"""System checks of the broker, of its options, and of the installed version of Celery."""

from __future__ import annotations

from typing import Any

import celery
from celery import current_app
from django.conf import settings
from django.core.checks import CheckMessage, Tags, register

from raftdjango.celery import patches
from raftdjango.celery.broker import broker_alias, describe_invalid_alias, foreign_options
from raftdjango.checks.messages import error, warning
from raftdjango.conf import replicated_aliases

LOSSY_TRANSPORTS = frozenset({"filesystem", "memory", "sqla", "sqlalchemy"})
"""The kombu transports that delete a message before its task has run, even with `acks_late`."""


@register("raftdjango")
def check_broker(**kwargs: Any) -> list[CheckMessage]:
    """Refuse a wrong database (E082). Unless `DEBUG` is on, warn of a lossy broker (W081)."""
    if (alias := broker_alias()) is not None:
        return (
            [] if alias in replicated_aliases() else [error("E082", *describe_invalid_alias(alias))]
        )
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


@register("raftdjango")
def check_broker_options(**kwargs: Any) -> list[CheckMessage]:
    """Warn of options of other brokers that mean the opposite here (W083), or nothing (W084)."""
    if broker_alias() is None:
        return []
    found = []
    if names := foreign_options.redis_priority_options(current_app.conf):
        found.append(
            warning(
                "W083",
                f"broker_transport_options configures Redis priorities ({', '.join(names)}), but "
                "priorities are reversed with raftdjango://. On Redis, 0 is the most urgent "
                "priority; here it is the least urgent. Workers also read their queues in turn, "
                "not in the order listed.",
                "Give urgent tasks the higher numbers, for example by replacing each priority p "
                "with 9 - p. Then remove these options.",
            )
        )
    if names := list(foreign_options.ignored_options(current_app.conf)):
        found.append(
            warning(
                "W084",
                f"These Celery options have no effect with raftdjango://: {'; '.join(names)}.",
                'Remove them. If you rely on one, see "Switching from Redis or RabbitMQ" in the '
                "manual.",
            )
        )
    return found


@register(Tags.compatibility)
def check_celery(**kwargs: Any) -> list[CheckMessage]:
    """Warn of each feature that this Celery cannot support (W085), and of a newer Celery (W086).

    These are not errors, because an error would also keep the raftnode from starting.
    """
    found = [
        warning("W085", feature.describe_loss(), patches.UPGRADE_HINT)
        for feature in patches.FEATURES
        if feature.is_needed() and feature.missing()
    ]
    major, minor = celery.VERSION[:2]
    if (major, minor) > patches.NEWEST_TESTED:
        message = f"Celery {major}.{minor} is newer than the versions raftdjango is tested with."
        found.append(warning("W086", message, patches.UPGRADE_HINT))
    return found
