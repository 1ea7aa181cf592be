"""Checks foreign keys at the end of each entry, by looking up the keys that it touched.

SQLite checks deferred foreign keys at COMMIT, for all entries that share the transaction. But a
verdict must depend only on its own entry. So rows are applied with SQLite's checks off, and every
key that an entry wrote or removed is looked up here.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from raftdjango.applier.errors import operational_error
from raftdjango.sql.schema import fetch_all

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable, Iterator

    from raftdjango.applier.schema_cache import ResolvedForeignKey, SchemaCache
    from raftdjango.applier.table_sql import Reference, TableSql
    from raftdjango.entries import Row

FOREIGN_KEY_FAILED = "FOREIGN KEY constraint failed"


class ForeignKeyChecks:
    """Collects the key values that one entry touches, and checks them at its end."""

    def __init__(self) -> None:
        self.pending: dict[ResolvedForeignKey, dict[Row, None]] = {}
        """The values to check. They keep their order, as the verdict names the first violation."""
        self._violations = 0
        """How many values the last `drop_satisfied()` has kept."""

    def clear(self) -> None:
        """Forget all values."""
        self.pending.clear()
        self._violations = 0

    def note_written(self, sql: TableSql, rows: Iterable[Row]) -> None:
        """Note rows that were inserted or updated: their parents must exist."""
        for reference in sql.outgoing:
            self._note(reference, rows)

    def note_updated(self, sql: TableSql, old: Row, new: Row) -> None:
        """Note the foreign keys and parent keys that an update has changed in a row."""
        for reference in sql.outgoing:
            if _differs(reference, old, new):
                self._note(reference, (new,))
        for reference in sql.incoming:
            if _differs(reference, old, new):
                self._note(reference, (old,))

    def note_deleted(self, sql: TableSql, row: Row) -> None:
        """Note a row that was deleted: it must have no children."""
        for reference in sql.incoming:
            self._note(reference, (row,))

    def first_violation(self, cursor: sqlite3.Cursor) -> ResolvedForeignKey | None:
        """Return the first foreign key for which a noted value has a child but no parent."""
        for foreign_key, noted in self.pending.items():
            if any(_is_violated(cursor, foreign_key, values) for values in noted):
                return foreign_key
        return None

    def drop_satisfied(self, cursor: sqlite3.Cursor, values_max: int) -> None:
        """If the values are many, keep only those that violate their foreign key now.

        A row change that makes a value violate its key notes it again. A statement does not.
        """
        # Violations may last until the entry's end, and are not checked over and over.
        if sum(map(len, self.pending.values())) >= values_max + 2 * self._violations:
            for foreign_key, noted in self.pending.items():
                self.pending[foreign_key] = {
                    values: None for values in noted if _is_violated(cursor, foreign_key, values)
                }
            self._violations = sum(map(len, self.pending.values()))

    def _note(self, reference: Reference, rows: Iterable[Row]) -> None:
        foreign_key = reference.foreign_key
        if foreign_key.error:
            raise operational_error(foreign_key.error)
        noted = self.pending.setdefault(foreign_key, {})
        for row in rows:
            values = reference.values(row)
            if values is not None:
                noted[values] = None


def _is_violated(cursor: sqlite3.Cursor, foreign_key: ResolvedForeignKey, values: Row) -> bool:
    return (
        cursor.execute(foreign_key.parent_exists_sql, values).fetchone() is None
        and cursor.execute(foreign_key.child_exists_sql, values).fetchone() is not None
    )


def _differs(reference: Reference, old: Row, new: Row) -> bool:
    # An invalid foreign key has no positions. It counts as changed, so that its error is raised.
    return any(old[at] != new[at] for at in reference.positions) or reference.positions == ()


@contextmanager
def defer_sqlite_checks(connection: sqlite3.Connection, schema: SchemaCache) -> Iterator[None]:
    """Let captured rows pass in their captured order while SQLite's own checks are on.

    With ON UPDATE CASCADE the child's change is captured before the parent's, and an immediate
    foreign key would refuse it.
    """
    if not schema.has_update_actions():
        yield
        return
    ((was_deferred,),) = fetch_all(connection, "PRAGMA defer_foreign_keys")
    connection.execute("PRAGMA defer_foreign_keys = ON")
    try:
        yield
    finally:
        if not was_deferred:
            connection.execute("PRAGMA defer_foreign_keys = OFF")
