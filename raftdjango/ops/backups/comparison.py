"""Compares two database files, and counts the rows that differ in each table."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import read_table
from raftdjango.node.applier import open_database
from raftdjango.node.applier.digests import project_tables

if TYPE_CHECKING:
    from pathlib import Path


class TableChange(NamedTuple):
    """The effect of a restore on one table.

    `added`, `removed` and `changed` are row counts. They are None if the rows cannot be matched,
    because the columns differ or the table has no primary key.

    Do not rename the fields. They are keys in the output of `raftctl restore --json`.
    """

    name: str
    before: int | None
    """The current number of rows, or None if the table does not currently exist."""
    after: int | None
    """The number of rows after the restore, or None if the restore removes the table."""
    added: int | None = None
    removed: int | None = None
    changed: int | None = None


def table_changes(database: Path, new_path: Path) -> list[TableChange]:
    """Return the tables in which `new_path` differs from `database`, matching rows by key."""
    with closing(open_database(new_path, for_applier=False)) as connection:
        connection.execute("ATTACH ? AS old", (str(database),))
        connection.execute("BEGIN")  # Take all counts from the same snapshot.
        after = _columns_by_table(connection, "main")
        before = _columns_by_table(connection, "old")
        changes = [
            _table_change(connection, name, before.get(name), after.get(name))
            for name in sorted({*before, *after})
        ]
        return [change for change in changes if change is not None]


def _columns_by_table(connection: sqlite3.Connection, schema: str) -> dict[str, dict[str, int]]:
    """Return `{table: {column: position in the primary key}}`. Non-key columns have position 0."""
    tables = (
        read_table(connection, name, database=schema) for name in project_tables(connection, schema)
    )
    return {
        table.name: {column.name: column.key_rank for column in table.columns}
        for table in tables
        if table is not None
    }


def _table_change(
    connection: sqlite3.Connection,
    name: str,
    before: dict[str, int] | None,
    after: dict[str, int] | None,
) -> TableChange | None:
    """Return the changes to one table, or None if the table is unchanged.

    `before` and `after` describe the table's columns, and are None if the table does not exist.
    """

    def count(schema: str) -> int:
        sql = f"SELECT count(*) FROM {schema}.{quote(name)}"
        return int(connection.execute(sql).fetchone()[0])

    if after is None:
        return TableChange(name, count("old"), None)
    if before is None:
        return TableChange(name, None, count("main"))
    rows_before = count("old")
    rows_after = count("main")
    if before != after or not any(after.values()):
        return TableChange(name, rows_before, rows_after)
    common, changed = _count_matching_rows(connection, name, after)
    added = rows_after - common
    removed = rows_before - common
    if added or removed or changed:
        return TableChange(
            name, rows_before, rows_after, added=added, removed=removed, changed=changed
        )
    return None


def _count_matching_rows(
    connection: sqlite3.Connection, name: str, columns: dict[str, int]
) -> tuple[int, int]:
    """Return how many primary keys exist in both databases, and how many of those rows differ."""
    key_columns = [quote(column) for column, key_rank in columns.items() if key_rank]
    value_columns = [quote(column) for column, key_rank in columns.items() if not key_rank]
    same_key = " AND ".join(f"o.{column} = n.{column}" for column in key_columns)
    # Use BINARY because a column's own collation may treat two different strings as equal.
    comparisons = [f"n.{column} IS NOT o.{column} COLLATE BINARY" for column in value_columns]
    values_differ = " OR ".join(comparisons) if comparisons else "0"
    common, changed = connection.execute(
        f"SELECT count(*), ifnull(sum({values_differ}), 0) FROM main.{quote(name)} n"
        f" JOIN old.{quote(name)} o ON {same_key}"
    ).fetchone()
    return common, changed
