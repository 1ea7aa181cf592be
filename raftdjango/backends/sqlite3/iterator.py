"""Cursors for `QuerySet.iterator()`, whose results may not fit in memory.

Outside a transaction, each iterator streams rows from a dedicated read-only connection, because a
partially read SELECT keeps its connection on an old snapshot. Inside a transaction, the rows must
come from that transaction, so the cursor reads all of them and spills them to a temporary file. The
same approach is used if the application has registered functions or collations, because a separate
connection would not have them.

A streaming iterator may keep its snapshot for hours, and SQLite cannot reuse its write-ahead log in
the meantime. Each commit then extends the file, and each checkpoint sorts all its frames in vain,
so writes become steadily slower. `long_readers.py` therefore makes the iterator spill its remaining
rows too, if its own loop keeps committing or if the log grows too large. The application receives
the same rows either way.
"""

from __future__ import annotations

import shutil
import sqlite3
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakSet

from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from raftdjango.backends.sqlite3 import long_readers
from raftdjango.backends.sqlite3.last_write import UNKNOWN, LastWrite
from raftdjango.backends.sqlite3.parameters import SpillBuffer
from raftdjango.backends.sqlite3.reuse import ProxyCursor

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Self

    from raftdjango.backends.sqlite3.connection import LockedConnection
    from raftdjango.backends.sqlite3.cursor import Rows
    from raftdjango.backends.sqlite3.proposer import Proposer

IDLE_CONNECTIONS_MAX = 2
"""Maximum number of idle connections in an `IteratorConnectionPool`."""
SPILL_FACTOR = 4
"""An iterator spills at most this multiple of the size of the log that it keeps from shrinking."""
OWN_COMMITS_MAX = 100
"""Number of commits in an iterator's loop above which the iterator spills its remaining rows.

About this many calls to `save()` fill the log to the size at which SQLite normally reuses it.
"""

_spills: WeakKeyDictionary[SpillBuffer, int] = WeakKeyDictionary()
"""The size of each temporary file of this process's iterators. Only one thread adds to it."""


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
    alias: str
    proposer: Proposer
    database: str
    """The path of the database file. The database wrapper sets these three attributes."""
    _chunk_size = 0
    """The size of the application's chunks, or 0 if no further rows can be spilled."""
    _spill: SpillBuffer | None = None
    _spilled_rows: Iterator[Any] = iter(())
    _spilled_bytes = 0
    _spill_error: Exception | None = None
    """The error that the query has raised after the spilled rows."""

    def execute(self, query: str, params: Any = None) -> Self:
        return self._execute_guarded(super().execute, query, params)

    def executemany(self, query: str, param_list: Any) -> Self:
        return self._execute_guarded(super().executemany, query, param_list)

    def _execute_guarded(self, execute: Callable[[str, Any], Any], query: str, params: Any) -> Self:
        guard: Any = self.connection.guard
        guard.reset()
        self._forget_result()
        # The application's writes run on another connection.
        LastWrite(UNKNOWN).prepare_for(self.connection, query)
        try:
            execute(query, params)
        except sqlite3.Error as error:
            if guard.error is not None:
                raise guard.error from error
            raise
        return self

    def fetchmany(self, size: int | None = None) -> list[Any]:
        size = self.arraysize if size is None else size
        with self.connection.lock:
            if self._spill is not None:
                return list(islice(self, size))
            rows = super().fetchmany(size)
            # Most results fit in their first chunk, and SQLite then ends the snapshot itself.
            if len(rows) == size and not self._chunk_size:
                self._chunk_size = size
                proposer = self.proposer
                limit = proposer.commit_count + OWN_COMMITS_MAX
                long_readers.watch(self, self.alias, lambda: proposer.commit_count > limit)
            return rows

    def fetchone(self) -> Any:
        return next(self, None)

    def fetchall(self) -> list[Any]:
        return list(self)

    def __next__(self) -> Any:
        with self.connection.lock:
            if (row := next(self._spilled_rows, None)) is not None:
                return row
            self._spill = None
            if error := self._spill_error:
                self._spill_error = None
                raise error
            return super().__next__()

    def release_snapshot(self) -> None:
        """Move the remaining rows to a temporary file. Any thread may call this."""
        bytes_max = SPILL_FACTOR * Path(f"{Path(self.database).resolve()}-wal").stat().st_size
        while self._chunk_size and self._spilled_bytes < bytes_max:
            # Other readers may outlast the spills, so the logs need room to keep growing.
            if sum(_spills.values()) > shutil.disk_usage(self.database).free:
                return
            with long_readers.releasing, self.connection.lock:
                if self._chunk_size:  # The application may have closed the cursor in the meantime.
                    self._spill_chunk()

    def _spill_chunk(self) -> None:
        if self._spill is None:
            self._spill = SpillBuffer([])
            self._spilled_rows = iter(self._spill)
        try:
            rows = super().fetchmany(self._chunk_size)
        except Exception as error:
            self._spill_error = error
            rows = []
        size = self._spill.extend(rows)
        self._spilled_bytes += size
        _spills[self._spill] = self._spilled_bytes
        # Without room on the disk, the remaining rows would fill the memory.
        if not rows or not size:
            self._chunk_size = 0
            long_readers.unwatch(self)

    def _forget_result(self) -> None:
        with self.connection.lock:
            long_readers.unwatch(self)
            self._chunk_size = 0
            self._spill = None
            self._spilled_rows = iter(())
            self._spilled_bytes = 0
            self._spill_error = None

    def close(self) -> None:
        """Close the cursor, and return its connection to the pool."""
        self._forget_result()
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
