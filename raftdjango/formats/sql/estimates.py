"""Estimates the progress of statements that scan a whole database, and makes them interruptible."""

from __future__ import annotations

import sqlite3
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from raftdjango.formats.sql.quoting import quote

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

CHECK_STEPS_PER_VALUE = 2
"""Measured number of SQLite virtual machine steps that an integrity check needs per value."""
REPORT_STEPS_MIN = 10_000
"""Minimum number of virtual machine steps between two progress reports."""
REPORT_STEPS_MAX = 100_000
"""Maximum number of virtual machine steps between two progress reports."""


class ProgressEstimator:
    """Estimates progress by counting the steps that SQLite's virtual machine executes.

    The expected total is `steps_per_value` times the number of values stored in the database.
    """

    def __init__(
        self,
        connection: sqlite3.Connection,
        progress: Callable[[int, int], None],
        steps_per_value: int = CHECK_STEPS_PER_VALUE,
    ) -> None:
        self._connection = connection
        self._progress = progress
        self._steps_done = 0
        self._steps_total = steps_per_value * _count_values(connection)
        self._steps_per_report = min(
            max(self._steps_total // 1000, REPORT_STEPS_MIN), REPORT_STEPS_MAX
        )

    @contextmanager
    def counting(self, weight: int = 1) -> Iterator[None]:
        """Report progress for the statements in the block, counting each step `weight` times.

        If the progress callback or a signal handler raises an exception, such as
        `KeyboardInterrupt`, the running statement is aborted and the exception is re-raised.
        """
        errors: list[BaseException] = []

        # The sqlite3 module discards exceptions raised by a progress handler, so they must be
        # caught here. A pending signal is handled as soon as Python code is entered, which in a
        # plain function would be before the `try` block. A generator resumes inside its `try`.
        def report_progress() -> Iterator[bool]:
            try:
                while True:
                    yield False
                    self._steps_done += self._steps_per_report
                    total = max(self._steps_total, self._steps_done + self._steps_per_report)
                    self._progress(self._steps_done, total)
            except GeneratorExit:
                raise
            except BaseException as error:
                errors.append(error)

        reporter = report_progress()
        next(reporter, None)
        self._connection.set_progress_handler(reporter.__next__, self._steps_per_report // weight)
        try:
            yield
        finally:
            self._connection.set_progress_handler(None, 0)
            if errors:
                raise errors.pop() from None


def _count_values(connection: sqlite3.Connection) -> int:
    """Return the total number of rowids, column values and index entries in the database."""
    total = 0
    tables_sql = "SELECT name FROM main.sqlite_master WHERE type = 'table' AND rootpage"
    # Ignore errors caused by a corrupt database. The integrity check will report the corruption.
    with suppress(sqlite3.Error, UnicodeDecodeError):
        for (name,) in connection.execute(tables_sql).fetchall():
            rows, columns, indexes = connection.execute(
                f"SELECT (SELECT count(*) FROM main.{quote(name)}),"
                " (SELECT count(*) FROM pragma_table_info(:name)),"
                " (SELECT count(*) FROM pragma_index_list(:name))",
                {"name": name},
            ).fetchone()
            total += rows * (1 + columns + indexes)
    return total
