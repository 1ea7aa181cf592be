"""Replaces the contents of a test database with an earlier state, and later catches up again.

Because the file itself changes, every reader sees the same old state as on a lagging machine. This
includes iterators, the cache, other threads, and the code that compares log indexes.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    import threading


class SavedState(NamedTuple):
    """A copy of a database in memory. Its user must close `copy`."""

    applied_index: int
    copy: sqlite3.Connection


class Rewinder:
    """Switches a database file between saved states, without losing its latest state."""

    def __init__(self, connection: sqlite3.Connection, lock: threading.Lock) -> None:
        """Use the applier's connection, which must not see a write by another connection."""
        self._connection = connection
        self._lock = lock
        self._latest: SavedState | None = None
        """The state with all commits, while the file has an earlier state."""

    def save(self) -> SavedState:
        """Return a copy of the state that the file has now."""
        with self._lock:
            return self._save()

    def rewind(self, state: SavedState) -> None:
        """Give the file a saved state, until the next call of `catch_up()`."""
        with self._lock:
            if state.applied_index == self._applied_index():
                return
            if self._latest is None:
                self._latest = self._save()
            state.copy.backup(self._connection)

    def catch_up(self) -> None:
        """Give the file its latest state. Call this before anything is written to the file."""
        if self._latest is None:
            return
        with self._lock:
            if latest := self._latest:
                latest.copy.backup(self._connection)
                self._latest = None
                latest.copy.close()

    def _save(self) -> SavedState:
        copy = sqlite3.connect(":memory:", check_same_thread=False)
        self._connection.backup(copy)
        return SavedState(self._applied_index(), copy)

    def _applied_index(self) -> int:
        rows = self._connection.execute("SELECT applied_index FROM raftdjango_state").fetchall()
        return int(rows[0][0])
