"""Names the process that holds SQLite's own write lock, and so keeps the applier waiting."""

from __future__ import annotations

from pathlib import Path

WAL_WRITE_LOCK = 120
"""The byte of the `-shm` file whose lock is SQLite's write lock in WAL mode."""


def process_with_lock(database: Path) -> str:
    """Ask the kernel which process holds the lock. This works on Linux, for visible processes.

    Reading /proc/locks can take hundreds of milliseconds, so never call this on the event loop.
    """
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
