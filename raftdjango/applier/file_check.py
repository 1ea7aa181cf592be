"""Detects that the database file was replaced or removed under a running node.

That happens when someone moves a copy into its place, restores into it with SQLite's backup API, or
deletes it. The node must then stop, because later entries would be applied to the wrong data.

The check runs in every transaction of the applier and takes about 10 µs. It misses a file that `cp`
has overwritten in place, because SQLite still reads the newest pages from its write-ahead log.
"""

from __future__ import annotations

import os
import sqlite3
from typing import TYPE_CHECKING

from raftdjango.sql.schema import database_path
from raftdjango.system_tables.errors import EnvironmentFault
from raftdjango.system_tables.schema import STATE

if TYPE_CHECKING:
    from raftdjango.system_tables.schema import AppliedState

REMEDY = (
    "Nothing was written to it since. Restart the raftnode: it goes on "
    "from what the file holds now, or "
    "says why it cannot. Another database's content comes in with: manage.py raftctl restore FILE."
)


class DatabaseFileCheck:
    """Compares a connection's file with what the applier last left there."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._cursor = connection.cursor()
        self._cursor.row_factory = None
        self._path = database_path(connection)
        self._first_inode = self._inode()
        self._version = self._data_version()

    def check(self, state: AppliedState) -> bool:
        """Return whether another program has committed since the last call.

        Raise `EnvironmentFault` if the file is another one, or no longer has the applied `state`.
        Call this inside a transaction.
        """
        if self._inode() != self._first_inode:
            raise EnvironmentFault(
                f"Database file {self._path} was removed, or another was put in its place. {REMEDY}"
            )
        before, self._version = self._version, self._data_version()
        if self._version == before:
            return False
        found = self._stored_state()
        if found != (state.applied_index, state.applied_term, state.time_ms, state.cluster_id):
            shows = f"it shows entry {found[0]}" if found else "it shows none"
            raise EnvironmentFault(
                f"The content of database file {self._path} was replaced: this node applied entry "
                f"{state.applied_index} last, and {shows}, or one of another cluster. {REMEDY}"
            )
        return True

    def _data_version(self) -> int:
        """Return a number that changes whenever another connection commits."""
        ((version,),) = self._cursor.execute("PRAGMA main.data_version").fetchall()
        return int(version)

    def _inode(self) -> tuple[int, int] | None:
        if not self._path:
            return None  # The database is in memory.
        try:
            found = os.stat(self._path)  # noqa: PTH116 - a Path would double the time
        except FileNotFoundError:
            return None
        return found.st_dev, found.st_ino

    def _stored_state(self) -> tuple[int, int, int, bytes | None] | None:
        try:
            row: tuple[int, int, int, bytes | None] | None = self._cursor.execute(
                f"SELECT applied_index, applied_term, time_ms, cluster_id FROM main.{STATE}"
                " WHERE id = 1"
            ).fetchone()
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                raise
            return None  # The system tables are gone.
        return row
