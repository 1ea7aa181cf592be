"""Express a row change as SQL when `Insert`, `Update` and `Delete` cannot represent it.

This is necessary if the row contains `RawText`, if the old row has -0.0 in a numeric column, or if
the change replaces conflicting rows without firing their triggers. The SQL uses only plain values,
so it has the same effect on every node. A statement has no before-image, so its write-set must list
every table in `Reads`.
"""

# ruff: noqa: S608 - Identifiers cannot be passed as parameters, so they are quoted instead.

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries.commands import Insert, Statement, Update
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.raw_text import RawText

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.formats.entries.commands import Delete, Pins, Table
    from raftdjango.formats.sql.values import Value


def row_statement(change: Insert | Update | Delete, conflict_clause: str, pins: Pins) -> Statement:
    """Return a statement that performs the change. `conflict_clause` is "" or " OR REPLACE"."""
    table = change.table
    name = f"main.{quote(table.name)}"
    if isinstance(change, Insert):
        columns = ", ".join(map(quote, table.columns))
        placeholders = ", ".join(map(_placeholder, change.row))
        sql = f"INSERT{conflict_clause} INTO {name} ({columns}) VALUES ({placeholders})"
        return Statement(sql, change.row, pins)
    where = " AND ".join(_column_clauses(table, zip(table.key, change.key, strict=True), "IS"))
    if isinstance(change, Update):
        # If nothing changed, assign the key to itself. No trigger fires on the key column.
        changes = change.changes or ((table.key[0], change.key[0]),)
        assignments = ", ".join(_column_clauses(table, changes, "="))
        sql = f"UPDATE{conflict_clause} {name} SET {assignments} WHERE {where}"
        return Statement(sql, (*[value for _, value in changes], *change.key), pins)
    return Statement(f"DELETE FROM {name} WHERE {where}", change.key, pins)


def _column_clauses(table: Table, values: Iterable[tuple[int, Value]], operator: str) -> list[str]:
    return [
        f"{quote(table.columns[position])} {operator} {_placeholder(value)}"
        for position, value in values
    ]


def _placeholder(value: Value) -> str:
    """Return the SQL placeholder for a value. `RawText` is bound as a blob and cast to text."""
    return "CAST(? AS TEXT)" if type(value) is RawText else "?"
