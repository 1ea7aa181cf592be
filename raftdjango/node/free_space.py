"""Room on the disks that a group writes to: too little is told, a full disk is waited for.

A full disk is no fault of the disk: what a failed write left there is read again when the group is opened
anew, so the node itself goes on.
"""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
from tempfile import TemporaryFile
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT})
LOW_BYTES, LOW_FRACTION = 1 << 30, 0.1
"""A disk is nearly full when its free space is below both of these."""
TRIAL_BYTES = 1 << 20


def shortage(folders: Iterable[Path], size: int = LOW_BYTES, fraction: float = LOW_FRACTION) -> str:
    """Where less is free than `size` and than this fraction of the disk; empty if nowhere."""
    for folder in folders:
        try:
            disk = shutil.disk_usage(folder)
        except OSError:  # As the next write there will say.
            continue
        if disk.free < min(size, fraction * disk.total):
            return f"the disk is nearly full: {disk.free >> 20} MiB are free in {folder}"
    return ""


def is_writable(folder: Path) -> bool:
    """Whether something can be written there: a quota that is used up shows only then."""
    try:
        with TemporaryFile(dir=folder) as trial:
            trial.write(bytes(TRIAL_BYTES))
            trial.flush()
            os.fsync(trial.fileno())
    except OSError as error:
        return error.errno not in FULL_ERRNOS
    return True


def is_full(error: BaseException | None, folder: Path) -> bool:
    """Whether a write to `folder` failed for want of room."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in FULL_ERRNOS:
            return True
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code == sqlite3.SQLITE_FULL:
            return True
        if code == sqlite3.SQLITE_IOERR:  # So SQLite calls a quota, too.
            return not is_writable(folder)
        error = error.__cause__
    return False
