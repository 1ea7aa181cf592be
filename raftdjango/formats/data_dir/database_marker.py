"""A marker file that records which database file last held a group's data.

The marker allows a process to distinguish a lost database from one that has not been created yet.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from raftdjango.formats.data_dir import layout
from raftdjango.utils.files import durable


def record_database(group_dir: Path, database: Path) -> None:
    """Durably record that this database file holds the group's data."""
    with suppress(OSError):
        path = database.resolve()
        if recorded_database(group_dir) != path:
            durable.write_atomically(group_dir / layout.DATABASE_MARKER, os.fsencode(path))


def recorded_database(group_dir: Path) -> Path | None:
    """Return the database file that last held the group's data, or None if there is no record."""
    try:
        return Path(os.fsdecode((group_dir / layout.DATABASE_MARKER).read_bytes()))
    except OSError:
        return None


def is_database_recorded(data_dir: Path, database: Path) -> bool:
    """Return whether any group's marker refers to the given database file.

    Raise `OSError` if a marker cannot be read.
    """
    path = os.fsencode(database.resolve())
    markers = data_dir.glob(f"*/{layout.DATABASE_MARKER}")
    return any(marker.read_bytes() == path for marker in markers)
