"""Adds advice to the `reset_db` command of django-extensions, which rejects unknown engines."""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import Any

from django.core.management.base import CommandError

from raftdjango.conf import ENGINE
from raftdjango.utils.advice import instruction


def advise_on_reset_db() -> None:
    """Receive the signal that django-extensions sends with the outcome of each command."""
    with suppress(ImportError, AttributeError):
        import_module("django_extensions.management.signals").post_command.connect(_after_command)


def _after_command(sender: type, outcome: object = None, **signal: Any) -> None:
    is_rejected = isinstance(outcome, CommandError) and ENGINE in str(outcome)
    if is_rejected and sender.__module__.endswith(".reset_db"):
        alias = signal["kwargs"]["database"]
        raise CommandError(
            f"reset_db cannot reset the replicated database {alias!r}, so nothing was deleted. To "
            f"delete all rows, {instruction('manage', 'flush', '--database', alias)}. To start "
            "over in development, delete the database's file, and run 'raftdjango reset'."
        )
