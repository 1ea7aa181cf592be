"""Separates a database file from the `-wal` file of the database that it has replaced.

SQLite does not record which database a `-wal` file belongs to, and would copy the old database's
pages into the new file. A `-wal` file counts as a leftover if all of the following are true:

* It is older than the database file. Otherwise, the two files were probably copied together.
* It contains this project's cluster id, which every commit writes along with the applied index.
* The database is intact without it. That is unlikely after an interrupted checkpoint.
"""

from __future__ import annotations

import mmap
import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

from raftdjango.applier.database import register_functions
from raftdjango.fileio import durable
from raftdjango.node.database.quarantine import is_lost
from raftdjango.sql.integrity import find_corruption


def set_aside_leftover_wal(database: Path, cluster_id: bytes | None) -> Path | None:
    """Rename a closed database's `-wal` file if it is a leftover, and return its new path."""
    wal = Path(f"{database}-wal")
    if not cluster_id or is_lost(database) or is_lost(wal):
        return None
    # Unlike the modification time, the change time is not preserved by a copy or a move.
    is_older = wal.stat().st_ctime_ns < database.stat().st_ctime_ns
    if not (is_older and _contains(wal, cluster_id) and _is_intact_alone(database)):
        return None
    destination = Path(f"{wal}.set-aside-{datetime.now(UTC):%Y%m%d-%H%M%S-%f}")
    # A process that still has the old database open would keep this index of the old pages alive.
    durable.remove(Path(f"{database}-shm"))
    durable.rename(wal, destination)
    return destination


def _contains(path: Path, value: bytes) -> bool:
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return content.find(value) >= 0


def _is_intact_alone(database: Path) -> bool:
    try:
        with closing(sqlite3.connect(f"{database.as_uri()}?immutable=1", uri=True)) as connection:
            register_functions(connection)
            return not find_corruption(connection)
    except (sqlite3.Error, UnicodeDecodeError):
        return False
