"""Track the log index of each table's last change, in order to detect stale snapshots.

The indexes are stored in a replicated table because an apply result must not depend on state that
exists only in one node's memory.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.sql.schema import fold_case
from raftdjango.formats.system_tables.schema import CHANGES

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable

ALL_TABLES = ""
"""In a collection of changed tables, this name means that any table may have changed."""

_SELECT_INDEX = f"SELECT log_index FROM main.{CHANGES} WHERE name = ?"
_SELECT_MAX_INDEX = f"SELECT max(log_index) FROM main.{CHANGES}"
_INSERT = f"INSERT INTO main.{CHANGES} (log_index, name) VALUES (?, ?)"
_UPDATE = f"UPDATE main.{CHANGES} SET log_index = ? WHERE name = ?"
_DELETE_ALL = f"DELETE FROM main.{CHANGES}"


class TableChanges:
    """Access to the `raftdjango_changes` table, with a write buffer for the open transaction."""

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._cursor = cursor
        self._pending_index_by_table: dict[str, int] = {}

    def record(self, names: Iterable[str], index: int) -> None:
        """Record that the entry at `index` changed these tables. `store()` saves the record."""
        for name in names:
            self._pending_index_by_table[fold_case(name)] = index

    def schema_changed(self) -> None:
        """Clear all recorded changes after applying an entry that contains SQL statements.

        Such an entry advances the schema version, which invalidates all older snapshots anyway.
        Renamed and dropped tables therefore need no special handling.
        """
        self._pending_index_by_table.clear()
        self._cursor.execute(_DELETE_ALL)

    def last(self, name: str) -> int:
        """Return the index of the last entry that changed the given table.

        An empty `name` matches any table. Return 0 if there has been no such entry since the last
        schema change.
        """
        pending = self._pending_index_by_table
        if name:
            name = fold_case(name)
            pending_index = pending.get(name)
            if pending_index is not None:
                return pending_index
            row = self._cursor.execute(_SELECT_INDEX, (name,)).fetchone()
            return 0 if row is None else int(row[0])
        (stored_index,) = self._cursor.execute(_SELECT_MAX_INDEX).fetchone()
        return max([stored_index or 0, *pending.values()])

    def store(self) -> None:
        """Write the buffered changes to the table."""
        for name, index in self._pending_index_by_table.items():
            if not self._cursor.execute(_UPDATE, (index, name)).rowcount:
                self._cursor.execute(_INSERT, (index, name))
        self._pending_index_by_table.clear()

    def discard_pending(self) -> None:
        """Discard the buffered changes after a rollback."""
        self._pending_index_by_table.clear()
