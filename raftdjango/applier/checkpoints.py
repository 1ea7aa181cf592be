"""Controls when SQLite copies its write-ahead log into the database file."""

from __future__ import annotations

import sqlite3
import threading
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING
from urllib.parse import quote

from raftdjango.applier.database import WAL_KEPT_BYTES, remove_database
from raftdjango.sql.schema import database_path

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

WAL_PAGES = 1000
"""The length of the write-ahead log at which a COMMIT makes a checkpoint. SQLite's default."""
LONG_S = 0.5
"""After a migration that took this long, writers do not wait for its checkpoint as well."""


class Checkpoints:
    """The checkpoints of the applier's connection: at COMMIT, or in a background thread."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._allowed_at_commit = True
        self._thread: threading.Thread | None = None

    @property
    def _is_under_way(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def allow_at_commit(self, *, allowed: bool) -> None:
        """Set whether a COMMIT may make a checkpoint. It never may while the thread makes one.

        The same holds for truncating the write-ahead log, which takes seconds if that has gigabytes.
        That is left to `truncate`, or to a later COMMIT that restarts the log.
        """
        allowed = allowed and not self._is_under_way
        if self._allowed_at_commit is not allowed:
            self._connection.execute(f"PRAGMA wal_autocheckpoint = {WAL_PAGES if allowed else 0}")
            kept_bytes = WAL_KEPT_BYTES if allowed else -1
            self._connection.execute(f"PRAGMA journal_size_limit = {kept_bytes}").fetchall()
            self._allowed_at_commit = allowed

    @contextmanager
    def in_background(self, remove: Path | None = None) -> Iterator[None]:
        """Wrap a large transaction, whose checkpoint a thread then makes beside the next entries.

        The thread also deletes the database file `remove`.
        """
        # No other checkpoint may end between the COMMIT and the thread's checkpoint. Otherwise the
        # next COMMIT could restart the write-ahead log just as the thread begins, and SQLite before
        # 3.51.3 would lose pages: https://sqlite.org/wal.html#walresetbug
        self.wait()
        self.allow_at_commit(allowed=False)
        yield
        # The transaction is committed, so it must not fail because no thread can be started.
        with suppress(RuntimeError):
            self._thread = start_checkpoint(self._connection, remove)

    def make_room(self) -> None:
        """Before a transaction that may be large, finish what the background thread has begun.

        SQLite then restarts its log. Otherwise that would grow with each of several migrations.
        """
        if self._thread is not None:
            self.wait()
            self._thread = None
            self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()

    def truncate(self) -> None:
        """Empty the write-ahead log, unless the background thread or a worker still uses it."""
        if self._is_under_way:
            return
        # From another connection this would look like another program's write. PASSIVE copies the
        # pages first, because TRUNCATE would keep SQLite's write lock from the workers meanwhile.
        with suppress(sqlite3.Error):
            self._connection.execute("PRAGMA main.wal_checkpoint(PASSIVE)").fetchall()
            self._connection.execute("PRAGMA main.wal_checkpoint(TRUNCATE)").fetchall()

    def wait(self) -> None:
        """Wait until the background checkpoint has ended, if there is one."""
        if self._thread is not None:
            self._thread.join()


def start_checkpoint(connection: sqlite3.Connection, remove: Path | None) -> threading.Thread:
    """Start a thread that deletes the database file `remove` and then makes a checkpoint."""
    uri = f"file:{quote(database_path(connection))}?mode=rw"

    def run() -> None:
        if remove is not None:
            remove_database(remove)
        with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True)) as other:
            # A stronger mode would restart the log, which looks like another program's write.
            other.execute("PRAGMA wal_checkpoint(PASSIVE)")

    thread = threading.Thread(target=run, name="raft-checkpoint", daemon=True)
    thread.start()
    return thread
