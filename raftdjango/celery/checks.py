"""System checks for the Celery broker, its options and the installed Celery version."""

from __future__ import annotations

from typing import Any

import celery
from celery import current_app
from django.conf import settings
from django.core.checks import CheckMessage, Tags, register

from raftdjango.celery import patches
from raftdjango.celery.broker import broker_alias, describe_invalid_alias, foreign_options
from raftdjango.conf import RESERVED_FOR, describe_cache_only, replicated_aliases
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.utils.manual import help_command

IGNORED_HINT = (
    "Remove these options. If you rely on any of them, see "
    f"'{help_command('guides/celery/switch-from-redis-or-rabbitmq')}'."
)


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
    if names := foreign_options.redis_priority_options(current_app.conf):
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
    if names := list(foreign_options.ignored_queue_options(current_app.conf)):
        messages.append(error("W084", _describe_ignored(names), IGNORED_HINT))
    if names := list(foreign_options.ignored_options(current_app.conf)):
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
