"""Keeps the pieces of a large insert in a table until the transaction's write-set arrives.

The table is replicated like any other, so neither a restart nor a snapshot loses a piece. Its
columns have no type, so SQLite converts a value only when it moves into the project's table.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.applier.errors import Rejected
from raftdjango.entries import ApplyResult, ApplyResultKind
from raftdjango.entries.commands import STAGED_COLUMNS_MAX
from raftdjango.sql.schema import has_table
from raftdjango.system_tables.schema import STAGED

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.entries import Stage, Unstage

KEPT_MS = 3_600_000
"""Staged rows that are older than this belong to a worker that has died."""
PRUNED_MAX = 5_000
"""The most rows that one entry prunes."""

_RANGE = f"FROM main.{STAGED} WHERE id >= ?1 AND id < ?1 + ?2"


def stage(cursor: sqlite3.Cursor, piece: Stage, time_ms: int) -> None:
    """Store the rows of a piece. The first piece creates the table."""
    if count(cursor, piece.first, len(piece.rows)):
        message = "Another transaction has staged rows under these numbers. Run it again."
        raise Rejected(ApplyResult(ApplyResultKind.CONFLICT, message=message))
    cursor.execute(
        f"CREATE TABLE IF NOT EXISTS main.{STAGED}"
        f" (id INTEGER PRIMARY KEY, time_ms INTEGER NOT NULL, {_columns(STAGED_COLUMNS_MAX)})"
    )
    width = len(piece.rows[0])
    cursor.connection.executemany(
        f"INSERT INTO main.{STAGED} (id, time_ms, {_columns(width)}) VALUES (?, ?{', ?' * width})",
        [(number, time_ms, *row) for number, row in enumerate(piece.rows, piece.first)],
    )


def count(cursor: sqlite3.Cursor, first: int, length: int) -> int:
    """Return how many of the `length` rows from number `first` on are staged."""
    if not has_table(cursor.connection, STAGED):
        return 0
    ((found,),) = cursor.execute(f"SELECT count(*) {_RANGE}", (first, length)).fetchall()
    return int(found)


def select_sql(width: int) -> str:
    """Return the query for staged rows. Its parameters are the first number and the row count."""
    return f"SELECT {_columns(width)} {_RANGE} ORDER BY id"


def unstage(cursor: sqlite3.Cursor, piece: Unstage) -> None:
    """Delete the rows of a piece."""
    if has_table(cursor.connection, STAGED):
        cursor.execute(f"DELETE {_RANGE}", (piece.first, piece.count))


def prune(cursor: sqlite3.Cursor, time_ms: int) -> None:
    """Delete some of the rows that workers have left behind."""
    if has_table(cursor.connection, STAGED):
        cursor.execute(
            f"DELETE FROM main.{STAGED} WHERE time_ms < ?"
            f" AND id IN (SELECT id FROM main.{STAGED} ORDER BY id LIMIT ?)",
            (time_ms - KEPT_MS, PRUNED_MAX),
        )


def _columns(width: int) -> str:
    return ", ".join(f"c{position}" for position in range(width))
