"""Moves damaged files out of the way, and keeps them for the operator.

Two sets are kept of each kind, so that a failing disk does not fill up: the first, `*.damaged-1`,
and the latest, `*.damaged-2`. Files are only renamed, which needs no space and reads no bad sector.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.applier.database import remove_database
from raftdjango.fileio.durable import sync_directory
from raftdjango.fileio.modes import PRIVATE_MODE, copy_permissions

if TYPE_CHECKING:
    from pathlib import Path


def is_lost(database: Path) -> bool:
    """Return whether the file is missing or empty. A worker that connects creates an empty one."""
    return not _size(database)


def quarantine_database(database: Path, label: str = "damaged") -> Path | None:
    """Move the database and SQLite's files beside it away. Return where, if any has content.

    Workers may have them open. They keep the old files among themselves, and SQLite neither
    checkpoints nor deletes anything when it closes a database that was moved.
    """
    database = database.resolve()
    wal = _beside(database, "-wal")
    kept = None
    if _size(database) or _size(wal):
        kept = _beside(database, f".{label}-1")
        if kept.exists() or _beside(kept, "-wal").exists():
            kept = _beside(database, f".{label}-2")
            remove_database(kept)
    # The database goes first: without its `-wal` it might pass for a sound, older one.
    if kept is not None and _size(database):
        database.rename(kept)
    else:
        _remove_empty(database)
    if kept is not None:
        with suppress(FileNotFoundError):
            wal.rename(_beside(kept, "-wal"))
    for end in ("-wal", "-shm", "-journal"):
        _beside(database, end).unlink(missing_ok=True)
    if kept is not None and kept.exists():
        database.touch(PRIVATE_MODE)
        copy_permissions(kept, database)
    for path in (kept, _beside(kept, "-wal")) if kept else ():
        with suppress(OSError):  # It may be missing, or another user's.
            path.chmod(PRIVATE_MODE)
    sync_directory(database.parent)
    return kept


def _remove_empty(database: Path) -> None:
    # A connection to an empty file deletes the `-wal` of that name at each read, and that will be
    # the new database's. So the file gets a content, once nobody can open it any more.
    with suppress(FileNotFoundError), database.open("r+b") as file:
        database.unlink()
        os.ftruncate(file.fileno(), 512)


def _beside(path: Path, end: str) -> Path:
    return path.with_name(path.name + end)


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
