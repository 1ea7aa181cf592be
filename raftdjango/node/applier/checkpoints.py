"""Controls when SQLite copies its write-ahead log into the database file.

Before 3.51.3, a checkpoint corrupts the database if another connection restarts the log just as the
checkpoint begins: https://sqlite.org/wal.html#walresetbug. An application process never commits,
but it restarts a fully copied log when a migration spills pages. Two rules prevent the race:

* The checkpoint at COMMIT runs only while no other checkpoint does. The log then has pages that
  have not been copied, so it cannot be restarted.
* Any other checkpoint runs while a second connection holds a snapshot. See `checkpoint()`.
"""

from __future__ import annotations

import sqlite3
import threading
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import quote

from raftdjango.formats.sql.schema import database_path
from raftdjango.node.applier.database import remove_database
from raftdjango.utils.files.sqlite_wal import WAL_SIZE_LIMIT_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

WAL_PAGES = 1000
"""Size of the write-ahead log, in pages, at which COMMIT runs a checkpoint (SQLite's default)."""
LONG_MIGRATION_THRESHOLD_S = 0.5
"""Migration duration above which the checkpoint runs in the background.

This prevents the checkpoint from delaying writers any further.
"""


class CheckpointProgress(NamedTuple):
    """How far a checkpoint got. It cannot copy frames that are newer than the oldest snapshot."""

    is_busy: bool
    frames: int
    copied_frames: int


class Checkpoints:
    """Runs the checkpoints of the applier's connection, at COMMIT or in a background thread."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._allowed_at_commit = True
        self._thread: threading.Thread | None = None

    @property
    def _is_running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def allow_at_commit(self, *, allowed: bool) -> None:
        """Set whether COMMIT may run a checkpoint and truncate the write-ahead log.

        Both are always disabled while the background checkpoint is running. Truncating a log of
        several gigabytes takes seconds. While truncation is disabled, it is deferred to
        `truncate()` or to a later COMMIT that restarts the log.
        """
        allowed = allowed and not self._is_running
        if self._allowed_at_commit is not allowed:
            self._connection.execute(f"PRAGMA wal_autocheckpoint = {WAL_PAGES if allowed else 0}")
            size_limit_bytes = WAL_SIZE_LIMIT_BYTES if allowed else -1
            self._connection.execute(f"PRAGMA journal_size_limit = {size_limit_bytes}").fetchall()
            self._allowed_at_commit = allowed

    @contextmanager
    def in_background(self, file_to_remove: Path | None = None) -> Iterator[None]:
        """Wrap a large transaction and run its checkpoint in a background thread afterward.

        The checkpoint runs concurrently with the following entries. If `file_to_remove` is given,
        the thread also deletes the database file at that path.
        """
        self.wait()
        self.allow_at_commit(allowed=False)
        yield
        # The transaction is already committed, so a failure to start the thread must not be
        # reported as a failure of the transaction.
        with suppress(RuntimeError):
            self._thread = start_checkpoint(self._connection, file_to_remove)

    def finish_pending(self) -> None:
        """Complete the background checkpoint before a potentially large transaction.

        This allows SQLite to restart the write-ahead log, which would otherwise keep growing during
        a series of migrations.
        """
        if self._thread is not None:
            self.wait()
            self._thread = None
            with suppress(sqlite3.Error):
                checkpoint(self._connection, "PASSIVE")

    def truncate(self) -> CheckpointProgress | None:
        """Truncate the write-ahead log, unless another thread or process is still using it.

        Return how much of the log could be copied, or None if no checkpoint was possible.
        """
        if self._is_running:
            return None
        # Use the applier's own connection, because a truncation from any other connection would
        # look like a write by another program. Copy the pages with PASSIVE first, because the other
        # modes would hold SQLite's write lock while copying and block the application processes.
        with suppress(sqlite3.Error):
            progress = checkpoint(self._connection, "PASSIVE")
            if progress.copied_frames == progress.frames:
                empty_wal(self._connection)
            return None if progress.is_busy else progress
        return None

    def wait(self) -> None:
        """Wait for the background checkpoint to finish, if one is running."""
        if self._thread is not None:
            self._thread.join()


def checkpoint(connection: sqlite3.Connection, mode: str) -> CheckpointProgress:
    """Run a checkpoint of a database that other processes may use.

    A snapshot that includes pages from the log prevents a restart of the log. If all pages have
    already been copied, the snapshot prevents any write to the database file instead.
    """
    uri = f"file:{quote(database_path(connection))}?mode=ro"
    with closing(sqlite3.connect(uri, uri=True, isolation_level=None)) as reader:
        reader.execute("BEGIN")
        reader.execute("PRAGMA schema_version").fetchall()
        [row] = connection.execute(f"PRAGMA main.wal_checkpoint({mode})").fetchall()
    return CheckpointProgress(*row)


def empty_wal(connection: sqlite3.Connection) -> bool:
    """Copy and truncate the write-ahead log. Return False if another connection prevents that."""
    # A snapshot allows the truncation only if all pages were copied before the snapshot began.
    return not any(checkpoint(connection, mode).is_busy for mode in ("FULL", "TRUNCATE"))


def start_checkpoint(
    connection: sqlite3.Connection, file_to_remove: Path | None
) -> threading.Thread:
    """Start a thread that deletes the database `file_to_remove`, if any, and runs a checkpoint."""
    uri = f"file:{quote(database_path(connection))}?mode=rw"

    def run() -> None:
        if file_to_remove is not None:
            remove_database(file_to_remove)
        with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True)) as thread_connection:
            # Any mode stronger than PASSIVE would restart the write-ahead log, which the applier
            # would mistake for a write by another program.
            checkpoint(thread_connection, "PASSIVE")

    thread = threading.Thread(target=run, name="raft-checkpoint", daemon=True)
    thread.start()
    return thread
