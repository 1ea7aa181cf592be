"""Stops the applier while the disk still has the space that the node needs in order to recover.

A node frees space by emptying SQLite's write-ahead log and compacting the Raft log, but both need
some space first. In particular, a checkpoint has to extend the database file by all the pages that
exist only in the write-ahead log. A node that had filled the disk could therefore never shrink.
"""

from __future__ import annotations

import errno
import shutil
import sqlite3
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.node.applier import EnvironmentFault
from raftdjango.node.applier.sqlite_lock import SqliteWriteLock
from raftdjango.utils.files.space import recovery_reserve_bytes

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.node.context import Context

CHECK_INTERVAL_S = 0.1
CHECK_INTERVAL_BYTES = 1 << 20
"""The applier checks the disks after this much time or this much data, whichever comes first."""


class ReserveReached(EnvironmentFault):
    """The applier has stopped before its next entry, because only the reserve is free."""


class DiskNeed(NamedTuple):
    """How much space must be free in a directory."""

    directory: Path
    needed_bytes: int
    free_bytes: int

    @property
    def is_met(self) -> bool:
        return self.free_bytes >= self.needed_bytes


def tightest_need(context: Context, reserves: float) -> DiskNeed | None:
    """Return the need of the directory with the least room, or None if no disk reports its space.

    The need is the given multiple of the reserve, plus the space for a complete checkpoint.
    """
    _, database_dir = context.directories
    needs = []
    for directory in context.directories:
        with suppress(OSError):  # The next write to this directory will report the error.
            disk = shutil.disk_usage(directory)
            needed_bytes = int(reserves * recovery_reserve_bytes(disk.total))
            if context.database_bytes and directory == database_dir:
                needed_bytes += max(0, context.database_bytes - context.database.stat().st_size)
            if disk.total:  # Some network and in-memory file systems report a capacity of zero.
                needs.append(DiskNeed(directory, needed_bytes, disk.free))
    return min(needs, key=lambda need: need.free_bytes - need.needed_bytes, default=None)


class ReserveGuard:
    """Checks the disks of one open database. Call it from whichever thread applies entries."""

    def __init__(self, context: Context, connection: sqlite3.Connection) -> None:
        self._context = context
        self._connection = connection
        self._next_check_at = 0.0
        self._unchecked_bytes = 0

    def check(self, batch_bytes: int, lock_timeout_s: float) -> None:
        """Raise `ReserveReached` if the applier must not begin the next batch.

        Raise `Locked` if that depends on a local write that does not end within the timeout.
        """
        context = self._context
        now = context.now()
        self._unchecked_bytes += batch_bytes
        if now < self._next_check_at and self._unchecked_bytes < CHECK_INTERVAL_BYTES:
            return
        # The batch itself will report an unreadable database in the usual way.
        with suppress(sqlite3.Error):
            ((page_count,),) = self._connection.execute("PRAGMA main.page_count").fetchall()
            ((page_size,),) = self._connection.execute("PRAGMA main.page_size").fetchall()
            context.database_bytes = page_count * page_size
        need = tightest_need(context, 1)
        if need is not None and not need.is_met:
            self._check_without_local_writes(lock_timeout_s)
        self._next_check_at = now + CHECK_INTERVAL_S
        self._unchecked_bytes = batch_bytes

    def _check_without_local_writes(self, timeout_s: float) -> None:
        # The trial run of a migration has temporary files until it releases SQLite's write lock.
        with suppress(sqlite3.Error):
            SqliteWriteLock(self._connection.cursor(), timeout_s=timeout_s).begin()
        try:
            need = tightest_need(self._context, 1)
        finally:
            self._connection.rollback()
        if need is not None and not need.is_met:
            message = f"Only the reserved space is free in {need.directory}."
            raise ReserveReached(message) from OSError(errno.ENOSPC, message)
