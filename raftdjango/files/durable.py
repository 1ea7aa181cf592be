"""Writes files so that they survive a power cut."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


def write_atomically(path: Path, content: str | bytes, *, sync: bool = True) -> None:
    """Replace a small file, so that a reader finds all of the old content or all of the new.

    Without `sync`, a power cut may leave neither.
    """
    temporary = path.with_suffix(".new")
    try:
        with temporary.open("wb") as file:
            file.write(content.encode() if isinstance(content, str) else content)
            file.flush()
            if sync:
                os.fsync(file.fileno())
        temporary.replace(path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    if sync:
        sync_folder(path.parent)


def sync_folder(folder: Path) -> None:
    """Make the creation and renaming of files in `folder` durable."""
    _sync(folder, os.O_RDONLY | os.O_DIRECTORY)


def sync_database(path: Path) -> None:
    """Make all that is committed to the database so far durable, even while others commit more.

    It is enough to sync SQLite's write-ahead log, since a checkpoint syncs what it moves into the
    database file. That file must not be opened here: closing it would release SQLite's locks on it.
    """
    # SQLite keeps its write-ahead log beside the real file, not beside a symbolic link.
    path = path.resolve()
    _sync(path.with_name(path.name + "-wal"), os.O_RDWR)
    sync_folder(path.parent)


def _sync(path: Path, flags: int) -> None:
    descriptor = os.open(path, flags)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
