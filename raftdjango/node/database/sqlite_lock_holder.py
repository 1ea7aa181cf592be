"""Identifies the process that is blocking the applier by holding SQLite's write lock."""

from __future__ import annotations

from pathlib import Path

WAL_WRITE_LOCK_OFFSET = 120
"""The byte offset of SQLite's write lock within the `-shm` file in WAL mode."""


def describe_sqlite_lock_holder(database: Path) -> str:
    """Return a description of the process that holds SQLite's write lock on the database.

    The process can be identified only on Linux, and only if it is visible in /proc. Reading
    /proc/locks can take hundreds of milliseconds, so never call this function on the event loop.
    """
    try:
        inode = str(Path(f"{database}-shm").stat().st_ino)
        for line in Path("/proc/locks").read_text().splitlines():
            match line.split():
                case [_, "POSIX", _, "WRITE", pid, file_id, start_offset, *_]:
                    locked_inode = file_id.rpartition(":")[2]
                    if start_offset == str(WAL_WRITE_LOCK_OFFSET) and locked_inode == inode:
                        command = Path(f"/proc/{pid}/comm").read_text().strip()
                        return f"process {pid} ({command})"
    except OSError:
        pass
    return "an unknown process"
