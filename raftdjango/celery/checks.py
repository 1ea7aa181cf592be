"""System checks for the Celery broker, its options and the installed Celery version."""

from __future__ import annotations

from typing import Any

import celery
from celery import current_app
from django.conf import settings
from django.core.checks import CheckMessage, Tags, register

from raftdjango.celery import patches
from raftdjango.celery.broker import broker_alias, describe_invalid_alias, foreign_options
from raftdjango.checks.messages import error, warning
from raftdjango.conf import RESERVED_FOR, describe_cache_only, replicated_aliases
from raftdjango.manual import help_command

LOSSY_TRANSPORTS = frozenset({"filesystem", "memory", "sqla", "sqlalchemy"})
"""The kombu transports that delete a message before its task has run, even with `acks_late`."""


@register("raftdjango")
def check_broker(**kwargs: Any) -> list[CheckMessage]:
    """Report an unsuitable broker database (E032, E082) or a lossy broker transport (W081).

    W081 is not reported when `DEBUG` is enabled.
    """
    if (alias := broker_alias()) is not None:
        if alias not in replicated_aliases():
            return [error("E082", *describe_invalid_alias(alias))]
        if settings.DATABASES[alias].get(RESERVED_FOR) == "cache":
            return [error("E032", *describe_cache_only("The Celery broker", alias))]
        return []
    if settings.DEBUG:
        return []
    transport = current_app.connection_for_write().transport_cls
    if transport not in LOSSY_TRANSPORTS:
        return []
    return [
        warning(
            "W081",
            f"The Celery broker uses the {transport!r} transport, which loses running tasks if a "
            "worker is killed.",
            'Set CELERY_BROKER_URL = "raftdjango://". If your tasks can safely run twice, also set '
            "CELERY_TASK_ACKS_LATE = True.",
        )
    ]


@register("raftdjango")
def check_broker_options(**kwargs: Any) -> list[CheckMessage]:
    """Warn about options that this broker interprets in reverse (W083) or ignores (W084)."""
    if broker_alias() is None:
        return []
    warnings = []
    if names := foreign_options.redis_priority_options(current_app.conf):
        warnings.append(
            warning(
                "W083",
                f"broker_transport_options configures Redis priorities ({', '.join(names)}), but "
                "the raftdjango:// broker uses the opposite order: 0 is the highest priority on "
                "Redis and the lowest on this broker. Workers also consume their queues in "
                "round-robin order, not in the order listed.",
                "Assign higher numbers to more urgent tasks, for example by replacing each "
                "priority p with 9 - p. Then remove these options.",
            )
        )
    if names := list(foreign_options.ignored_options(current_app.conf)):
        warnings.append(
            warning(
                "W084",
                f"These Celery options have no effect with raftdjango://: {'; '.join(names)}.",
                "Remove these options. If you rely on any of them, see "
                f"'{help_command('guides/celery/switch-from-redis-or-rabbitmq')}'.",
            )
        )
    return warnings


@register(Tags.compatibility)
def check_celery(**kwargs: Any) -> list[CheckMessage]:
    """Warn if the installed Celery is missing required internals (W085) or is untested (W086).

    These are warnings because an error would also prevent the raftnode from starting.
    """
    warnings = [
        warning("W085", feature.describe_missing_internals(), patches.UPGRADE_HINT)
        for feature in patches.FEATURES
        if feature.is_needed() and feature.missing_names()
    ]
    major, minor = celery.VERSION[:2]
    if (major, minor) > patches.NEWEST_TESTED:
        message = f"Celery {major}.{minor} is newer than any version tested with raftdjango."
        warnings.append(warning("W086", message, patches.UPGRADE_HINT))
    return warnings
