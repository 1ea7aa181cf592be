"""Measures free disk space, and recognizes the errors that a full disk causes.

A full disk is not a broken disk, so the raftnode keeps running. When it reopens the group, it reads
again whatever the failed write has left.
"""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
from tempfile import TemporaryFile
from typing import TYPE_CHECKING

from raftcore.storage.wal import SEGMENT_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT})
LOW_BYTES, LOW_FRACTION = 1 << 30, 0.1
"""A disk is nearly full when its free space is below both of these."""
TRIAL_BYTES = 1 << 20


def needed_to_resume(command_bytes_max: int) -> int:
    """Return the free bytes that a node needs before it goes on after a full disk.

    These hold the log's next segment, and the largest entry both in the log and in the database.
    """
    return SEGMENT_BYTES + 2 * command_bytes_max


def to_replace(database: Path, size: int) -> int:
    """Return the free bytes with which SQLite replaces a database's content by one of `size`.

    All of that passes through the write-ahead log, and the file may have to grow.
    """
    return size + max(0, size - (database.stat().st_size if database.exists() else 0))


def shortage(
    directories: Iterable[Path], size: int = LOW_BYTES, fraction: float = LOW_FRACTION
) -> str:
    """Describe the first folder that is short of space, or return "" if none is.

    A folder is short of space if less than `size` bytes and less than `fraction` of its disk are
    free.
    """
    for directory in directories:
        try:
            disk = shutil.disk_usage(directory)
        except OSError:  # The next write to this folder will report the error.
            continue
        if disk.free < min(size, fraction * disk.total):
            return f"the disk is nearly full: {disk.free >> 20} MiB are free in {directory}"
    return ""


def is_writable(directory: Path) -> bool:
    """Return whether a trial write finds space. An exhausted quota shows in no other way."""
    try:
        with TemporaryFile(dir=directory) as trial:
            trial.write(bytes(TRIAL_BYTES))
            trial.flush()
            os.fsync(trial.fileno())
    except OSError as error:
        return error.errno not in FULL_ERRNOS
    return True


def is_full(error: BaseException | None, directory: Path) -> bool:
    """Return whether this error, or its cause, means that `folder` has no space left."""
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
