"""Detects that another transaction came between a write-set's snapshot and its place in the log.

The write lock normally prevents that. These checks keep the database right when it does not.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.applier.errors import Rejected
from raftdjango.entries import ApplyResult, ApplyResultKind, row_digest

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.applier.table_sql import TableSql
    from raftdjango.entries import Reads, Row
    from raftdjango.system_tables.changes import Changes

# Verdicts store these messages and workers compare them, so they must never change.
SCHEMA_CHANGED = "schema"
READ_CHANGED = "read"
ROW_CHANGED = "changed"
ROW_GONE = "gone"
ROW_PRESENT = "present"
ROW_COUNT_DIFFERS = "rows"
ONE_BY_ONE = "one by one"
"""Tells the worker to execute a `ChangeWhere` itself, and to send the changed rows instead."""


def conflict(table: str, message: str, key: Row = ()) -> Rejected:
    """Return the exception that gives the entry the verdict CONFLICT."""
    return Rejected(ApplyResult(ApplyResultKind.CONFLICT, table=table, key=key, message=message))


def check_snapshot(changes: Changes, reads: Reads) -> None:
    """Reject a write-set if one of the tables that it names has changed since its snapshot.

    Workers name the table "", which stands for every table. Only legacy workers name single ones.
    """
    for table in reads.tables:
        if changes.last(table) > reads.log_index:
            raise conflict(table, READ_CHANGED)


def check_before_image(cursor: sqlite3.Cursor, sql: TableSql, key: Row, before: bytes) -> Row:
    """Return the row with this key, or reject the write-set if the transaction saw another row.

    `before` is the digest of the row that it saw. An empty digest means that there was no row.
    """
    name = sql.table.name
    rows = cursor.execute(sql.select_by_key, key).fetchall()
    if not rows:
        if before:
            raise conflict(name, ROW_GONE, key)
        return ()
    if len(rows) > 1:  # SQLite allows this if a part of the key is NULL.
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
