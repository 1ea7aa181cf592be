"""The table in which rows of a large transaction wait for its write-set.

It is replicated like every other table, so a restart or a copy of the database loses no piece.  Its columns
have no type: SQLite converts a value only when it moves to the user's table.  The first piece creates it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.applier.errors import Rejected
from raftdjango.entries import Verdict, VerdictKind
from raftdjango.entries.commands import STAGED_COLUMNS_MAX
from raftdjango.sql.schema import has_table
from raftdjango.system_tables.schema import STAGED

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.entries import Stage, Unstage

KEPT_MS = 3_600_000
"""Older rows belong to a worker that has died."""
PRUNED_MAX = 5_000
"""Rows that one entry prunes."""

_RANGE = f"FROM main.{STAGED} WHERE id >= ?1 AND id < ?1 + ?2"


def stage(cursor: sqlite3.Cursor, piece: Stage, time_ms: int) -> None:
    """Store the rows of a piece."""
    if count(cursor, piece.first, len(piece.rows)):
        message = "Another transaction has staged rows under these numbers. Run it again."
        raise Rejected(Verdict(VerdictKind.CONFLICT, message=message))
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
    """How many rows of that range are there."""
    if not has_table(cursor.connection, STAGED):
        return 0
    ((found,),) = cursor.execute(f"SELECT count(*) {_RANGE}", (first, length)).fetchall()
    return int(found)


def select_sql(width: int) -> str:
    """The query for the rows of a range, in order.  Parameters: its first number and its length."""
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
