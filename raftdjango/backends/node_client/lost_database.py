"""Distinguishes a lost database from a database that has not been created yet.

If an application process connected to a lost database, SQLite would create an empty file without
any tables. To detect this case, the raftnode records which file has held the cluster's data. See
`formats/data_dir/database_marker.py`.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from raftdjango.backends.node_client.local_database import local_state
from raftdjango.formats.data_dir.database_marker import is_database_recorded

HEADER_ONLY_BYTES = 4096
"""The size of a database file that contains only a header.

Such a database may still have tables in its write-ahead log.
"""


def is_nearly_empty(database: Path | str) -> bool:
    """Return whether the file is missing or contains at most a header."""
    try:
        return os.stat(database).st_size <= HEADER_ONLY_BYTES  # noqa: PTH116 - hot path
    except OSError as error:
        return isinstance(error, FileNotFoundError)


def has_lost_data(data_dir: Path, database: Path) -> bool:
    """Return whether the file once contained a cluster's data but no longer does."""
    with suppress(OSError):
        if is_database_recorded(data_dir, database):
            # Don't open an empty file, because SQLite would delete the accompanying `-wal` file.
            state = local_state(database) if database.exists() and database.stat().st_size else None
            return state is None or not state.applied_index
    return False
