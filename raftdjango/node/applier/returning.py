"""Executes writes that must return their rows, even if SQLite does not support RETURNING.

Without RETURNING, the rows are read with separate queries. Both methods must produce the same apply
result, because the members of a cluster may run different SQLite versions.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.formats.sql.tokenizer import TokenKind, tokenize

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftdjango.formats.entries import ChangeWhere, Row
    from raftdjango.node.applier.table_sql import BlindInsertSql, TableSql

HAS_RETURNING = sqlite3.sqlite_version_info >= (3, 35, 5)
"""Whether RETURNING is usable. It was added in SQLite 3.35.0, but had bugs until 3.35.5."""


def insert_row(cursor: sqlite3.Cursor, sql: TableSql, insert: BlindInsertSql, values: Row) -> Row:
    """Insert one row and return the values of the columns in `insert.returned`."""
    if HAS_RETURNING:
        cursor.execute(f"{insert.sql} RETURNING {insert.returned}", values)
    else:
        key = sql.table.key_of(sql.pad_row(insert.columns, values))
        cursor.execute(insert.sql, values)
        if key == (None,):  # The key was assigned by SQLite.
            key = (cursor.lastrowid,)
        cursor.execute(sql.select_one(insert.returned), key)
    rows: list[Row] = cursor.fetchall()
    return rows[0]


def insert_from(
    cursor: sqlite3.Cursor, sql: TableSql, query: str, parameters: Row, positions: Sequence[int]
) -> tuple[int, set[Row]]:
    """Insert the rows of a query.

    Return the row count and the distinct values of the columns at `positions`.
    """
    insert = sql.insert_from(query)
    if HAS_RETURNING or not positions:
        return _execute(cursor, insert, parameters, sql.result_columns(positions))
    count = cursor.execute(insert, parameters).rowcount
    with closing(cursor.connection.cursor()) as source_cursor:
        source_cursor.row_factory = None
        keys = map(sql.table.key_of, source_cursor.execute(query, parameters))
        return count, _select_by_keys(cursor, sql.select_one(sql.result_columns(positions)), keys)


def change_where(
    cursor: sqlite3.Cursor, sql: TableSql, change: ChangeWhere, positions: Sequence[int]
) -> tuple[int, set[Row]]:
    """Update or delete the rows that match a condition.

    Return the row count and the distinct values of the columns at `positions`.
    """
    keywords = "UPDATE OR ABORT" if change.columns else "DELETE FROM"
    statement = f"{keywords} {sql.name} {change.sql}"
    result_columns_sql = sql.result_columns(positions)
    if HAS_RETURNING or not positions:
        return _execute(cursor, statement, change.parameters, result_columns_sql)
    where, parameters = _where_clause(change)
    if not change.columns:
        rows = set(
            cursor.execute(f"SELECT {result_columns_sql} FROM {sql.name} {where}", parameters)
        )
        return cursor.execute(statement, change.parameters).rowcount, rows
    # Select the keys first, because the rows may no longer match the condition after the update.
    query = f"SELECT {sql.result_columns(sql.table.key)} FROM {sql.name} {where}"
    keys = cursor.execute(query, parameters).fetchall()
    count = cursor.execute(statement, change.parameters).rowcount
    return count, _select_by_keys(cursor, sql.select_one(result_columns_sql), keys)


def _execute(
    cursor: sqlite3.Cursor, statement: str, parameters: Row, result_columns_sql: str
) -> tuple[int, set[Row]]:
    if result_columns_sql:
        statement += f" RETURNING {result_columns_sql}"
    rows = set(cursor.execute(statement, parameters))
    return cursor.rowcount, rows


def _select_by_keys(cursor: sqlite3.Cursor, select_one: str, keys: Iterable[Row]) -> set[Row]:
    return {row for key in keys for row in cursor.execute(select_one, key)}


def _where_clause(change: ChangeWhere) -> tuple[str, Row]:
    """Return the statement's WHERE clause, or "" if it has none, and the clause's parameters.

    Only statements on tables with foreign keys get here. They contain no subqueries, so the first
    WHERE keyword starts the clause.
    """
    set_parameter_count = 0
    for token in tokenize(change.sql):
        if token.symbol == "WHERE":
            return change.sql[token.start :], change.parameters[set_parameter_count:]
        if token.kind is TokenKind.PARAMETER:
            set_parameter_count += 1
    return "", ()
