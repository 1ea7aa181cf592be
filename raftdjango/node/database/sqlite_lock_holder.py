"""Names the process that holds SQLite's own write lock, and so keeps the applier waiting."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftdjango.node.database.applier_runner import ApplierRunner
    from raftdjango.write_lock.node import Locks

LOCK_WAIT_S = 1.0
"""A holder counts as blocking the applier this long after the applier's first wait timed out."""
WAL_WRITE_LOCK = 120
"""The byte of the `-shm` file whose lock is SQLite's write lock in WAL mode."""


def blocking_process(database: Path, applier: ApplierRunner, locks: Locks) -> str:
    """Name the process that has kept the applier waiting for too long, or return ""."""
    since = applier.locked_since
    if not since or time.monotonic() - since < LOCK_WAIT_S:
        return ""
    # The holder of the cluster's write lock may keep SQLite's lock: only entries that change no
    # rows wait for it.
    return "" if locks.is_held_here else process_with_lock(database)


def process_with_lock(database: Path) -> str:
    """Ask the kernel which process holds the lock. This works on Linux, for visible processes."""
    try:
        inode = str(Path(f"{database}-shm").stat().st_ino)
        for line in Path("/proc/locks").read_text().splitlines():
            _, kind, _, mode, pid, place, first, *_ = [*line.split(), *[""] * 7]
            is_write_lock = (kind, mode, first) == ("POSIX", "WRITE", str(WAL_WRITE_LOCK))
            if is_write_lock and place.rpartition(":")[2] == inode:
                return f"process {pid} ({Path(f'/proc/{pid}/comm').read_text().strip()})"
    except OSError:
        pass
    return "an unknown process"
