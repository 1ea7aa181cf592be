"""Prevents a time zone that is missing on this machine from affecting an apply result.

Indexes, constraints and generated columns may call Django's SQL date functions, which read the
machine's time zone files. SQLite reports any exception in a function as an ordinary statement
error. Without this module, the node would reject an entry that the other nodes have applied.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from zoneinfo import ZoneInfoNotFoundError

from django.db.backends.sqlite3 import base as django_sqlite3

from raftdjango.formats.system_tables.errors import EnvironmentFault

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable


class TimeZoneErrors:
    """Wraps Django's date functions on a connection and records failures to load a time zone."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._errors: list[Exception] = []

        def create_wrapped_function(
            name: str, argument_count: int, function: Callable[..., Any], **options: Any
        ) -> None:
            if name.startswith(("django_date", "django_time_")):
                connection.create_function(
                    name, argument_count, _with_error_recording(function, self._errors), **options
                )

        django_sqlite3.register_functions(  # type: ignore[attr-defined]
            SimpleNamespace(
                create_function=create_wrapped_function,
                create_aggregate=lambda *_: None,
                execute=connection.execute,
            )
        )

    def clear(self) -> None:
        """Discard the recorded failures after a rollback."""
        self._errors.clear()

    def check(self) -> None:
        """Raise `EnvironmentFault` if a time zone could not be read in the open transaction."""
        if self._errors:
            error = self._errors[0]
            # This message may be included in the reason of a `Reject` entry.
            raise EnvironmentFault(
                "This machine cannot load a time zone that is used in the schema: "
                f"{error}. Is tzdata installed?"
            ) from error


def _with_error_recording(
    function: Callable[..., Any], errors: list[Exception]
) -> Callable[..., Any]:
    def wrapper(*arguments: Any) -> Any:
        try:
            return function(*arguments)
        except (OSError, ZoneInfoNotFoundError) as error:
            errors.append(error)
            raise

    return wrapper
