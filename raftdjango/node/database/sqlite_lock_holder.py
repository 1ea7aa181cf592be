"""Identifies the processes that hold SQLite's locks on a database.

A process can be identified only on Linux, and only if it is visible in /proc. Reading /proc/locks
can take hundreds of milliseconds, so never call these functions on the event loop.
"""

from __future__ import annotations

from pathlib import Path

from raftdjango.fileio import unsynced

WAL_WRITE_LOCK_OFFSET = 120
"""The byte offset of SQLite's write lock within the `-shm` file in WAL mode."""
SHARED_LOCK_OFFSET = 0x40000002
"""The byte offset in the database file of the lock that every connection holds in WAL mode."""


def describe_sqlite_lock_holder(database: Path) -> str:
    """Return a description of the process that holds SQLite's write lock on the database."""
    return _describe_holder(Path(f"{database}-shm"), "WRITE", WAL_WRITE_LOCK_OFFSET)


def describe_sqlite_user(database: Path) -> str | None:
    """Return a description of another process that has the database open, or None.

    This process must not have the database open, because the check would release SQLite's locks.
    """
    # Import locally, because the admin imports this module on Windows, which has no fcntl.
    import fcntl

    if not database.exists():
        return None
    with unsynced.open_file(database, "r+b") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, SHARED_LOCK_OFFSET)
        except (BlockingIOError, PermissionError):
            return _describe_holder(database, "READ", SHARED_LOCK_OFFSET)
    return None


def _describe_holder(path: Path, lock_type: str, offset: int) -> str:
    try:
        wanted = (lock_type, str(path.stat().st_ino), str(offset))
        for line in Path("/proc/locks").read_text().splitlines():
            match line.split():
                case [_, "POSIX", _, held_type, pid, file_id, start_offset, *_]:
                    if (held_type, file_id.rpartition(":")[2], start_offset) == wanted:
                        command = Path(f"/proc/{pid}/comm").read_text().strip()
                        return f"process {pid} ({command})"
    except OSError:
        pass
    return "an unknown process"
