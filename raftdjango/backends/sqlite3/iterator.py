"""Cursors for `QuerySet.iterator()`, whose results may be too large for memory.

Outside of transactions each iteration streams from a read-only connection of its own, since an
unfinished SELECT pins its connection's snapshot. Inside a transaction the rows must come from that
transaction, so the cursor reads them all and spills them to a temporary file. It does the same if
the project has added functions or collations, which another connection would lack.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from raftdjango.backends.sqlite3.parameters import Spilled
from raftdjango.backends.sqlite3.reuse import HoldingCursor

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Self

    from raftdjango.backends.sqlite3.connection import LockedConnection
    from raftdjango.backends.sqlite3.cursor import Rows

IDLE_MAX = 2


class ChunkPool:
    """Keeps a few read-only connections of one `DatabaseWrapper` for its next iterations."""

    def __init__(self) -> None:
        self.idle: list[LockedConnection] = []
        self.in_use: WeakSet[ChunkedCursor] = WeakSet()
        """The cursors of the iterations that are running."""

    def close(self) -> None:
        """Close the idle connections. The others are closed when their iterations end."""
        for cursor in self.in_use:
            cursor.is_last = True
        while self.idle:
            self.idle.pop().close()


class ChunkedCursor(SQLiteCursorWrapper):
    """Streams the rows of a query from a read-only connection of its own."""

    connection: LockedConnection
    pool: ChunkPool | None = None
    is_last = False
    """Whether the connection is to be closed with this cursor."""

    def execute(self, query: str, params: Any = None) -> Self:
        return self._guarded(super().execute, query, params)

    def executemany(self, query: str, param_list: Any) -> Self:
        return self._guarded(super().executemany, query, param_list)

    def _guarded(self, execute: Callable[[str, Any], Any], query: str, params: Any) -> Self:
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
        pool, self.pool = self.pool, None
        if pool is not None:
            pool.in_use.discard(self)
            if self.is_last or len(pool.idle) >= IDLE_MAX:
                self.connection.close()
            else:
                pool.idle.append(self.connection)


class SpillingCursor(HoldingCursor):
    """Reads a result on the transaction's connection, and buffers a large one in a file."""

    def _buffer(self) -> Rows:
        """Return the rows, of which all but the first batch wait in a temporary file."""
        batches = self._batches()
        rows = Spilled(next(batches, []))
        for batch in batches:
            rows.extend(batch)
        return rows
