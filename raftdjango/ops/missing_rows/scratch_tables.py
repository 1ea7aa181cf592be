"""Collects the missing rows in scratch tables, and propagates marks between related rows.

On the connection, `main` is a copy of the cluster's database and `old` is the earlier database.
All the work is done in SQL, so memory use does not grow with the number of rows.

The queries in this package use these table aliases:

* `g` is a missing row in a scratch table.
* `n` is a row in `main`.
* `o` is a row in `old`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import describe_table, fold_case, objects
from raftdjango.formats.sql.virtual_tables import shadow_tables, virtual_tables
from raftdjango.formats.system_tables.schema import is_project_name
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable, Sequence

    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.ops.missing_rows.links import Link

SELECTED = "raftdjango_chosen"
"""Marks the rows that have been selected for the restore."""
EXCLUDED = "raftdjango_left"
"""Marks the selected rows that cannot be restored."""
BATCHED = "raftdjango_written"
"""Marks the rows that have been assigned to a transaction."""
ANCESTOR = "raftdjango_above"
"""Marks the rows in the current transaction, as well as the ancestors of those rows."""
MARKS = (SELECTED, EXCLUDED, BATCHED, ANCESTOR)
"""The mark columns of a scratch table.

Each column contains the number of the round in which the row was marked, or NULL.
"""
ROW_NUMBER = "raftdjango_number"
"""The primary key column of a scratch table."""
TO_RESTORE = f"{SELECTED} IS NOT NULL AND {EXCLUDED} IS NULL"
"""SQL condition that matches the rows that will be restored."""


class LinkStep(NamedTuple):
    """A link, and the direction in which marks propagate along it."""

    link: Link
    to_children: bool


def ordinary_tables(connection: sqlite3.Connection, schema: str) -> dict[str, TableDefinition]:
    """Return the project's tables by case-folded name, excluding full-text search tables."""
    virtual = virtual_tables(connection, schema)
    excluded = virtual | shadow_tables(virtual)
    return {
        fold_case(table.name): describe_table(connection, table, database=schema)
        for table in objects(connection, "table", database=schema)
        if is_project_name(table.name) and table.name not in excluded
    }


def column_list(alias: str, names: Iterable[str]) -> str:
    """Return a comma-separated list of quoted column names, qualified with a table alias."""
    return ", ".join(f"{alias}.{quote(name)}" for name in names)


