"""Decides whether the before-images of many updates or deletes can be checked with one query.

Normally, the applier reads each row just before it changes that row, which takes longer than the
change itself. Reading all rows first gives the same apply result if no operation can affect the row
of another: the rows are distinct, and no trigger or foreign key is involved. In every other case,
including any conflict, the applier executes the operations one at a time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.formats.entries import Delete, row_digest

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Sequence

    from raftdjango.formats.entries import Update
    from raftdjango.node.applier.table_sql import TableSql

ROWS = 50
"""The size of every batch, so that its query is compiled only once for each table."""
KEY_COLUMNS_MAX = 10
"""Keeps the number of parameters within the limit of every build of SQLite."""


def qualifies(cursor: sqlite3.Cursor, sql: TableSql, operations: Sequence[Update | Delete]) -> bool:
    """Return whether the operations are independent, and all of their before-images match."""
    if sql.has_triggers or sql.generated or len(sql.table.key) > KEY_COLUMNS_MAX:
        return False
    return not _changes_keys(sql, operations) and _have_before_images(cursor, sql, operations)


def _changes_keys(sql: TableSql, operations: Sequence[Any]) -> bool:
    """Return whether an operation may move a row, or require a check of a foreign key."""
    if type(operations[0]) is Delete:
        return bool(sql.incoming)
    key_columns = set(sql.table.key)
    for reference in (*sql.outgoing, *sql.incoming):
        if reference.foreign_key.error:
            return True
        key_columns.update(reference.positions)
    return not key_columns.isdisjoint(
        [position for operation in operations for position, _ in operation.changes]
    )


def _have_before_images(
    cursor: sqlite3.Cursor, sql: TableSql, operations: Sequence[Update | Delete]
) -> bool:
    """Return whether each key matches exactly one row, which is unchanged and occurs only once."""
    expected = [(operation.key, operation.before) for operation in operations]
    # With a join or an IN list, outdated statistics could make SQLite scan the table.
    query = " UNION ALL ".join([sql.select_by_key] * len(expected))
    rows = cursor.execute(query, [value for key, _ in expected for value in key])
    # Keep only the digests, because the rows may be large.
    found = [(sql.table.key_of(row), row_digest(row)) for row in rows]
    return found == expected and len(set(found)) == len(found)
