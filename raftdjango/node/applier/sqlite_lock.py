"""Acquires SQLite's write lock, for which the applier competes with local application processes.

This is not the cluster's write lock, which is implemented in `raftdjango/node/write_lock/`.
"""

from __future__ import annotations

import sqlite3
import time

from raftdjango.node.applier.errors import Locked

POLL_INTERVAL_S = 0.001
FAST_POLL_INTERVAL_S = 0.000_2
FAST_POLL_DURATION_S = 0.01
"""How long the applier polls at the fast rate before slowing down.

Most transactions finish within this time. A quick retry matters because all other application
processes are waiting for the applier.
"""


class SqliteWriteLock:
    """Begins write transactions on the applier's connection, waiting for the lock if necessary."""

    def __init__(self, cursor: sqlite3.Cursor, *, timeout_s: float) -> None:
        self._cursor = cursor
        self.timeout_s = timeout_s

    def begin(self) -> None:
        """Begin a transaction, or raise `Locked` after the timeout."""
        started_at = time.monotonic()
        while not self.try_begin():
            waited_s = time.monotonic() - started_at
            if waited_s > self.timeout_s:
                raise Locked(
                    "Timed out waiting for another process to release SQLite's write lock."
                )
            time.sleep(FAST_POLL_INTERVAL_S if waited_s < FAST_POLL_DURATION_S else POLL_INTERVAL_S)

    def try_begin(self) -> bool:
        """Begin a transaction if the lock is free. Return False if the lock is busy."""
        try:
            self._cursor.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY:
                raise
            return False
        return True
