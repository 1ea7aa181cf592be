"""Changes of single rows as SQL, for those that `Insert`, `Update` and `Delete` cannot express.

Such a row holds `RawText`, or replaces the rows in its way without firing their triggers.  The SQL names only
values, so every node does the same.  It has no before-image, so its write-set needs `Reads` of every table.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.entries.commands import Insert, Statement, Update
from raftdjango.sql.raw_text import RawText

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable

    from raftdjango.entries.commands import Delete, Pins, Table, Value

_FOREIGN_KEYS = (
    "SELECT m.name, f.\"table\", f.on_update NOT IN ('NO ACTION', 'RESTRICT')"
    " FROM main.sqlite_master AS m, pragma_foreign_key_list(m.name, 'main') AS f WHERE m.type = 'table'"
)


def row_statement(change: Insert | Update | Delete, conflict: str, pins: Pins) -> Statement:
    """The statement that makes this change.  `conflict` is empty or " OR REPLACE"."""
    table = change.table
    name = f"main.{_quote(table.name)}"
    if isinstance(change, Insert):
        columns = ", ".join(map(_quote, table.columns))
        marks = ", ".join(map(_mark, change.row))
        sql = f"INSERT{conflict} INTO {name} ({columns}) VALUES ({marks})"
        return Statement(sql, change.row, pins)
    where = " AND ".join(_pairs(table, zip(table.key, change.key, strict=True), "IS"))
    if isinstance(change, Update):
        # A row that stays as it is has no triggers that would notice this assignment.
        changes = change.changes or ((table.key[0], change.key[0]),)
        sql = f"UPDATE{conflict} {name} SET {', '.join(_pairs(table, changes, '='))} WHERE {where}"
        return Statement(sql, (*[value for _, value in changes], *change.key), pins)
    return Statement(f"DELETE FROM {name} WHERE {where}", change.key, pins)


def foreign_keys_hold(connection: sqlite3.Connection, tables: Iterable[str]) -> bool | None:
    """Whether the foreign keys from and to these tables hold; None if the appliers can tell.

    They leave statements to SQLite's own checks.  But if any foreign key has an ON UPDATE action, they defer
    these checks and then drop them.  So the worker has SQLite read the tables whole.
    """
    keys = connection.execute(_FOREIGN_KEYS).fetchall()
    if not any(has_action for *_, has_action in keys):
        return None
    names = set(map(str.lower, tables))
    children = {child for child, parent, _ in keys if names & {child.lower(), parent.lower()}}
    return not any(
        connection.execute(f"PRAGMA main.foreign_key_check({_quote(child)})").fetchall()
        for child in children
    )


def _pairs(table: Table, values: Iterable[tuple[int, Value]], operator: str) -> list[str]:
    return [f"{_quote(table.columns[place])} {operator} {_mark(value)}" for place, value in values]


def _mark(value: Value) -> str:
    """`RawText` travels as a blob."""
    return "CAST(? AS TEXT)" if type(value) is RawText else "?"


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
