"""Keeps the rows that are gone in tables of a scratch database, and marks them along their links.

The connection has a copy of the cluster's database as `main`, and the earlier database as `old`.
All work is SQL, so the memory does not grow with the number of rows.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.ops.errors import OperationAborted
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import describe, fold_case, objects
from raftdjango.sql.virtual_tables import shadow_tables, virtual_tables
from raftdjango.system_tables.schema import is_project_name

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable, Sequence

    from raftdjango.ops.missing_rows.links import Link
    from raftdjango.sql.schema import TableDefinition

MARKS = ("raftdjango_chosen", "raftdjango_left", "raftdjango_written", "raftdjango_above")
"""The columns that mark a row. Each holds the number of the round that set it, or NULL."""
CHOSEN, LEFT_OUT, WRITTEN, ABOVE = MARKS
NUMBER = "raftdjango_number"
"""The column that numbers the rows."""
COMING = f"{CHOSEN} IS NOT NULL AND {LEFT_OUT} IS NULL"


class Step(NamedTuple):
    """A way on which a mark spreads: along a link, to the children or to the parents."""

    link: Link
    to_children: bool


def ordinary_tables(connection: sqlite3.Connection, schema: str) -> dict[str, TableDefinition]:
    """Return the project's tables, except those of full-text search, by their folded names."""
    virtual = virtual_tables(connection, schema)
    left_out = virtual | shadow_tables(virtual)
    return {
        fold_case(table.name): describe(connection, table, database=schema)
        for table in objects(connection, "table", database=schema)
        if is_project_name(table.name) and table.name not in left_out
    }


def column_list(alias: str, names: Iterable[str]) -> str:
    """Return the SQL that lists these columns of a table with this alias."""
    return ", ".join(f"{alias}.{quote(name)}" for name in names)


class GoneRows:
    """The rows that `old` has and `main` lacks. A table is compared when it is first needed."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self.connection = connection
        self.now = ordinary_tables(connection, "main")
        self.old = ordinary_tables(connection, "old")
        self.compared: dict[str, str] = {}
        """The scratch table of each table that has been compared."""
        self.round = 0
        self._indexed: set[tuple[str, str]] = set()

    def of(self, table: str) -> str:
        """Return the name of the scratch table that has the rows which are gone from a table."""
        if table not in self.compared:
            self._compare(table, f"raftdjango_gone_{len(self.compared)}")
        return self.compared[table]

    def same_key(self, table: str, one: str, other: str) -> str:
        """Return the condition that two rows have the same key, by the collation of `one`."""
        names = self.now[table].key_names
        return f"({column_list(one, names)}) = ({column_list(other, names)})"

    def key_text(self, table: str, alias: str) -> str:
        """Return the SQL that spells a row's key for the operator."""
        names = self.now[table].key_names
        return " || ', ' || ".join(f"quote({alias}.{quote(name)})" for name in names)

    def coming_tables(self) -> list[str]:
        """Return the tables to which rows come back."""
        return [table for table in self.compared if self.count(table, COMING)]

    def common_columns(self, table: str) -> list[str]:
        """Return the columns that can be written, and that the table had then as well."""
        old = {fold_case(column.name) for column in self.old[table].all_columns}
        return [name for name in self.now[table].column_names if fold_case(name) in old]

    def count(self, table: str, where: str) -> int:
        """Return how many of the rows that are gone meet a condition, in which they are `g`."""
        sql = f"SELECT count(*) FROM {self.of(table)} AS g WHERE {where}"
        return int(self.connection.execute(sql).fetchone()[0])

    def mark(self, table: str, mark: str, where: str) -> int:
        """Mark the unmarked rows that meet a condition, and return how many they are."""
        # The plus keeps SQLite from searching all unmarked rows in each round.
        sql = f"UPDATE {self.of(table)} AS g SET {mark} = ? WHERE +{mark} IS NULL AND {where}"
        return self.connection.execute(sql, (self.round,)).rowcount

    def spread(self, mark: str, tables: Iterable[str], steps: Sequence[Step], among: str) -> None:
        """Pass the marks of this round on, from these tables to rows that meet `among`."""
        marked = set(tables)
        while marked:
            self.round += 1
            sources, marked = marked, set()
            for link, to_children in steps:
                source, target = (link.parent, link.child)[:: 1 if to_children else -1]
                if source not in sources:
                    continue
                self._index(target, link.child_sql("") if to_children else link.parent_sql(""))
                join = link.join_sql("t", "s") if to_children else link.join_sql("s", "t")
                reached = (
                    f"{NUMBER} IN (SELECT t.{NUMBER} FROM {self.of(source)} AS s"
                    f" CROSS JOIN {self.of(target)} AS t ON {join}"
                    f" WHERE s.{mark} = {self.round - 1})"
                )
                if self.mark(target, mark, f"{reached} AND {among}"):
                    marked.add(target)
        self.round += 1

    def _compare(self, table: str, scratch: str) -> None:
        now, old, execute = self.now[table], self.old[table], self.connection.execute
        if list(map(fold_case, now.key_names)) != list(map(fold_case, old.key_names)):
            raise OperationAborted(
                gettext(
                    "The table %(table)s has another primary key than it had then, so its rows "
                    "cannot be matched. Nothing was changed."
                )
                % {"table": now.name}
            )
        declared = [f"{quote(each.name)} {each.affinity}" for each in old.all_columns]
        execute(
            f"CREATE TABLE {scratch} ({NUMBER} INTEGER PRIMARY KEY, {', '.join(MARKS)},"
            f" {', '.join(declared)})"
        )
        execute(
            f"INSERT INTO {scratch} SELECT NULL{', NULL' * len(MARKS)}, o.* FROM old.{quote(table)}"
            f" AS o WHERE NOT EXISTS (SELECT 1 FROM main.{quote(table)} AS n"
            f" WHERE {self.same_key(table, 'n', 'o')}) ORDER BY {column_list('o', old.key_names)}"
        )
        for mark in MARKS:
            execute(f"CREATE INDEX {scratch}_{mark} ON {scratch} ({mark}) WHERE {mark} NOT NULL")
        self.compared[table] = scratch

    def _index(self, table: str, columns: str) -> None:
        if (table, columns) not in self._indexed:
            self._indexed.add((table, columns))
            self.connection.execute(
                f"CREATE INDEX raftdjango_link_{len(self._indexed)} ON {self.of(table)} ({columns})"
            )
