"""Counts the rows of each table that a file would change."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.applier import open_database
from raftdjango.sql.digests import user_tables
from raftdjango.system_tables.schema import quote

if TYPE_CHECKING:
    import sqlite3
    from pathlib import Path


class TableChange(NamedTuple):
    """Of one table."""

    name: str
    before: int | None
    """Rows; None: there is no such table."""
    after: int | None
    added: int | None = None
    """None: the columns differ, so that rows cannot be compared."""
    removed: int | None = None
    changed: int | None = None


def changes(database: Path, new: Path) -> list[TableChange]:
    """Tables that `new` changes.  Rows are the same where they have the same key."""
    with closing(open_database(new, for_applier=False)) as connection:
        connection.execute("ATTACH ? AS old", (str(database),))
        connection.execute("BEGIN")  # One moment of the database.
        after, before = _tables(connection, "main"), _tables(connection, "old")
        found = [_change(connection, name, before, after) for name in sorted({*before, *after})]
        return [change for change in found if change is not None]


def _tables(connection: sqlite3.Connection, schema: str) -> dict[str, tuple[tuple[str, int], ...]]:
    """Columns by table, with their place in the key."""
    return {
        name: tuple(
            connection.execute(
                "SELECT name, pk FROM pragma_table_xinfo(?, ?) WHERE NOT hidden", (name, schema)
            )
        )
        for name in user_tables(connection, schema)
    }


def _change(
    connection: sqlite3.Connection,
    name: str,
    before: dict[str, tuple[tuple[str, int], ...]],
    after: dict[str, tuple[tuple[str, int], ...]],
) -> TableChange | None:
    def count(schema: str) -> int:
        sql = f"SELECT count(*) FROM {schema}.{quote(name)}"
        return int(connection.execute(sql).fetchone()[0])

    if name not in after:
        return TableChange(name, count("old"), None)
    if name not in before:
        return TableChange(name, None, count("main"))
    was, becomes = count("old"), count("main")
    key = [quote(column) for column, place in after[name] if place]
    if sorted(before[name]) != sorted(after[name]) or not key:
        return TableChange(name, was, becomes)
    same = " AND ".join(f"o.{column} = n.{column}" for column in key)
    rest = [quote(column) for column, place in after[name] if not place]
    # As stored: a column's own collation may take two texts for one.
    differ = " OR ".join(f"n.{column} IS NOT o.{column} COLLATE BINARY" for column in rest) or "0"
    common, changed = connection.execute(
        f"SELECT count(*), ifnull(sum({differ}), 0) FROM main.{quote(name)} n"
        f" JOIN old.{quote(name)} o ON {same}"
    ).fetchone()
    change = TableChange(name, was, becomes, becomes - common, was - common, changed)
    return change if change.added or change.removed or change.changed else None
