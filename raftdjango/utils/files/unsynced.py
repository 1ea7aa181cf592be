"""File operations that deliberately skip the sync, for files that nothing relies on after a reboot.

Use them for scratch files, lock files and hints, and to build a file that a function in
`durable.py` will publish. After a power failure, such a file may be missing, empty, filled with
zeros or outdated, and a deleted file may reappear. Its readers must tolerate all of these states,
and something must delete it if it is left over.
"""

from __future__ import annotations

import os
import shutil
import time
from contextlib import suppress
from functools import partial
from typing import IO, TYPE_CHECKING, Literal

from raftdjango.utils.files.modes import PRIVATE_MODE

if TYPE_CHECKING:
    from pathlib import Path

PARTIAL_SUFFIX = ".raftdjango.part"
"""Identifies our incomplete files in a directory that other programs may write to as well."""
ABANDONED_AGE_S = 24 * 3600
"""A temporary file is considered abandoned if it has not been modified for this many seconds."""


def open_file(
    path: Path, mode: Literal["wb", "xb", "ab", "r+b", "w+b"], permissions: int = PRIVATE_MODE
) -> IO[bytes]:
    """Open a file for writing. By default, a new file is accessible only to its owner."""
    return open(path, mode, opener=partial(os.open, mode=permissions))


def open_descriptor(path: Path) -> int:
    """Open or create a private file in order to lock it or to update it in place."""
    return os.open(path, os.O_RDWR | os.O_CREAT, PRIVATE_MODE)


def touch(path: Path) -> None:
    """Create an empty private file unless the file exists."""
    path.touch(PRIVATE_MODE)


def write(path: Path, content: bytes) -> None:
    """Replace a small private file. Running processes never see a partially written file."""
    temporary_path = path.with_suffix(".new")
    try:
        with open_file(temporary_path, "wb") as file:
            file.write(content)
        rename(temporary_path, path)
    finally:
        remove(temporary_path)


def make_empty_directory(directory: Path) -> None:
    """Create a private directory, first deleting any that an interrupted process left there."""
    remove_tree(directory)
    directory.mkdir(mode=0o700)


def make_pipe(path: Path) -> None:
    """Create a private named pipe, or replace the existing one."""
    remove(path)
    os.mkfifo(path, PRIVATE_MODE)


def rename(path: Path, destination: Path) -> None:
    """Rename a file, replacing any file at `destination`."""
    path.replace(destination)


def remove(path: Path) -> None:
    """Delete a file if it exists."""
    path.unlink(missing_ok=True)


def remove_empty_directory(directory: Path) -> None:
    """Delete a directory. Raise `OSError` if it is not empty."""
    directory.rmdir()


def remove_tree(directory: Path) -> None:
    """Delete a directory and its contents, ignoring errors."""
    shutil.rmtree(directory, ignore_errors=True)


def remove_abandoned(directory: Path, pattern: str = f"*{PARTIAL_SUFFIX}*") -> None:
    """Delete matching temporary files, except those that another process may still be writing."""
    for path in directory.glob(pattern):
        with suppress(OSError):
            if time.time() - path.stat().st_mtime > ABANDONED_AGE_S:  # noqa: TID251
                path.unlink()
