"""Separates a database file from the `-wal` file of the database that it has replaced.

SQLite does not record which database a `-wal` file belongs to, and would copy the old database's
pages into the new file. A `-wal` file counts as a leftover if all of the following are true:

* It is older than the database file. Otherwise, the two files were probably copied together.
* It contains this project's cluster id, which every commit writes along with the applied index.
* The database is intact without it. That is unlikely after an interrupted checkpoint.
* The database has data from elsewhere. An earlier copy of this project's database looks the same as
  the current file after `chmod` or `cp -r`, so in that case the developer must decide.
"""

from __future__ import annotations

import mmap
import shlex
import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

from raftdjango.formats.sql.integrity import find_corruption
from raftdjango.formats.system_tables.schema import project_tables_and_views, read_state
from raftdjango.node.applier.database import register_functions
from raftdjango.node.database.quarantine import is_lost
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files import durable


def set_aside_leftover_wal(database: Path, cluster_id: bytes | None) -> Path | None:
    """Rename a closed database's `-wal` file if it is a leftover, and return its new path."""
    wal = Path(f"{database}-wal")
    if not cluster_id or is_lost(database) or is_lost(wal):
        return None
    # Unlike the modification time, the change time is not preserved by a copy or a move.
    is_older = wal.stat().st_ctime_ns < database.stat().st_ctime_ns
    if not (is_older and _contains(wal, cluster_id) and _is_intact_alone(database)):
        return None
    if not _is_from_elsewhere(database, cluster_id):
        raise OperationAborted(
            f"No database was reset, because {wal} may contain the latest writes to "
            f"{database.name}. If you have replaced that database, move the -wal file elsewhere. "
            f"Otherwise, mark the -wal file as current with: touch {shlex.quote(str(wal))}\n"
            "Then run this command again."
        )
    destination = Path(f"{wal}.set-aside-{datetime.now(UTC):%Y%m%d-%H%M%S-%f}")
    # A process that still has the old database open would keep this index of the old pages alive.
    durable.remove(Path(f"{database}-shm"))
    durable.rename(wal, destination)
    return destination


def _contains(path: Path, value: bytes) -> bool:
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return content.find(value) >= 0


def _connect_without_wal(database: Path) -> sqlite3.Connection:
    return sqlite3.connect(f"{database.as_uri()}?immutable=1", uri=True)


def _is_from_elsewhere(database: Path, cluster_id: bytes) -> bool:
    with closing(_connect_without_wal(database)) as connection:
        state = read_state(connection)
        if state and state.cluster_id:
            return state.cluster_id != cluster_id
        # Until its first checkpoint, a new database has all of its tables in the `-wal` file.
        return bool(project_tables_and_views(connection))


def _is_intact_alone(database: Path) -> bool:
    try:
        with closing(_connect_without_wal(database)) as connection:
            register_functions(connection)
            return not find_corruption(connection)
    except (sqlite3.Error, UnicodeDecodeError):
        return False
