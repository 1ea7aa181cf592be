"""Expresses the change of one row as SQL, where `Insert`, `Update` and `Delete` cannot.

That is the case if the row holds `RawText`, or if it replaces conflicting rows without firing their
triggers. The SQL contains only values, so every node does the same. It has no before-image, so its
write-set must name every table in `Reads`.
"""

# ruff: noqa: S608 - Names cannot be parameters, so they are quoted.

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.entries.commands import Insert, Statement, Update
from raftdjango.sql.quoting import quote
from raftdjango.sql.raw_text import RawText

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.entries.commands import Delete, Pins, Table
    from raftdjango.sql.values import Value


def row_statement(change: Insert | Update | Delete, conflict: str, pins: Pins) -> Statement:
    """Return the statement that makes this change. `conflict` is "" or " OR REPLACE"."""
    table = change.table
    name = f"main.{quote(table.name)}"
    if isinstance(change, Insert):
        columns = ", ".join(map(quote, table.columns))
        marks = ", ".join(map(_mark, change.row))
        sql = f"INSERT{conflict} INTO {name} ({columns}) VALUES ({marks})"
        return Statement(sql, change.row, pins)
    where = " AND ".join(_pairs(table, zip(table.key, change.key, strict=True), "IS"))
    if isinstance(change, Update):
        # An update without changes assigns the key to itself, which no trigger watches.
        changes = change.changes or ((table.key[0], change.key[0]),)
        sql = f"UPDATE{conflict} {name} SET {', '.join(_pairs(table, changes, '='))} WHERE {where}"
        return Statement(sql, (*[value for _, value in changes], *change.key), pins)
    return Statement(f"DELETE FROM {name} WHERE {where}", change.key, pins)


def _pairs(table: Table, values: Iterable[tuple[int, Value]], operator: str) -> list[str]:
    return [f"{quote(table.columns[at])} {operator} {_mark(value)}" for at, value in values]


def _mark(value: Value) -> str:
    """Return the placeholder for a value. `RawText` is sent as a blob and cast back."""
    return "CAST(? AS TEXT)" if type(value) is RawText else "?"
