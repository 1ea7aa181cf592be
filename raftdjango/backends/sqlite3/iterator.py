"""Cursors for `QuerySet.iterator()`, whose results may not fit in memory.

Outside a transaction, each iterator streams rows from a dedicated read-only connection, because a
partially read SELECT keeps its connection on an old snapshot. Inside a transaction, the rows must
come from that transaction, so the cursor reads all of them and spills them to a temporary file. The
same approach is used if the application has registered functions or collations, because a separate
connection would not have them.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from raftdjango.backends.sqlite3.parameters import SpillBuffer
from raftdjango.backends.sqlite3.reuse import ProxyCursor

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Self

    from raftdjango.backends.sqlite3.connection import LockedConnection
    from raftdjango.backends.sqlite3.cursor import Rows

IDLE_CONNECTIONS_MAX = 2
"""Maximum number of idle connections in an `IteratorConnectionPool`."""


class IteratorConnectionPool:
    """A small pool of read-only connections for the iterators of one `DatabaseWrapper`."""

    def __init__(self) -> None:
        self.idle: list[LockedConnection] = []
        self.in_use: WeakSet[ChunkedCursor] = WeakSet()
        """The cursors of the active iterators."""

    def close(self) -> None:
        """Close the idle connections. Connections in use are closed when their iterators finish."""
        for cursor in self.in_use:
            cursor.closes_connection = True
        while self.idle:
            self.idle.pop().close()


class ChunkedCursor(SQLiteCursorWrapper):
    """Streams the rows of a query from a dedicated read-only connection."""

    connection: LockedConnection
    pool: IteratorConnectionPool | None = None
    closes_connection = False
    """Whether `close()` closes the connection instead of returning it to the pool."""

    def execute(self, query: str, params: Any = None) -> Self:
        return self._execute_guarded(super().execute, query, params)

    def executemany(self, query: str, param_list: Any) -> Self:
        return self._execute_guarded(super().executemany, query, param_list)

    def _execute_guarded(self, execute: Callable[[str, Any], Any], query: str, params: Any) -> Self:
        guard: Any = self.connection.guard
        guard.reset()
        try:
            execute(query, params)
        except sqlite3.Error as error:
            if guard.error is not None:
                raise guard.error from error
            raise
        return self

    def close(self) -> None:
        """Close the cursor, and return its connection to the pool."""
        super().close()
        pool = self.pool
        self.pool = None
        if pool is not None:
            pool.in_use.discard(self)
            if self.closes_connection or len(pool.idle) >= IDLE_CONNECTIONS_MAX:
                self.connection.close()
            else:
                pool.idle.append(self.connection)


class SpillingCursor(ProxyCursor):
    """Runs a query on the main connection, and buffers a large result in a temporary file."""

    def _buffer(self) -> Rows:
        """Fetch all rows, keeping the first batch in memory and writing the rest to a file."""
        batches = self._batches()
        rows = SpillBuffer(next(batches, []))
        for batch in batches:
            rows.extend(batch)
        return rows
