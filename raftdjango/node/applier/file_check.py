"""Detects whether the database file has been replaced or removed while the node is running.

This happens if someone moves another file over the database, restores into it with SQLite's backup
API, or deletes it. The node must then stop, because later entries would be applied to the wrong
data.

The check runs in each of the applier's transactions and takes about 10 µs. It does not detect a
file that was overwritten in place with cp, because SQLite still reads the newest pages from the
write-ahead log.
"""

from __future__ import annotations

import os
import sqlite3
from typing import TYPE_CHECKING

from raftdjango.formats.sql.schema import database_path
from raftdjango.formats.system_tables.errors import EnvironmentFault
from raftdjango.formats.system_tables.schema import STATE
from raftdjango.utils.advice import HERE, instruction

if TYPE_CHECKING:
    from raftdjango.formats.system_tables.schema import AppliedState

RECOVERY_ADVICE = (
    "The raftnode has not written to the file since the change. Restart the raftnode, which will "
    "either resume from the file's current contents or report an error. To load data from another "
    f"database, {instruction('raftctl', 'restore', 'FILE', node=HERE)}."
)


class DatabaseFileCheck:
    """Checks that the database file still has the state that the applier last committed."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._cursor = connection.cursor()
        self._cursor.row_factory = None
        self._path = database_path(connection)
        self._original_file_id = self._file_id()
        self._last_data_version = self._data_version()

    def check(self, state: AppliedState) -> bool:
        """Return whether another program has committed since the last call.

        Raise `EnvironmentFault` if the file was replaced or removed, or if its applied state no
        longer matches `state`. Call this inside a transaction.
        """
        if self._file_id() != self._original_file_id:
            raise EnvironmentFault(
                f"The database file {self._path} was removed or replaced by another file. "
                f"{RECOVERY_ADVICE}"
            )
        previous_version = self._last_data_version
        self._last_data_version = self._data_version()
        if self._last_data_version == previous_version:
            return False
        stored_state = self._stored_state()
        if stored_state is None:
            raise EnvironmentFault(
                f"The contents of the database file {self._path} were replaced. This node last "
                f"applied entry {state.applied_index}, but the file contains no applied entries. "
                f"{RECOVERY_ADVICE}"
            )
        if stored_state != (
            state.applied_index,
            state.applied_term,
            state.time_ms,
            state.cluster_id,
        ):
            raise EnvironmentFault(
                f"The contents of the database file {self._path} were replaced. This node last "
                f"applied entry {state.applied_index}, but the file is at entry {stored_state[0]} "
                f"and may belong to another cluster. {RECOVERY_ADVICE}"
            )
        return True

    def _data_version(self) -> int:
        """Return a number that changes whenever another connection commits.

        It also changes if another connection restarts the write-ahead log, as a large migration
        can. That cannot be told from a commit, so it causes a needless comparison.
        """
        ((version,),) = self._cursor.execute("PRAGMA main.data_version").fetchall()
        return int(version)

    def _file_id(self) -> tuple[int, int] | None:
        """Return the file's device and inode numbers, or None if there is no file."""
        if not self._path:
            return None  # The database is in memory.
        try:
            info = os.stat(self._path)  # noqa: PTH116 - a Path would double the time
        except FileNotFoundError:
            return None
        return info.st_dev, info.st_ino

    def _stored_state(self) -> tuple[int, int, int, bytes | None] | None:
        try:
            row: tuple[int, int, int, bytes | None] | None = self._cursor.execute(
                f"SELECT applied_index, applied_term, time_ms, cluster_id FROM main.{STATE}"
                " WHERE id = 1"
            ).fetchone()
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                raise
            return None  # The system tables no longer exist.
        return row
