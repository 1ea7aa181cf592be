"""Finds changed tables by reading the local database. This is the fallback for pushed wake-ups."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.replication import test_case_write_counts
from raftdjango.events.sources import local_database
from raftdjango.formats.system_tables.changes import TableChanges
from raftdjango.formats.system_tables.schema import read_state

if TYPE_CHECKING:
    import sqlite3


class TablePoller:
    """Compares the state of a database's tables with their state at the previous poll."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._data_version: object = None
        self._schema_version: object = None
        self._index_by_table: dict[str, int] = {}

    def poll(self, tables: frozenset[str]) -> set[str]:
        """Return the tables that may have changed, including any that were not polled before."""
        try:
            with local_database(self._alias) as database:
                return self._compare(database, tables)
        except Exception:
            # Report all tables, so that the waiters encounter the error in their own reads.
            self._data_version = None
            self._schema_version = None
            return set(tables)

    def _compare(self, database: sqlite3.Connection, tables: frozenset[str]) -> set[str]:
        # The connection is replaced when the file is. The writes of a `TestCase` are never
        # committed, so this connection can only learn that there were some.
        origin = (database, test_case_write_counts[self._alias])
        data_version = (origin, database.execute("PRAGMA data_version").fetchall())
        if data_version == self._data_version and tables == self._index_by_table.keys():
            return set()
        self._data_version = data_version
        self._check_schema(database, origin)
        previous = self._index_by_table
        self._index_by_table = self._read_indexes(database, tables)
        return {table for table in tables if self._index_by_table[table] != previous.get(table)}

    def _check_schema(self, database: sqlite3.Connection, origin: object) -> None:
        """Forget all indexes after a schema change, a restore or the installation of a snapshot."""
        state = read_state(database, any_format_version=True)
        schema_version = (
            origin,
            database.execute("PRAGMA schema_version").fetchall(),
            state and state.schema_version,
        )
        if schema_version != self._schema_version:
            self._schema_version = schema_version
            self._index_by_table = {}

    def _read_indexes(self, database: sqlite3.Connection, tables: frozenset[str]) -> dict[str, int]:
        """Return the index of the last entry that may have changed each table."""
        cursor = database.cursor()
        cursor.row_factory = None
        changes = TableChanges(cursor)
        index_by_table = {table: changes.last(table) for table in tables}
        cursor.close()
        return index_by_table