class MissingRows:
    """The rows that exist in `old` but not in `main`. Each table is compared on first use."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self.connection = connection
        self.current_tables = ordinary_tables(connection, "main")
        self.old_tables = ordinary_tables(connection, "old")
        self.scratch_names_by_table: dict[str, str] = {}
        """Maps each table that has been compared to the name of its scratch table."""
        self.round = 0
        """The number of the current propagation round, which `mark()` stores in marked rows."""
        self._indexed_columns: set[tuple[str, str]] = set()

    def scratch_table(self, table: str) -> str:
        """Return the name of the scratch table that contains a table's missing rows."""
        if table not in self.scratch_names_by_table:
            self._create_scratch_table(table, f"raftdjango_gone_{len(self.scratch_names_by_table)}")
        return self.scratch_names_by_table[table]

    def same_key_sql(self, table: str, left: str, right: str) -> str:
        """Return an SQL condition that compares the primary keys of two table aliases.

        The comparison uses the collation of `left`.
        """
        names = self.current_tables[table].key_names
        return f"({column_list(left, names)}) = ({column_list(right, names)})"

    def key_text_sql(self, table: str, alias: str) -> str:
        """Return an SQL expression that formats a row's primary key for display."""
        names = self.current_tables[table].key_names
        return " || ', ' || ".join(f"quote({alias}.{quote(name)})" for name in names)

    def tables_with_rows_to_restore(self) -> list[str]:
        """Return the tables that have at least one row to restore."""
        return [table for table in self.scratch_names_by_table if self.count(table, TO_RESTORE)]

    def common_columns(self, table: str) -> list[str]:
        """Return the table's writable columns that also exist in the earlier database."""
        old_columns = {fold_case(column.name) for column in self.old_tables[table].all_columns}
        return [
            name
            for name in self.current_tables[table].column_names
            if fold_case(name) in old_columns
        ]

    def count(self, table: str, where: str) -> int:
        """Count the missing rows that match `where`. The table alias in `where` is `g`."""
        sql = f"SELECT count(*) FROM {self.scratch_table(table)} AS g WHERE {where}"
        return int(self.connection.execute(sql).fetchone()[0])

    def mark(self, table: str, mark: str, where: str) -> int:
        """Set a mark on the rows that match `where`, and return the number of newly marked rows."""
        # The unary plus stops SQLite from using this term for an index lookup. Such a lookup would
        # visit every unmarked row in every round.
        sql = (
            f"UPDATE {self.scratch_table(table)} AS g SET {mark} = ?"
            f" WHERE +{mark} IS NULL AND {where}"
        )
        return self.connection.execute(sql, (self.round,)).rowcount

    def propagate(
        self, mark: str, tables: Iterable[str], steps: Sequence[LinkStep], eligible_sql: str
    ) -> None:
        """Propagate a mark along `steps` until no more rows can be reached.

        Start from the rows in `tables` that were marked in the current round. Only mark rows that
        match the SQL condition `among`.
        """
        marked_tables = set(tables)
        while marked_tables:
            self.round += 1
            sources = marked_tables
            marked_tables = set()
            for link, to_children in steps:
                source = link.parent if to_children else link.child
                target = link.child if to_children else link.parent
                if source not in sources:
                    continue
                if to_children:
                    self._ensure_index(target, link.child_sql(""))
                    join = link.join_sql("t", "s")
                else:
                    self._ensure_index(target, link.parent_sql(""))
                    join = link.join_sql("s", "t")
                is_reached = (
                    f"{ROW_NUMBER} IN (SELECT t.{ROW_NUMBER} FROM {self.scratch_table(source)} AS s"
                    f" CROSS JOIN {self.scratch_table(target)} AS t ON {join}"
                    f" WHERE s.{mark} = {self.round - 1})"
                )
                if self.mark(target, mark, f"{is_reached} AND {eligible_sql}"):
                    marked_tables.add(target)
        self.round += 1

    def _create_scratch_table(self, table: str, scratch: str) -> None:
        """Create the table `scratch` and fill it with the rows that are missing from `table`."""
        current = self.current_tables[table]
        old = self.old_tables[table]
        execute = self.connection.execute
        if list(map(fold_case, current.key_names)) != list(map(fold_case, old.key_names)):
            raise OperationAborted(
                gettext(
                    "The table %(table)s has a different primary key in the earlier database, so "
                    "its rows cannot be matched. Nothing was changed."
                )
                % {"table": current.name}
            )
        definitions = [f"{quote(column.name)} {column.affinity}" for column in old.all_columns]
        execute(
            f"CREATE TABLE {scratch} ({ROW_NUMBER} INTEGER PRIMARY KEY, {', '.join(MARKS)},"
            f" {', '.join(definitions)})"
        )
        execute(
            f"INSERT INTO {scratch} SELECT NULL{', NULL' * len(MARKS)}, o.* FROM old.{quote(table)}"
            f" AS o WHERE NOT EXISTS (SELECT 1 FROM main.{quote(table)} AS n"
            f" WHERE {self.same_key_sql(table, 'n', 'o')})"
            f" ORDER BY {column_list('o', old.key_names)}"
        )
        for mark in MARKS:
            execute(f"CREATE INDEX {scratch}_{mark} ON {scratch} ({mark}) WHERE {mark} NOT NULL")
        self.scratch_names_by_table[table] = scratch

    def _ensure_index(self, table: str, columns: str) -> None:
        if (table, columns) not in self._indexed_columns:
            self._indexed_columns.add((table, columns))
            self.connection.execute(
                f"CREATE INDEX raftdjango_link_{len(self._indexed_columns)}"
                f" ON {self.scratch_table(table)} ({columns})"
            )
