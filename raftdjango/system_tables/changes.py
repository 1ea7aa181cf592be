"""Records the log index of each table's last change, to detect that a snapshot is out of date.

The indexes are kept in a replicated table, because a verdict must not depend on one node's memory.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.sql.schema import fold_case
from raftdjango.system_tables.schema import CHANGES

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable

_FIND = f"SELECT log_index FROM main.{CHANGES} WHERE name = ?"
_LAST = f"SELECT max(log_index) FROM main.{CHANGES}"
_ADD = f"INSERT INTO main.{CHANGES} (log_index, name) VALUES (?, ?)"
_CHANGE = f"UPDATE main.{CHANGES} SET log_index = ? WHERE name = ?"
_CLEAR = f"DELETE FROM main.{CHANGES}"


class Changes:
    """The table `raftdjango_changes`, with a write buffer for the open transaction."""

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._cursor = cursor
        self._pending: dict[str, int] = {}

    def note(self, names: Iterable[str], index: int) -> None:
        """Record that the entry at `index` changed these tables. `store()` writes the record."""
        for name in names:
            self._pending[fold_case(name)] = index

    def schema_changed(self) -> None:
        """Forget all changes, after an entry with statements.

        The new schema version rejects every older snapshot anyway. So renamed and dropped tables
        need no special care.
        """
        self._pending.clear()
        self._cursor.execute(_CLEAR)

    def last(self, name: str) -> int:
        """Return the index of the entry that last changed the table, or any table if `name` is "".

        Return 0 if no entry has done so since the last schema change.
        """
        pending = self._pending
        if name:
            name = fold_case(name)
            found = pending.get(name)
            if found is not None:
                return found
            row = self._cursor.execute(_FIND, (name,)).fetchone()
            return 0 if row is None else int(row[0])
        (stored,) = self._cursor.execute(_LAST).fetchone()
        return max([stored or 0, *pending.values()])

    def store(self) -> None:
        """Write the buffered changes to the table."""
        for name, index in self._pending.items():
            if not self._cursor.execute(_CHANGE, (index, name)).rowcount:
                self._cursor.execute(_ADD, (index, name))
        self._pending.clear()

    def forget_pending(self) -> None:
        """Drop the buffered changes, after a rollback."""
        self._pending.clear()
