"""Moves corrupt database files to quarantine, where the operator can inspect them.

To avoid filling up a failing disk, only two sets of files are kept for each label: the first set
(`*.damaged-1`) and the most recent set (`*.damaged-2`). The files are renamed rather than copied,
because renaming needs no free space and does not read any bad sectors.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.node.applier.database import remove_database
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.durable import link_or_copy, replacing, sync_directory, sync_file
from raftdjango.utils.files.modes import PRIVATE_MODE, copy_permissions

if TYPE_CHECKING:
    from pathlib import Path

JOURNAL_SUFFIXES = ("-wal", "-journal")
"""The suffixes of the files without which a database may be incomplete."""


def is_lost(database: Path) -> bool:
    """Return whether the database file is missing or empty.

    An empty file counts as lost because connecting to a missing database creates an empty file.
    """
    return not _file_size(database)


def has_data(database: Path) -> bool:
    """Return whether the database file or its `-wal` file is nonempty."""
    return bool(_file_size(database) or _file_size(_add_suffix(database, "-wal")))


def quarantine_database(database: Path, label: str = "damaged") -> Path | None:
    """Move the database and its `-wal` file to quarantine, and delete SQLite's other files.

    Return the quarantine path, or None if there was no data to keep.

    This is safe while application processes have the database open. Their connections continue to
    use the old files, and SQLite does not checkpoint or delete any file when it closes a database
    that has been moved.
    """
    database = database.resolve()
    destination = _prepare_destination(database, label) if has_data(database) else None
    _move_files(database, destination)
    return destination


def copy_to_quarantine(database: Path, label: str) -> Path:
    """Copy a closed database and its `-wal` file to quarantine, and return the quarantine path."""
    destination = _prepare_destination(database, label)
    partial_path = _add_suffix(database, f".{label}.part")
    try:
        # Copy the database last. Without its `-wal` file, it could be mistaken for a complete copy.
        for suffix in ("-wal", ""):
            with (
                replacing(_add_suffix(destination, suffix), partial_path),
                _add_suffix(database, suffix).open("rb") as file,
                unsynced.open_file(partial_path, "wb") as copy,
            ):
                shutil.copyfileobj(file, copy)
    except BaseException:
        remove_database(destination)
        raise
    return destination


def move_database(database: Path, destination: Path) -> None:
    """Move a closed database within its directory, so that it is complete at every moment."""
    # Link the journals first. If this process were killed right after it had moved the database,
    # the next connection to the old path would delete them.
    for suffix in JOURNAL_SUFFIXES:
        journal = _add_suffix(database, suffix)
        if journal.exists():
            link_or_copy(journal, _add_suffix(destination, suffix))
    if _file_size(database):
        sync_file(database)
    _move_files(database, destination)


def _move_files(database: Path, destination: Path | None) -> None:
    wal = _add_suffix(database, "-wal")
    # Move the database first. Without its `-wal` file, it could be mistaken for an intact but
    # older database. Sync only at the end, because a connection that is opened between the two
    # renames would delete the `-wal` file.
    if destination is not None and _file_size(database):
        unsynced.rename(database, destination)
    else:
        _remove_empty_database(database)
    if destination is not None:
        with suppress(FileNotFoundError):
            unsynced.rename(wal, _add_suffix(destination, "-wal"))
    for suffix in ("-wal", "-shm", "-journal"):
        unsynced.remove(_add_suffix(database, suffix))
    if destination is not None:
        _transfer_permissions(destination, database)
    sync_directory(database.parent)


def _prepare_destination(database: Path, label: str) -> Path:
    """Return the quarantine path to use.

    The first of the two paths is used if it is free. Otherwise, the files at the second path are
    deleted and that path is reused.
    """
    first_slot = _add_suffix(database, f".{label}-1")
    if not first_slot.exists() and not _add_suffix(first_slot, "-wal").exists():
        return first_slot
    second_slot = _add_suffix(database, f".{label}-2")
    remove_database(second_slot)
    return second_slot


def _transfer_permissions(quarantined: Path, database: Path) -> None:
    """Create an empty database with the old file's permissions, and make the old files private."""
    if quarantined.exists():
        unsynced.touch(database)
        copy_permissions(quarantined, database)
    for path in (quarantined, _add_suffix(quarantined, "-wal")):
        with suppress(OSError):  # The file may be missing or may belong to another user.
            path.chmod(PRIVATE_MODE)


def _remove_empty_database(database: Path) -> None:
    # A connection to an empty database deletes the `-wal` file on every read, which would destroy
    # the new database's write-ahead log. To prevent this, make the old file nonempty. Unlink the
    # file first so that no new connection can open it.
    with suppress(FileNotFoundError), unsynced.open_file(database, "r+b") as file:
        unsynced.remove(database)
        os.ftruncate(file.fileno(), 512)


def _add_suffix(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)


def _file_size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
