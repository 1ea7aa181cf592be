"""Ensures that only one raftnode at a time uses a data directory.

The lock file contains the process id of the lock holder. After the holder exits, the file's
modification time is the time of the exit. A raftnode that fails also writes the reason to a second
file, and creates a third if the cluster has removed it. Both are deleted at the next start.
"""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.database_lock import DatabaseLock
from raftdjango.formats.data_dir.errors import StartupError
from raftdjango.formats.data_dir.on_demand_files import FileLock, claim
from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.files.unix import lock_file

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path


class DataDirInUse(StartupError):
    """Raised when another process holds the lock on the data directory."""


class DataDirLock:
    """An exclusive lock that prevents two raftnodes from using the same data directory."""

    def __init__(self, data_dir: Path, *, takes_over: bool = True) -> None:
        """Create the lock without acquiring it.

        If `takes_over` is true, `acquire()` first asks any on-demand raftnode to exit.
        """
        self._path = data_dir / layout.LOCK
        self._takes_over = takes_over
        self._claim_lock: FileLock | None = None
        self._descriptor = -1
        self._database_locks: list[DatabaseLock] = []

    def acquire(self) -> None:
        """Acquire the lock, or raise `DataDirInUse` if another process holds it."""
        durable.make_directory(self._path.parent, parents=True)
        with ExitStack() as cleanup:
            descriptor = unsynced.open_descriptor(self._path)
            cleanup.callback(self.release)
            cleanup.callback(os.close, descriptor)
            self._claim_lock = claim(self._path.parent) if self._takes_over else None
            if not lock_file(descriptor):
                holder_pid = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
                process = f" (process {holder_pid})" if holder_pid else ""
                raise DataDirInUse(
                    f"Another raftnode{process} is already using the data directory "
                    f"{self._path.parent}. Stop that raftnode first, or use a different DATA_DIR."
                )
            cleanup.pop_all()
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        self._descriptor = descriptor
        durable.remove(self._path.parent / layout.EXIT_REASON)
        durable.remove(self._path.parent / layout.REMOVED)

    def add_databases(self, node_id: str, databases: Iterable[Path]) -> None:
        """Lock the given database files, or raise `DatabaseInUse`. Call `acquire()` first."""
        for database in databases:
            self._database_locks.append(DatabaseLock(database, node_id, self._path.parent))

    def release(self, reason: str = "", *, was_removed: bool = False) -> None:
        """Release the lock. If the raftnode failed, pass a `reason` for `raftctl status` to show.

        The lock file is not deleted, because two processes could then lock different files at the
        same path.
        """
        # Release the database locks first, so that the next holder of this lock can acquire them.
        while self._database_locks:
            self._database_locks.pop().release()
        if self._descriptor >= 0:
            if reason:
                with suppress(OSError):  # Most likely the disk is full.
                    # A sync would hang if the raftnode is exiting because its disk has stalled.
                    unsynced.write(self._path.parent / layout.EXIT_REASON, reason.encode())
                    if was_removed:
                        unsynced.touch(self._path.parent / layout.REMOVED)
            # Application processes use the modification time to determine when the raftnode
            # exited. The update can fail if the disk is faulty.
            with suppress(OSError):
                os.utime(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1
        if self._claim_lock is not None:
            self._claim_lock.release()
            self._claim_lock = None


def exited_after_removal(data_dir: Path) -> bool:
    """Return whether the last raftnode in this directory exited because it had been removed."""
    return os.path.exists(data_dir / layout.REMOVED)  # noqa: PTH110 - this never raises an error


def last_exit_reason(data_dir: Path) -> str | None:
    """Return why the last raftnode in this directory failed, or None if no failure was recorded."""
    try:
        content = (data_dir / layout.EXIT_REASON).read_bytes()
    except OSError:
        return None
    # A power failure can replace some or all of the text with zeros.
    return content.replace(b"\0", b"").decode(errors="replace") or None
