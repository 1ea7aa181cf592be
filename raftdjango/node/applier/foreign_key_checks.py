"""Checks foreign keys after each entry by looking up the key values that the entry changed.

SQLite checks deferred foreign keys at COMMIT, which covers all entries that share the transaction.
An apply result must not depend on those other entries, so rows are applied with SQLite's checks
off, and this module looks up every key value that an entry wrote or removed.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from raftdjango.formats.sql.schema import fetch_all
from raftdjango.node.applier.errors import operational_error

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable, Iterator

    from raftdjango.formats.entries import Row
    from raftdjango.node.applier.schema_cache import ResolvedForeignKey
    from raftdjango.node.applier.table_sql import Reference, TableSql

# This text is stored in apply results. Rewording it would make nodes diverge.
FOREIGN_KEY_FAILED = "FOREIGN KEY constraint failed"


class ForeignKeyChecks:
    """Collects the key values that an entry touches and checks them at the end of the entry."""

    def __init__(self) -> None:
        self.pending: dict[ResolvedForeignKey, dict[Row, None]] = {}
        """The key values to check, by foreign key.

        Insertion order matters, because the apply result reports the first violation.
        """
        self._violation_count = 0
        """Number of violations found by the most recent check in `drop_satisfied()`."""

    def clear(self) -> None:
        """Discard all pending values."""
        self.pending.clear()
        self._violation_count = 0

    def record_written(self, sql: TableSql, rows: Iterable[Row]) -> None:
        """Record inserted or updated rows, for a later check that their parent rows exist."""
        for reference in sql.outgoing:
            self._record(reference, rows)

    def record_updated(self, sql: TableSql, old_row: Row, new_row: Row) -> None:
        """Record the foreign key and parent key values that an update changed in a row."""
        for reference in sql.outgoing:
            if _key_changed(reference, old_row, new_row):
                self._record(reference, (new_row,))
        for reference in sql.incoming:
            if _key_changed(reference, old_row, new_row):
                self._record(reference, (old_row,))

    def record_deleted(self, sql: TableSql, row: Row) -> None:
        """Record a deleted row, for a later check that no child rows still refer to it."""
        for reference in sql.incoming:
            self._record(reference, (row,))

    def first_violation(self, cursor: sqlite3.Cursor) -> ResolvedForeignKey | None:
        """Return the first foreign key that is violated by a pending value, or None."""
        for foreign_key, pending_values in self.pending.items():
            if any(_is_violated(cursor, foreign_key, values) for values in pending_values):
                return foreign_key
        return None

    def drop_satisfied(self, cursor: sqlite3.Cursor, values_max: int) -> None:
        """Discard pending values that satisfy their foreign key, if too many have accumulated.

        This is safe for row changes, because any later row change that violates the foreign key
        records the value again. It is not safe for statements, which record no values.
        """
        # Violations can persist until the end of the entry. To avoid rechecking them after every
        # operation, increase the threshold by twice the number of known violations.
        if sum(map(len, self.pending.values())) >= values_max + 2 * self._violation_count:
            for foreign_key, pending_values in self.pending.items():
                self.pending[foreign_key] = {
                    values: None
                    for values in pending_values
                    if _is_violated(cursor, foreign_key, values)
                }
            self._violation_count = sum(map(len, self.pending.values()))

    def _record(self, reference: Reference, rows: Iterable[Row]) -> None:
        foreign_key = reference.foreign_key
        if foreign_key.error:
            raise operational_error(foreign_key.error)
        pending_values = self.pending.setdefault(foreign_key, {})
        for row in rows:
            values = reference.values(row)
            if values is not None:
                pending_values[values] = None


def _is_violated(cursor: sqlite3.Cursor, foreign_key: ResolvedForeignKey, values: Row) -> bool:
    return (
        cursor.execute(foreign_key.parent_exists_sql, values).fetchone() is None
        and cursor.execute(foreign_key.child_exists_sql, values).fetchone() is not None
    )


def _key_changed(reference: Reference, old_row: Row, new_row: Row) -> bool:
    # An invalid foreign key has no column positions. Treat it as changed, so that the foreign key
    # check reports the error.
    return (
        any(old_row[position] != new_row[position] for position in reference.positions)
        or reference.positions == ()
    )


@contextmanager
def defer_sqlite_checks(connection: sqlite3.Connection) -> Iterator[None]:
    """Defer SQLite's own foreign key checks so that rows can be applied in their captured order."""
    ((was_deferred,),) = fetch_all(connection, "PRAGMA defer_foreign_keys")
    connection.execute("PRAGMA defer_foreign_keys = ON")
    try:
        yield
    finally:
        if not was_deferred:
            connection.execute("PRAGMA defer_foreign_keys = OFF")
