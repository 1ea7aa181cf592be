"""Executes writes whose rows the applier needs back, also on a SQLite that lacks RETURNING.

Such a SQLite reads the rows with queries of their own. Both ways must lead to the same verdict,
because the members of a cluster may have different versions.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.sql.tokenizer import TokenKind, tokenize

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftdjango.applier.table_sql import BlindInsertSql, TableSql
    from raftdjango.entries import ChangeWhere, Row

HAS_RETURNING = sqlite3.sqlite_version_info >= (3, 35, 5)
"""The clause came with 3.35.0, and the patch releases mended it."""


def insert_row(cursor: sqlite3.Cursor, sql: TableSql, insert: BlindInsertSql, values: Row) -> Row:
    """Insert one row, and return the columns that `insert` asks for."""
    if HAS_RETURNING:
        cursor.execute(f"{insert.sql} RETURNING {insert.returned}", values)
    else:
        key = sql.table.key_of(sql.pad_row(insert.columns, values))
        cursor.execute(insert.sql, values)
        if key == (None,):  # SQLite has chosen it.
            key = (cursor.lastrowid,)
        cursor.execute(sql.select_one(insert.returned), key)
    rows: list[Row] = cursor.fetchall()
    return rows[0]


def insert_from(
    cursor: sqlite3.Cursor, sql: TableSql, query: str, parameters: Row, positions: Sequence[int]
) -> tuple[int, set[Row]]:
    """Insert the rows of a query. Return their number, and the values in these columns."""
    insert = sql.insert_from(query)
    if HAS_RETURNING or not positions:
        return _execute(cursor, insert, parameters, sql.result_columns(positions))
    count = cursor.execute(insert, parameters).rowcount
    with closing(cursor.connection.cursor()) as inserted:
        inserted.row_factory = None
        keys = map(sql.table.key_of, inserted.execute(query, parameters))
        return count, _rows(cursor, sql.select_one(sql.result_columns(positions)), keys)


def change_where(
    cursor: sqlite3.Cursor, sql: TableSql, change: ChangeWhere, positions: Sequence[int]
) -> tuple[int, set[Row]]:
    """Update or delete rows. Return their number, and the values in these columns."""
    verb = "UPDATE OR ABORT" if change.columns else "DELETE FROM"
    statement, results = f"{verb} {sql.name} {change.sql}", sql.result_columns(positions)
    if HAS_RETURNING or not positions:
        return _execute(cursor, statement, change.parameters, results)
    where, parameters = _condition(change)
    if not change.columns:
        rows = set(cursor.execute(f"SELECT {results} FROM {sql.name} {where}", parameters))
        return cursor.execute(statement, change.parameters).rowcount, rows
    # Afterwards the rows may no longer meet the condition, but they still have their keys.
    query = f"SELECT {sql.result_columns(sql.table.key)} FROM {sql.name} {where}"
    keys = cursor.execute(query, parameters).fetchall()
    count = cursor.execute(statement, change.parameters).rowcount
    return count, _rows(cursor, sql.select_one(results), keys)


def _execute(
    cursor: sqlite3.Cursor, statement: str, parameters: Row, results: str
) -> tuple[int, set[Row]]:
    rows = set(cursor.execute(statement + (results and f" RETURNING {results}"), parameters))
    return cursor.rowcount, rows


def _rows(cursor: sqlite3.Cursor, select_one: str, keys: Iterable[Row]) -> set[Row]:
    return {row for key in keys for row in cursor.execute(select_one, key)}


def _condition(change: ChangeWhere) -> tuple[str, Row]:
    """Return the WHERE clause, which may be missing, and its parameters. It has no subquery."""
    assigned = 0
    for token in tokenize(change.sql):
        if token.symbol == "WHERE":
            return change.sql[token.start :], change.parameters[assigned:]
        assigned += token.kind is TokenKind.PARAMETER
    return "", ()
