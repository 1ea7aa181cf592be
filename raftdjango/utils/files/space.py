"""Measures free disk space and recognizes errors caused by a full disk.

Unlike a disk failure, a full disk does not make the raftnode exit. The raftnode reopens the group
instead, and rereads the group's files to determine their state after the failed write.
"""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
from contextlib import suppress
from tempfile import TemporaryFile
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT})
# A disk counts as nearly full when its free space is below both of these thresholds.
LOW_BYTES = 1 << 30
LOW_FRACTION = 0.1
TEST_WRITE_BYTES = 1 << 20
DATABASE_COPIES = 5
"""A restore from the archive needs the most space, even if it restores only a few rows."""
MARGIN_BYTES = 128 << 20
RECOVERY_RESERVE_BYTES = 64 << 20
RECOVERY_RESERVE_FRACTION_MAX = 0.125
LOG_FRACTION_MAX = 0.25
"""The share of the free space that a log may take before the node shrinks it."""
LOG_BYTES_MIN = 8 << 20
"""A log may always have this size. Without any readers, SQLite's log reaches about half of it."""


def bytes_to_keep_free(database_bytes: int) -> int:
    """Return the free space that backups and restores of a database need."""
    return DATABASE_COPIES * database_bytes + MARGIN_BYTES


def recovery_reserve_bytes(capacity: int) -> int:
    """Return the free space at which a node stops applying entries, on a disk of this size.

    This is half of the space that other files leave to the databases (see `temporary.py`).
    """
    return min(RECOVERY_RESERVE_BYTES, int(capacity * RECOVERY_RESERVE_FRACTION_MAX))


def allowed_log_bytes(directory: Path, limit_bytes: int) -> int:
    """Return how large a log may grow: `limit_bytes`, or less on a small or nearly full disk."""
    with suppress(OSError):
        disk = shutil.disk_usage(directory)
        if disk.total:  # Some network and in-memory file systems report a capacity of zero.
            return min(limit_bytes, max(int(disk.free * LOG_FRACTION_MAX), LOG_BYTES_MIN))
    return limit_bytes


def bytes_needed_to_replace(database: Path, size: int) -> int:
    """Return the free space that SQLite needs to overwrite a database with `size` bytes of data.

    All of the new data passes through the write-ahead log, and the database file may have to grow.
    """
    current_size = database.stat().st_size if database.exists() else 0
    return size + max(0, size - current_size)


def describe_shortage(
    directories: Iterable[Path], size: int = LOW_BYTES, fraction: float = LOW_FRACTION
) -> str | None:
    """Return a message about the first directory that is low on space, or None if there is none.

    A directory is low on space if its free space is less than both `size` bytes and `fraction` of
    the disk's capacity.
    """
    for directory in directories:
        try:
            disk = shutil.disk_usage(directory)
        except OSError:  # The next write to this directory will report the error.
            continue
        if disk.free < min(size, fraction * disk.total):
            return f"The disk is nearly full: {disk.free >> 20} MiB are free in {directory}."
    return None


def is_writable(directory: Path) -> bool:
    """Return False if a test write to the directory fails for lack of space.

    A test write is the only way to detect an exhausted disk quota.
    """
    try:
        with TemporaryFile(dir=directory) as file:
            file.write(bytes(TEST_WRITE_BYTES))
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        return error.errno not in FULL_ERRNOS
    return True


def is_full(error: BaseException | None, directory: Path) -> bool:
    """Return whether an exception or any of its causes indicates that `directory` is full."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in FULL_ERRNOS:
            return True
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code == sqlite3.SQLITE_FULL:
            return True
        if code == sqlite3.SQLITE_IOERR:  # SQLite reports an exhausted quota as an I/O error.
            return not is_writable(directory)
        error = error.__cause__
    return False
