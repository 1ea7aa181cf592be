"""`raftctl vacuum`: rebuild the local database file to reclaim its free pages.

The rows and the applied index do not change, so no other node is involved. The raftnode must be
stopped for two reasons. It could not apply entries during the rebuild, which on the leader would
block all writes. It would also mistake the rewritten pages for a write by another program.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.conf import database_path, get_settings
from raftdjango.formats.data_dir.errors import StartupError
from raftdjango.formats.data_dir.lock import DataDirLock
from raftdjango.node.applier import open_database
from raftdjango.node.applier.checkpoints import empty_wal
from raftdjango.node.problems import sentence
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.repair.recover import stop_and_repeat
from raftdjango.utils.files.space import describe_shortage
from raftdjango.utils.files.sqlite_temp import set_sqlite_temp_directory

if TYPE_CHECKING:
    from pathlib import Path

BUSY_TIMEOUT_S = 10.0
"""How long to wait for local application processes to finish their transactions."""


class VacuumResult(NamedTuple):
    """The size of the database in bytes before and after the rebuild.

    The field names are the keys of the command's JSON output.
    """

    before: int
    after: int
    has_shrunk: bool
    """False if a reader still needs the old pages. The file then shrinks at a later checkpoint."""


def vacuum(alias: str) -> VacuumResult:
    """Rebuild a database file. On failure, raise `OperationAborted` and leave the data intact."""
    path = database_path(alias)
    data_dir = get_settings().data_dir
    if not path.exists():
        raise OperationAborted(
            gettext("The database file %(path)s does not exist.") % {"path": path}
        )
    if not _vacuum_preserves_rowids():
        raise OperationAborted(
            gettext(
                "Nothing was changed, because VACUUM renumbers rows in SQLite %(version)s, which "
                "could make full-text indexes point to the wrong rows. Use a different version of "
                "SQLite."
            )
            % {"version": sqlite3.sqlite_version}
        )
    lock = DataDirLock(data_dir)
    try:
        lock.acquire()
    except StartupError as error:
        raise OperationAborted(
            "Nothing was changed, because the raftnode is running on this machine. First "
            f"{stop_and_repeat()}. Vacuum only one machine at a time."
        ) from error
    try:
        lock.add_databases(get_settings().node_id, [path])
        set_sqlite_temp_directory(data_dir)
        with closing(open_database(path, timeout_s=BUSY_TIMEOUT_S)) as connection:
            return _rebuild(connection, [data_dir, path.resolve().parent])
    except (sqlite3.Error, OSError, StartupError) as error:
        raise OperationAborted(
            gettext("The database %(path)s could not be rebuilt: %(error)s No data was changed.")
            % {"path": path, "error": sentence(error)}
        ) from error
    finally:
        lock.release()


def _rebuild(connection: sqlite3.Connection, directories: list[Path]) -> VacuumResult:
    size_before = _size_in_bytes(connection, "page_count")
    free_bytes = _size_in_bytes(connection, "freelist_count")
    # SQLite writes the data twice: first to a temporary file, and then to its write-ahead log.
    required_bytes = 2 * (size_before - free_bytes)
    if shortage := describe_shortage(directories, required_bytes, fraction=1):
        raise OperationAborted(
            gettext(
                "Nothing was changed, because the command needs %(size)d MiB of free disk space. "
                "%(shortage)s"
            )
            % {"size": (required_bytes >> 20) + 1, "shortage": shortage}
        )
    connection.execute("PRAGMA synchronous = FULL")
    connection.execute("VACUUM")
    has_shrunk = empty_wal(connection)
    size_after = _size_in_bytes(connection, "page_count")
    return VacuumResult(before=size_before, after=size_after, has_shrunk=has_shrunk)


def _size_in_bytes(connection: sqlite3.Connection, pragma: str) -> int:
    """Run a pragma that returns a number of pages, and convert the result to bytes."""
    sql = f"SELECT {pragma} * page_size FROM pragma_{pragma}, pragma_page_size"
    return int(connection.execute(sql).fetchall()[0][0])


def _vacuum_preserves_rowids() -> bool:
    """Return whether VACUUM preserves the rowids of a table whose primary key is not the rowid.

    In practice, SQLite preserves the rowids of any table that has an index, including the index of
    a primary key. This behavior is not guaranteed, so it is tested on an in-memory database.
    """
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        connection.execute("CREATE TABLE t (name TEXT PRIMARY KEY)")
        connection.execute("INSERT INTO t (rowid, name) VALUES (7, 'a')")
        connection.execute("VACUUM")
        return connection.execute("SELECT rowid FROM t").fetchall() == [(7,)]
