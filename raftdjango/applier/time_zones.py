"""Django's SQL functions for dates, which read time zones from this machine's files.

Indexes, constraints and generated columns may call them.  SQLite reports every exception of a function as an
error of the statement.  That would be this node's verdict, though the others have applied the entry.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from zoneinfo import ZoneInfoNotFoundError

from django.db.backends.sqlite3._functions import register  # type: ignore[import-untyped]

from raftdjango.entries.errors import EnvironmentFault

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable


class TimeZoneErrors:
    """Notes where such a function fails because of this machine."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._errors: list[Exception] = []

        def create(name: str, count: int, function: Callable[..., Any], **options: Any) -> None:
            if name.startswith(("django_date", "django_time_")):
                connection.create_function(
                    name, count, _recording_errors(function, self._errors), **options
                )

        register(
            SimpleNamespace(
                create_function=create, create_aggregate=lambda *_: None, execute=connection.execute
            )
        )

    def clear(self) -> None:
        """The transaction in progress is given up."""
        self._errors.clear()

    def check(self) -> None:
        """Raise `EnvironmentFault` if one has failed in the transaction in progress."""
        if self._errors:
            error = self._errors[0]
            raise EnvironmentFault(
                f"A time zone that the schema names cannot be read here: {error}. Is tzdata installed?"
            )


def _recording_errors(function: Callable[..., Any], errors: list[Exception]) -> Callable[..., Any]:
    def call(*arguments: Any) -> Any:
        try:
            return function(*arguments)
        except (OSError, ZoneInfoNotFoundError) as error:
            errors.append(error)
            raise

    return call
