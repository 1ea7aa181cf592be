"""`raftctl vacuum`: rebuilds this machine's database file, which gives its free pages back.

The file keeps its rows and its place in the log, so no other node takes part. The raftnode must be
stopped. Otherwise it could apply nothing meanwhile, which on the leader would hold up all writes,
and it would take the new pages for another program's write.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.applier import open_database
from raftdjango.conf import database_path, get_settings
from raftdjango.data_dir.errors import StartupError
from raftdjango.data_dir.lock import DataDirLock
from raftdjango.fileio.space import describe_shortage
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from pathlib import Path

READERS_S = 10.0
"""How long the command waits for this machine's workers to end their transactions."""


class Vacuumed(NamedTuple):
    """The database's size in bytes before and after."""

    before: int
    after: int
    has_shrunk: bool
    """False if a reader still needs the old pages. The file then shrinks at a later checkpoint."""


def vacuum(alias: str) -> Vacuumed:
    """Rebuild the file of a database, or raise `OperationAborted` and leave it as it was."""
    path, data_dir = database_path(alias), get_settings().data_dir
    if not path.exists():
        raise OperationAborted(gettext("There is no database file %(path)s.") % {"path": path})
    if not _keeps_rowids():
        raise OperationAborted(
            gettext(
                "Nothing was changed: the VACUUM of SQLite %(version)s numbers rows anew, so that "
                "full-text indexes could name the wrong ones. Use another version of SQLite."
            )
            % {"version": sqlite3.sqlite_version}
        )
    from raftdjango.node.resources import keep_temporary_files_in  # Windows cannot import it.

    lock = DataDirLock(data_dir)
    try:
        lock.acquire()
    except StartupError as refusal:
        raise OperationAborted(
            gettext(
                "Nothing was changed, since the raftnode of this machine is running. Stop it, run "
                "this command again, and start it. Do that on one machine at a time."
            )
        ) from refusal
    try:
        lock.add_databases(get_settings().node_id, [path])
        keep_temporary_files_in(data_dir)
        with closing(open_database(path, timeout_s=READERS_S)) as connection:
            return _rebuild(connection, [data_dir, path.resolve().parent])
    except (sqlite3.Error, OSError, StartupError) as error:
        raise OperationAborted(
            gettext("%(path)s could not be rebuilt, and has its rows as before: %(error)s.")
            % {"path": path, "error": f"{error}".rstrip(".")}
        ) from error
    finally:
        lock.release()


def _rebuild(connection: sqlite3.Connection, directories: list[Path]) -> Vacuumed:
    before, free = _bytes(connection, "page_count"), _bytes(connection, "freelist_count")
    # SQLite writes the rows to a temporary file, and from there to its write-ahead log.
    if reason := describe_shortage(directories, 2 * (before - free), 1):
        raise OperationAborted(
            gettext("Nothing was changed. The command needs %(size)d MiB, and %(why)s.")
            % {"size": (2 * (before - free) >> 20) + 1, "why": reason}
        )
    connection.execute("PRAGMA synchronous = FULL")
    connection.execute("VACUUM")
    ((is_blocked, *_),) = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    return Vacuumed(before, _bytes(connection, "page_count"), has_shrunk=not is_blocked)


def _bytes(connection: sqlite3.Connection, pages: str) -> int:
    sql = f"SELECT {pages} * page_size FROM pragma_{pages}, pragma_page_size"
    return int(connection.execute(sql).fetchall()[0][0])


def _keeps_rowids() -> bool:
    """Return whether VACUUM keeps the hidden rowids of a table that has another primary key.

    SQLite does so for every table with an index, and a primary key is one. But it promises nothing.
    """
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as trial:
        trial.execute("CREATE TABLE t (name TEXT PRIMARY KEY)")
        trial.execute("INSERT INTO t (rowid, name) VALUES (7, 'a')")
        trial.execute("VACUUM")
        return trial.execute("SELECT rowid FROM t").fetchall() == [(7,)]
