"""Takes SQLite's write lock on the local file, which workers on this machine also take.

This is not the cluster's write lock; that lives in `raftdjango/write_lock/`.
"""

from __future__ import annotations

import sqlite3
import time

from raftdjango.applier.errors import Locked

POLL_S = 0.001
FAST_POLL_S = 0.000_2
FAST_POLLING_S = 0.01
"""How long the applier polls fast. Most transactions end sooner, and all other workers wait too."""


class SqliteWriteLock:
    """Begins write transactions on the applier's connection, waiting for workers if necessary."""

    def __init__(self, cursor: sqlite3.Cursor, *, timeout_s: float) -> None:
        self._cursor = cursor
        self.timeout_s = timeout_s

    def begin(self) -> None:
        """Begin a transaction, or raise `Locked` after the timeout."""
        began = time.monotonic()
        while not self.try_begin():
            waited_s = time.monotonic() - began
            if waited_s > self.timeout_s:
                raise Locked("Another process holds the database's write lock.")
            time.sleep(FAST_POLL_S if waited_s < FAST_POLLING_S else POLL_S)

    def try_begin(self) -> bool:
        """Begin a transaction if the lock is free, and return whether it was."""
        try:
            self._cursor.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY:
                raise
            return False
        return True
