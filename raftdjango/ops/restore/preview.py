"""Describes what a restore would change, such as the rows that each table gains and loses."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.applier import open_database
from raftdjango.applier.digests import user_tables
from raftdjango.conf import raftctl
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.sql.integrity import describe_corruption
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import read_table

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.ops.missing_rows.plan import Plan as RowPlan
    from raftdjango.ops.restore.tasks import RestoredTasks


class TableChange(NamedTuple):
    """The effect of a restore on one table. The fields are keys of `raftctl restore --json`."""

    name: str
    before: int | None
    """The number of rows now, or None without the table. `after` is the same for the file."""
    after: int | None
    added: int | None = None
    """This and the next two are None if the columns differ or the table has no primary key."""
    removed: int | None = None
    changed: int | None = None


class DatabasePreview(NamedTuple):
    """The effect of a restore on one database."""

    alias: str
    source_name: str
    """The name of the backup, or the log index in the archive."""
    tables: list[TableChange]
    """Only the tables that change."""
    tasks: RestoredTasks

    @property
    def overwrites_rows(self) -> bool:
        """Whether any table that changes has rows now."""
        return any(table.before for table in self.tables)


def describe_conflicts(rows: RowPlan) -> str:
    """Return a list of the rows that `--missing-rows` cannot bring back."""
    lines = [f"  * {escape_unprintable(conflict)}" for conflict in rows.conflicts]
    return "\n".join(["These rows cannot come back, and neither can their children:", *lines])


def preview(database: Path, new: Path) -> list[TableChange]:
    """Return `table_changes()` for this machine's database, or raise `OperationAborted`."""
    with reading(database):
        return table_changes(database, new)


@contextmanager
def reading(database: Path) -> Iterator[None]:
    """Turn an error from reading this machine's database into a `OperationAborted` with advice."""
    try:
        yield
    except (sqlite3.Error, UnicodeDecodeError) as error:
        raise OperationAborted(
            gettext(
                "Nothing was changed, since this machine's database cannot be read: %(error)s. Run "
                "the command on another machine, or have this one check and heal its database: "
                "%(verify)s."
            )
            % {"error": describe_corruption(error), "verify": raftctl("verify", database)}
        ) from error


def table_changes(database: Path, new: Path) -> list[TableChange]:
    """Return the tables in which the file `new` differs from `database`, matching rows by key."""
    with closing(open_database(new, for_applier=False)) as connection:
        connection.execute("ATTACH ? AS old", (str(database),))
        connection.execute("BEGIN")  # All counts come from one snapshot.
        after = _columns_by_table(connection, "main")
        before = _columns_by_table(connection, "old")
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
