"""Stores the chunks of a large insert in a table until the transaction's write-set arrives.

The staging table is replicated like any other table, so chunks survive restarts and are included in
snapshots. Its value columns have no declared type, so SQLite converts a value only when it is
copied into the project's table.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries import ApplyResult, ApplyResultKind
from raftdjango.formats.entries.commands import STAGED_COLUMNS_MAX
from raftdjango.formats.sql.schema import has_table
from raftdjango.formats.system_tables.schema import STAGED
from raftdjango.node.applier.errors import Rejected

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.formats.entries import Stage, Unstage

RETENTION_MS = 3_600_000
"""Age after which staged rows are assumed to belong to an application process that has died."""
PRUNED_ROWS_MAX = 5_000
"""Maximum number of staged rows that are pruned by one entry."""

_ROW_RANGE_SQL = f"FROM main.{STAGED} WHERE id >= ?1 AND id < ?1 + ?2"


def stage(cursor: sqlite3.Cursor, chunk: Stage, time_ms: int) -> None:
    """Store the rows of a chunk, creating the staging table if necessary."""
    if count(cursor, chunk.first, len(chunk.rows)):
        # This text is stored in apply results. Rewording it would make nodes diverge.
        message = "Another transaction has staged rows under these numbers. Run it again."
        raise Rejected(ApplyResult(ApplyResultKind.CONFLICT, message=message))
    cursor.execute(
        f"CREATE TABLE IF NOT EXISTS main.{STAGED}"
        f" (id INTEGER PRIMARY KEY, time_ms INTEGER NOT NULL, {_column_list(STAGED_COLUMNS_MAX)})"
    )
    width = len(chunk.rows[0])
    cursor.connection.executemany(
        f"INSERT INTO main.{STAGED} (id, time_ms, {_column_list(width)})"
        f" VALUES (?, ?{', ?' * width})",
        [(number, time_ms, *row) for number, row in enumerate(chunk.rows, chunk.first)],
    )


def count(cursor: sqlite3.Cursor, first: int, length: int) -> int:
    """Return how many of the `length` rows starting at row number `first` are staged."""
    if not has_table(cursor.connection, STAGED):
        return 0
    ((staged_count,),) = cursor.execute(
        f"SELECT count(*) {_ROW_RANGE_SQL}", (first, length)
    ).fetchall()
    return int(staged_count)


def select_sql(width: int) -> str:
    """Return the query for staged rows. Its parameters are the first row number and a row count."""
    return f"SELECT {_column_list(width)} {_ROW_RANGE_SQL} ORDER BY id"


def unstage(cursor: sqlite3.Cursor, chunk: Unstage) -> None:
    """Delete the staged rows of a chunk."""
    if has_table(cursor.connection, STAGED):
        cursor.execute(f"DELETE {_ROW_RANGE_SQL}", (chunk.first, chunk.count))


def prune(cursor: sqlite3.Cursor, time_ms: int) -> None:
    """Delete up to `PRUNED_ROWS_MAX` staged rows that application processes have abandoned."""
    if has_table(cursor.connection, STAGED):
        cursor.execute(
            f"DELETE FROM main.{STAGED} WHERE time_ms < ?"
            f" AND id IN (SELECT id FROM main.{STAGED} ORDER BY id LIMIT ?)",
            (time_ms - RETENTION_MS, PRUNED_ROWS_MAX),
        )


def _column_list(width: int) -> str:
    return ", ".join(f"c{position}" for position in range(width))
