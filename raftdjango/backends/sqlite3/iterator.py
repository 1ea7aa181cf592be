"""Cursors for `QuerySet.iterator()`, whose results may be too large for memory.

Outside of transactions each iteration streams from a read-only connection of its own, since an
unfinished SELECT pins its connection's snapshot. Inside a transaction the rows must come from that
transaction, so the cursor reads them all and spills them to a temporary file. It does the same if
the project has added functions or collations, which another connection would lack.
"""

from __future__ import annotations

import pickle
import sqlite3
import tempfile
from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from raftdjango.backends.sqlite3.capture.guard import Guard
from raftdjango.backends.sqlite3.connection import LockedConnection
from raftdjango.backends.sqlite3.history import ResultDigest
from raftdjango.backends.sqlite3.reuse import HoldingCursor

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Self

IDLE_MAX = 2
ROWS_IN_MEMORY_MAX = 10_000


class ReadOnlyConnection(LockedConnection):
    """A connection whose guard never sees a transaction begin, and so refuses every write."""

    guard: Guard

    def forbid_writes(self) -> None:
        """Install the guard, once Django has set the connection up."""
        self.isolation_level = None
        self.execute("PRAGMA query_only = ON")
        self.guard = Guard({}, self.lock)
        self.guard_by(self.guard)


class ChunkPool:
    """Keeps a few read-only connections of one `DatabaseWrapper` for its next iterations."""

    def __init__(self) -> None:
        self._idle: list[ReadOnlyConnection] = []
        self.in_use: WeakSet[ChunkedCursor] = WeakSet()
        """The cursors of the iterations that are running."""
        self._closed = False

    def take(self) -> ReadOnlyConnection | None:
        """Return an idle connection, or None if the caller has to open one."""
        self._closed = False
        return self._idle.pop() if self._idle else None

    def give_back(self, connection: ReadOnlyConnection) -> None:
        """Keep the connection of a finished iteration, unless the pool is full or closed."""
        if len(self._idle) < IDLE_MAX and not self._closed:
            self._idle.append(connection)
        else:
            connection.close()

    def close(self) -> None:
        """Close the idle connections. The others are closed when their iterations end."""
        self._closed = True
        while self._idle:
            self._idle.pop().close()


class ChunkedCursor(SQLiteCursorWrapper):
    """Streams the rows of a query from a read-only connection of its own."""

    connection: ReadOnlyConnection
    pool: ChunkPool | None = None

    def execute(self, query: str, params: Any = None) -> Self:
        return self._guarded(super().execute, query, params)

    def executemany(self, query: str, param_list: Any) -> Self:
        return self._guarded(super().executemany, query, param_list)

    def _guarded(self, execute: Callable[[str, Any], Any], query: str, params: Any) -> Self:
        guard = self.connection.guard
        guard.forget()
        try:
            execute(query, params)
        except sqlite3.Error as error:
            if guard.refusal is not None:
                raise guard.refusal from error
            raise
        return self

    def close(self) -> None:
        """Close the cursor, and return its connection to the pool."""
        super().close()
        pool, self.pool = self.pool, None
        if pool is not None:
            pool.in_use.discard(self)
            pool.give_back(self.connection)


class SpillingCursor(HoldingCursor):
    """Reads a result on the transaction's connection, and buffers a large one in a file."""

    _result: ResultDigest | None = None
    _spilled: Iterator[tuple[Any, ...]] | None = None

    def run(self, query: str, params: Any, *, many: bool) -> None:
        """Read the whole result, with at most `ROWS_IN_MEMORY_MAX` rows in memory."""
        self._spilled = None
        self.rows = self.answer = None
        SQLiteCursorWrapper.execute(self, query, params)
        first = self._next_rows()
        self._result = None
        if len(first) == ROWS_IN_MEMORY_MAX:
            self._spill(first)
        else:
            self.rows = deque(first)

    def result(self) -> ResultDigest | None:
        """Return a digest of all rows, including those in the temporary file."""
        return self._result or super().result()

    def _next_rows(self) -> list[tuple[Any, ...]]:
        return self.fetch_plain(lambda: sqlite3.Cursor.fetchmany(self, ROWS_IN_MEMORY_MAX))

    def _spill(self, rows: list[tuple[Any, ...]]) -> None:
        file = tempfile.TemporaryFile(prefix="raftdjango-rows-")  # noqa: SIM115 - by its reader
        self._result = ResultDigest()
        while rows:
            self._result.add(rows)
            pickle.dump(rows, file)
            rows = self._next_rows()
        file.seek(0)
        self._spilled = _unpickled(file)

    def fetchone(self) -> Any:
        if self._spilled is None:
            return super().fetchone()
        return self.apply_row_factory(next(self._spilled, None))

    def fetchmany(self, size: int | None = None) -> list[Any]:
        if self._spilled is None:
            return super().fetchmany(size)
        rows = islice(self._spilled, max(0, self.arraysize if size is None else size))
        return list(map(self.apply_row_factory, rows))

    def fetchall(self) -> list[Any]:
        return super().fetchall() if self._spilled is None else list(self)


def _unpickled(file: Any) -> Iterator[tuple[Any, ...]]:
    # Unpickling is safe: the file has no name, so no other process can write to it.
    with file:
        while True:
            try:
                rows = pickle.load(file)  # noqa: S301
            except EOFError:
                return
            yield from rows
