"""Allows only one raftnode at a time to use a data directory.

The lock file contains the process id of its holder, and its modification time is when the last
holder exited. A raftnode that fails records the reason in a second file, which the next start
removes.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.data_dir import layout
from raftdjango.data_dir.database_lock import DatabaseLock
from raftdjango.data_dir.errors import StartupError
from raftdjango.data_dir.on_demand_files import FileLock, claim

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path


class DataDirTaken(StartupError):
    """Another process has the lock of the data directory."""


class DataDirLock:
    """The lock file that keeps a second raftnode out of a data directory."""

    def __init__(self, data_dir: Path, *, takes_over: bool = True) -> None:
        """If `takes_over` is true, `acquire` first makes any on-demand raftnode exit."""
        self._path = data_dir / layout.LOCK
        self._takes_over = takes_over
        self._claim: FileLock | None = None
        self._descriptor = -1
        self._databases: list[DatabaseLock] = []

    def acquire(self) -> None:
        """Take the lock, or raise `DataDirTaken` naming the process that holds it."""
        import fcntl  # Windows has no fcntl, but imports this module for the admin.

        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            self._claim = claim(self._path.parent) if self._takes_over else None
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
            os.close(descriptor)
            self.release()
            if not isinstance(error, BlockingIOError):
                raise
            process = f" (process {holder})" if holder else ""
            raise DataDirTaken(
                f"Another raftnode{process} runs on this data directory: {self._path.parent}. "
                "Stop it first, or give this one a DATA_DIR of its own."
            ) from None
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        self._descriptor = descriptor
        (self._path.parent / layout.EXIT_REASON).unlink(missing_ok=True)

    def add_databases(self, node_id: str, databases: Iterable[Path]) -> None:
        """Also lock these database files, or raise `DatabaseTaken`. Call `acquire` first."""
        for database in databases:
            self._databases.append(DatabaseLock(database, node_id, self._path.parent))

    def release(self, reason: str = "") -> None:
        """Release the lock. If the raftnode failed, record the reason `why` for `raftctl status`.

        The file is not removed, because two processes could then lock two different files.
        """
        # Release the databases first, so that the next holder of this lock finds them free.
        while self._databases:
            self._databases.pop().release()
        if self._descriptor >= 0:
            if reason:
                with suppress(OSError):  # Most likely the disk is full.
                    (self._path.parent / layout.EXIT_REASON).write_text(reason, encoding="utf-8")
            # This tells application processes when the raftnode exited. A broken disk may fail.
            with suppress(OSError):
                os.utime(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1
        if self._claim is not None:
            self._claim.release()
            self._claim = None


def why_it_ended(data_dir: Path) -> str:
    """Return why the last raftnode on this data directory failed, or "" if it did not."""
    try:
        return (data_dir / layout.EXIT_REASON).read_text(encoding="utf-8")
    except OSError:
        return ""
