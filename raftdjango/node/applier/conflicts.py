"""Detects writes that were committed between a write-set's snapshot and its position in the log.

The write lock normally prevents such writes. These checks keep the database correct if the lock is
lost.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries import ApplyResult, ApplyResultKind, row_digest
from raftdjango.node.applier.errors import Rejected

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.formats.entries import Reads, Row
    from raftdjango.formats.system_tables.changes import TableChanges
    from raftdjango.node.applier.table_sql import TableSql

# These messages are stored in apply results and matched by application processes, so they must
# never change.
SCHEMA_CHANGED = "schema"
READ_CHANGED = "read"
ROW_CHANGED = "changed"
ROW_MISSING = "gone"
ROW_PRESENT = "present"
ROW_COUNT_DIFFERS = "rows"
ONE_BY_ONE = "one by one"
"""Conflict message for a `ChangeWhere` that the applier could not execute.

In response, the application process executes the statement locally and sends the changed rows.
"""


def conflict(table: str, message: str, key: Row = ()) -> Rejected:
    """Return an exception that rejects the entry with a CONFLICT result."""
    return Rejected(ApplyResult(ApplyResultKind.CONFLICT, table=table, key=key, message=message))


def check_snapshot(changes: TableChanges, reads: Reads) -> None:
    """Reject a write-set if any table in `reads` has changed since the write-set's snapshot.

    Current application processes send the table name "", which stands for all tables. Only earlier
    releases list individual tables.
    """
    for table in reads.tables:
        if changes.last(table) > reads.log_index:
            raise conflict(table, READ_CHANGED)


def check_before_image(cursor: sqlite3.Cursor, sql: TableSql, key: Row, before: bytes) -> Row:
    """Return the row with the given key, or reject the write-set if the row has changed.

    `before` is the digest of the row as the transaction saw it. An empty digest means that the row
    did not exist.
    """
    name = sql.table.name
    rows = cursor.execute(sql.select_by_key, key).fetchall()
    if not rows:
        if before:
            raise conflict(name, ROW_MISSING, key)
        return ()
    if len(rows) > 1:  # SQLite allows duplicate keys if a key column is NULL.
        # This text is stored in apply results. Rewording it would make nodes diverge.
        message = f"the key is not unique in table {name}"
        raise Rejected(
            ApplyResult(ApplyResultKind.OPERATIONAL_ERROR, table=name, key=key, message=message)
        )
    row: Row = rows[0]
    if not before:
        raise conflict(name, ROW_PRESENT, key)
    if row_digest(row[: len(sql.table.columns)] if sql.generated else row) != before:
        raise conflict(name, ROW_CHANGED, key)
    return row
