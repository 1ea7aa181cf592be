"""Counts, for each table, the rows that a restore would add, remove and change."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.applier import open_database
from raftdjango.applier.digests import user_tables
from raftdjango.conf import raftctl
from raftdjango.ops.errors import CommandRefused
from raftdjango.sql.integrity import describe
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import read_table

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


class TableChange(NamedTuple):
    """The effect of a restore on one table. The fields are keys of `raftctl restore --json`."""

    name: str
    before: int | None
    """The number of rows now, or None without the table. `after` is the same for the file."""
    after: int | None
    added: int | None = None
    """None, like `removed` and `changed`, if rows cannot be matched: columns differ or there is no
    key.
    """
    removed: int | None = None
    changed: int | None = None


def preview(database: Path, new: Path) -> list[TableChange]:
    """Return `table_changes()` for this machine's database, or refuse if that cannot be read."""
    with reading(database):
        return table_changes(database, new)


@contextmanager
def reading(database: Path) -> Iterator[None]:
    """Turn an error from reading this machine's database into a `CommandRefused` with advice."""
    try:
        yield
    except (sqlite3.Error, UnicodeDecodeError) as error:
        raise CommandRefused(
            gettext(
                "Nothing was changed, since this machine's database cannot be read: %(error)s. Run "
                "the command on another machine, or have this one check and heal its database: "
                "%(verify)s."
            )
            % {"error": describe(error), "verify": raftctl("verify", database)}
        ) from error


def table_changes(database: Path, new: Path) -> list[TableChange]:
    """Return the tables in which the file `new` differs from `database`, matching rows by key."""
    with closing(open_database(new, for_applier=False)) as connection:
        connection.execute("ATTACH ? AS old", (str(database),))
        connection.execute("BEGIN")  # All counts come from one snapshot.
        after, before = _columns_by_table(connection, "main"), _columns_by_table(connection, "old")
        found = [
            _table_change(connection, name, before.get(name), after.get(name))
            for name in sorted({*before, *after})
        ]
        return [change for change in found if change is not None]


def _columns_by_table(connection: sqlite3.Connection, schema: str) -> dict[str, dict[str, int]]:
    """Return each table's columns, each with its rank in the primary key (0 if it is not in it)."""
    tables = (
        read_table(connection, name, database=schema) for name in user_tables(connection, schema)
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
    def count(schema: str) -> int:
        sql = f"SELECT count(*) FROM {schema}.{quote(name)}"
        return int(connection.execute(sql).fetchone()[0])

    if after is None:
        return TableChange(name, count("old"), None)
    if before is None:
        return TableChange(name, None, count("main"))
    rows_before, rows_after = count("old"), count("main")
    key = [quote(column) for column, key_rank in after.items() if key_rank]
    if before != after or not key:
        return TableChange(name, rows_before, rows_after)
    same = " AND ".join(f"o.{column} = n.{column}" for column in key)
    rest = [quote(column) for column, key_rank in after.items() if not key_rank]
    # BINARY, because a column's own collation may consider two different texts equal.
    differ = " OR ".join(f"n.{column} IS NOT o.{column} COLLATE BINARY" for column in rest) or "0"
    common, changed = connection.execute(
        f"SELECT count(*), ifnull(sum({differ}), 0) FROM main.{quote(name)} n"
        f" JOIN old.{quote(name)} o ON {same}"
    ).fetchone()
    change = TableChange(
        name, rows_before, rows_after, rows_after - common, rows_before - common, changed
    )
    return change if change.added or change.removed or change.changed else None
