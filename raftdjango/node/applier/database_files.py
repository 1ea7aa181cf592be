"""Syncs the files of an open database, notices failed writes, and writes the data again.

When Linux cannot write a page, it marks the page as clean, and reports the error once to each
descriptor that was open at the time. The next fsync succeeds without writing the page. A descriptor
that is opened later gets no error at all if another descriptor has already reported it, and SQLite
ignores the errors of its automatic checkpoints. The raftnode therefore keeps its own descriptors
open, which reveal a failure no matter which process encountered it first.

Both files can be affected:

* After a power failure, SQLite ignores everything that follows a gap in the write-ahead log.
* A checkpoint that cannot copy the whole log does not sync the database file, and SQLite never
  copies those pages again, even if the sync of a later checkpoint fails.

`node/database/syncing.py` decides when to sync and when to rewrite the files.
"""

from __future__ import annotations

import os
import sqlite3
import threading
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.node.applier.database import open_snapshot
from raftdjango.utils.files import durable, unsynced

if TYPE_CHECKING:
    from pathlib import Path

CHUNK_BYTES = 1024 * 1024


class DatabaseFiles:
    """The raftnode's own descriptors for a database and its write-ahead log. All methods block.

    Closing any descriptor of the database file releases the locks of all SQLite connections in this
    process, including those of threads that outlive their group. This object therefore lasts as
    long as the raftnode, and keeps that descriptor until the file has been replaced.
    """

    def __init__(self, database: Path, group_dir: Path) -> None:
        """Open the files. The applier's connection must already be open."""
        self._database = database
        self._marker = group_dir / layout.SYNC_FAILED
        self._main = _OpenFile(database)
        self.has_failed = self._marker.exists()
        """Whether a sync has failed, and the files have not been repaired since."""
        self.awaits_check = False
        """Whether the files have been repaired, but their integrity has not been checked yet."""
        self._unused_readers: list[sqlite3.Connection] = []
        """The readers that have not reached `rewrite_database()`, which a stop can prevent."""
        self._open_wal()

    @property
    def is_trusted(self) -> bool:
        """Whether a successful sync proves that all commits are on disk."""
        return not self.has_failed and not self.must_rewrite_wal

    @property
    def is_wal_empty(self) -> bool:
        return not self._wal.stat().st_size

    def reopen(self) -> None:
        """Switch to the current files after the applier has opened a new connection."""
        self.release()
        if not self._main.is_at(self._database):
            self._main = _OpenFile(self._database)
        self._open_wal()

    def _open_wal(self) -> None:
        path = self._database.resolve()
        self._wal = _OpenFile(path.with_name(f"{path.name}-wal"))
        self._is_directory_synced = False
        # Nothing is known about earlier syncs of an existing log, and rewriting it costs little.
        self.must_rewrite_wal = not self.is_wal_empty

    def release(self) -> None:
        """Close the descriptors that could keep deleted files on disk while the group is closed."""
        with suppress(IndexError):
            self._unused_readers.pop().close()
        self._wal.close()
        if not self._main.is_at(self._database):
            self._main.close()

    def close(self) -> None:
        """Close both files. No connection of this process may still be using the database."""
        self._wal.close()
        self._main.close()

    def sync(self) -> None:
        """Sync both files. Record any failure before raising `OSError`."""
        try:
            self._wal.sync()
            self._main.sync()
        except OSError:
            self.has_failed = True
            self.must_rewrite_wal = True
            # Even a marker that cannot be synced lasts as long as the unwritten pages do.
            with suppress(OSError):
                durable.create_marker(self._marker)
            raise
        if not self._is_directory_synced:
            durable.sync_directory(self._database.resolve().parent)
            self._is_directory_synced = True

    def rewrite_wal(self, connection: sqlite3.Connection) -> bool:
        """Rewrite the log in place, without syncing. Return False if the database is locked."""
        try:
            # A large transaction of an application process also writes pages to the log.
            connection.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorname.startswith("SQLITE_BUSY"):
                return False
            raise
        try:
            before = self._wal.stat()
            self._wal.rewrite(0, before.st_size)
            # `raftctl recover` shows the modification time as the time of the last write.
            self._wal.restore_times(before)
        finally:
            connection.rollback()
        self.must_rewrite_wal = False
        return True

    def block_checkpoints(self, connection: sqlite3.Connection) -> sqlite3.Connection | None:
        """Return a reader that keeps all processes from changing the database file, or None.

        No checkpoint copies pages that are newer than a reader's snapshot, so the file stays
        unchanged once it has all older pages. Call this on the applier's thread and connection.
        """
        reader = open_snapshot(self._database)
        is_complete = False
        try:
            checkpoint = connection.execute("PRAGMA main.wal_checkpoint(PASSIVE)")
            [(is_busy, frame_count, copied_count)] = checkpoint.fetchall()
            is_complete = not is_busy and copied_count == frame_count
        finally:
            if is_complete:
                self._unused_readers.append(reader)
            else:
                reader.close()
        return reader if is_complete else None

    def rewrite_database(self, reader: sqlite3.Connection) -> None:
        """Rewrite and sync the database file, and close the reader from `block_checkpoints()`."""
        self._unused_readers.remove(reader)  # This raises if `release()` has taken it.
        with closing(reader):
            file = self._main  # The reader does not protect a file that `reopen()` opens later.
            # Syncing a large file all at once would delay the Raft log on the same disk.
            for start in range(0, file.stat().st_size, durable.SYNC_BYTES):
                file.rewrite(start, start + durable.SYNC_BYTES)
                self.sync()

    def mark_repaired(self) -> None:
        """Record that both files have been rewritten and synced since the last failure."""
        self.has_failed = False
        self.awaits_check = True

    def mark_checked(self) -> None:
        """Record that the integrity check has ended. Until then, a restart repeats the repair."""
        self.awaits_check = False
        # A marker that remains, or reappears after a power failure, only causes another repair.
        with suppress(OSError):
            unsynced.remove(self._marker)


class _OpenFile:
    """A descriptor that the event loop may close while an abandoned thread is still using it."""

    def __init__(self, path: Path) -> None:
        self._file = unsynced.open_file(path, "r+b")
        self._lock = threading.Lock()
        """Prevents a write to a descriptor number that has been reused for another file."""

    def close(self) -> None:
        with self._lock:
            self._file.close()

    def is_at(self, path: Path) -> bool:
        try:
            return os.path.samestat(self.stat(), path.stat())
        except (OSError, ValueError):
            return False

    def stat(self) -> os.stat_result:
        return os.fstat(self._file.fileno())

    def sync(self) -> None:
        os.fsync(self._file.fileno())

    def rewrite(self, start: int, end: int) -> None:
        """Write a range of the file again, unchanged, so that the next sync includes it."""
        while start < end:
            with self._lock:
                chunk = os.pread(self._file.fileno(), min(CHUNK_BYTES, end - start), start)
                if not chunk:
                    return
                start += os.pwrite(self._file.fileno(), chunk, start)

    def restore_times(self, before: os.stat_result) -> None:
        with suppress(PermissionError):  # The file may belong to the application's user.
            os.utime(self._file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))
