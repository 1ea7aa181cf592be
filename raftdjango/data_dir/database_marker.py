"""The marker file that records which database file has held a group's data.

It lets a process tell a lost database from a database that has yet to be created.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from raftdjango.data_dir import layout


def note_database(group_dir: Path, database: Path) -> None:
    """Record that this database file holds the group's data."""
    with suppress(OSError):
        (group_dir / layout.DATABASE_MARKER).write_bytes(os.fsencode(database.resolve()))


def noted_database(group_dir: Path) -> Path | None:
    """Return the database file that last held the group's data, or None if there is no record."""
    try:
        return Path(os.fsdecode((group_dir / layout.DATABASE_MARKER).read_bytes()))
    except OSError:
        return None


def is_noted(data_dir: Path, database: Path) -> bool:
    """Return whether the marker of any group names this database file. May raise `OSError`."""
    path = os.fsencode(database.resolve())
    markers = data_dir.glob(f"*/{layout.DATABASE_MARKER}")
    return any(marker.read_bytes() == path for marker in markers)
