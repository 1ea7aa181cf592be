"""Tells how far SQLite is with reading a whole database, and lets an exception end that work."""

from __future__ import annotations

import sqlite3
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from raftdjango.sql.quoting import quote

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

CHECK_STEPS = 2
"""How many steps of SQLite's virtual machine its integrity check takes for a value, as measured."""
STEPS_MIN, STEPS_MAX = 10_000, 100_000
"""The fewest and the most steps between two reports."""


class Estimate:
    """Counts the steps of statements that take about `steps_per_value` for each stored value."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        progress: Callable[[int, int], None],
        steps_per_value: int = CHECK_STEPS,
    ) -> None:
        self._connection, self._progress = connection, progress
        self._done, self._total = 0, steps_per_value * _count_values(connection)
        self._steps = min(max(self._total // 1000, STEPS_MIN), STEPS_MAX)

    @contextmanager
    def counting(self, weight: int = 1) -> Iterator[None]:
        """Report the progress of the block's statements, whose steps count `weight` times.

        What `progress` or a signal handler raises, as for Ctrl-C, ends the statement and the block.
        """
        raised: list[BaseException] = []

        # The driver drops a callback's exceptions. A pending signal's handler runs as the callback
        # is entered, and only a generator is entered inside its `try`.
        def reports() -> Iterator[bool]:
            try:
                while True:
                    yield False
                    self._done += self._steps
                    self._progress(self._done, max(self._total, self._done + self._steps))
            except GeneratorExit:
                raise
            except BaseException as error:
                raised.append(error)

        next(callback := reports(), None)
        self._connection.set_progress_handler(callback.__next__, self._steps // weight)
        try:
            yield
        finally:
            self._connection.set_progress_handler(None, 0)
            if raised:
                raise raised.pop() from None


def _count_values(connection: sqlite3.Connection) -> int:
    """Return the number of rowids, of values and of entries in indexes."""
    total, tables = 0, "SELECT name FROM main.sqlite_master WHERE type = 'table' AND rootpage"
    with suppress(sqlite3.Error, UnicodeDecodeError):  # A check will name the damage.
        for (name,) in connection.execute(tables).fetchall():
            rows, columns, indexes = connection.execute(
                f"SELECT (SELECT count(*) FROM main.{quote(name)}),"
                " (SELECT count(*) FROM pragma_table_info(:name)),"
                " (SELECT count(*) FROM pragma_index_list(:name))",
                {"name": name},
            ).fetchone()
            total += rows * (1 + columns + indexes)
    return total
