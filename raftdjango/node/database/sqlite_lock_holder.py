"""Identifies the processes that hold SQLite's locks on a database.

A process can be identified only on Linux, and only if it is visible in /proc. Reading /proc/locks
can take hundreds of milliseconds, so never call these functions on the event loop.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.utils.files import unsynced

if TYPE_CHECKING:
    from collections.abc import Sequence

WAL_WRITE_LOCK_OFFSET = 120
"""The byte offset of SQLite's write lock within the `-shm` file in WAL mode."""
WAL_READ_LOCK_OFFSETS = range(123, 128)
"""The offsets of the read locks in that file. See https://sqlite.org/walformat.html#wal_locks."""
SHARED_LOCK_OFFSET = 0x40000002
"""The byte offset in the database file of the lock that every connection holds in WAL mode."""
UNKNOWN_PROCESS = "an unknown process"


class FileLock(NamedTuple):
    """A process's lock on one byte of a file."""

    pid: int
    offset: int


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


def find_readers(database: Path) -> set[FileLock]:
    """Return a lock for each process and snapshot. Two snapshots may share one lock."""
    return set(_find_locks(Path(f"{database.resolve()}-shm"), "READ", WAL_READ_LOCK_OFFSETS))


def describe_process(pid: int) -> str:
    """Return a process's id and the name of its program."""
    try:
        return f"process {pid} ({Path(f'/proc/{pid}/comm').read_text().strip()})"
    except OSError:
        return UNKNOWN_PROCESS


def _describe_holder(path: Path, lock_type: str, offset: int) -> str:
    locks = _find_locks(path, lock_type, [offset])
    return describe_process(locks[0].pid) if locks else UNKNOWN_PROCESS


def _find_locks(path: Path, lock_type: str, offsets: Sequence[int]) -> list[FileLock]:
    try:
        wanted = (lock_type, str(path.stat().st_ino))
        lines = Path("/proc/locks").read_text().splitlines()
    except OSError:
        return []
    locks = []
    for line in lines:
        match line.split():
            # The kernel merges a process's locks on adjacent bytes into one range.
            case [_, "POSIX", _, held_type, pid, file_id, first, last]:
                if (held_type, file_id.rpartition(":")[2]) == wanted and last != "EOF":
                    held = range(int(first), int(last) + 1)
                    locks += [FileLock(int(pid), offset) for offset in offsets if offset in held]
    return locks
