"""Tells a database that is lost from one that has yet to be created.

A worker that connected to a lost database would create an empty one, and find no tables in it. So
the raftnode records which file has held the cluster's data: see `data_dir/database_marker.py`.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from raftdjango.client.local_database import local_state
from raftdjango.data_dir.database_marker import is_database_recorded

HEADER_ONLY_BYTES = 4096
"""The size of a database file whose tables, if it has any, are all in its `-wal`."""


def is_nearly_empty(database: Path | str) -> bool:
    """Return whether the file is missing, or has no more than a header."""
    try:
        return os.stat(database).st_size <= HEADER_ONLY_BYTES  # noqa: PTH116 - for each connection
    except OSError as error:
        return isinstance(error, FileNotFoundError)


def awaits_its_data(data_dir: Path, database: Path) -> bool:
    """Return whether this file has had a cluster's data, and has none now."""
    with suppress(OSError):
        if is_database_recorded(data_dir, database):
            # SQLite would delete the `-wal` beside an empty file.
            state = local_state(database) if database.exists() and database.stat().st_size else None
            return state is None or not state.applied_index
    return False
