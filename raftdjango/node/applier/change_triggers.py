"""Builds the TEMP triggers that report a table's changed rows to the applier.

The triggers write to a TEMP table, the trace table. Each trace row contains the name of the changed
table, whether the row existed before and after the change, and the row's key.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import fold_case
from raftdjango.formats.system_tables.schema import PREFIX

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.formats.system_tables.events import Parent

TRACE_PREFIX = f"{PREFIX}note_"
"""Prefix for the names of the triggers and the trace tables."""
JOINED_TABLES_MAX = 64
"""Maximum number of tables that SQLite allows in a join."""


class TraceTable:
    """The SQL statements for the trace table that holds keys with `width` columns."""

    def __init__(self, width: int) -> None:
        self.name = f"{TRACE_PREFIX}{width}"
        self.key = ", ".join(f"k{position}" for position in range(width))
        self.create = (
            f"CREATE TEMP TABLE IF NOT EXISTS {self.name}"
            f" (seq INTEGER PRIMARY KEY, table_name, was_there, is_there, is_change, {self.key})"
        )
        # The first trace row for a key records whether the row existed before the entry, and the
        # last trace row records whether it still exists. The net change is therefore independent of
        # the order in which this node's SQLite visited the rows.
        self.net_changes = (
            "SELECT table_name,"
            " min(seq * 2 + was_there) % 2 * 2 + max(seq * 2 + is_there) % 2 AS action,"
            f" {self.key} FROM temp.{self.name} GROUP BY table_name, {self.key}"
            f" HAVING max(is_change) AND action ORDER BY table_name, {self.key}"
        )
        """Query for the table name, the `Action` and the key of each changed row."""
        self.select_any = f"SELECT 1 FROM temp.{self.name} LIMIT 1"
        self.clear = f"DELETE FROM temp.{self.name}"

    def insert(self, table: TableDefinition, flags: str, row: str, clauses: str = "") -> str:
        """Return an INSERT statement that adds trace rows.

        `flags` is the SQL for the columns `was_there`, `is_there` and `is_change`.
        """
        key = ", ".join(f"{row}.{quote(name)}" for name in table.key_names)
        table_name = _name_literal(table)
        return f"INSERT INTO {self.name} SELECT NULL, {table_name}, {flags}, {key} {clauses};"

    def insert_all_keys(self, table: TableDefinition) -> str:
        """Return an INSERT statement that traces the keys of all rows currently in the table."""
        return self.insert(table, "1, 1, 0", "t", f"FROM main.{quote(table.name)} AS t")

    def insert_missing_keys(self, table: TableDefinition) -> str:
        """Return an INSERT statement that marks traced rows as deleted if they no longer exist."""
        key = ", ".join(f"{quote(name)} COLLATE BINARY" for name in table.key_names)
        return (
            f"INSERT INTO {self.name} SELECT NULL, {_name_literal(table)}, 1, 0, 1, * FROM ("
            f"SELECT {self.key} FROM temp.{self.name} WHERE table_name = {_name_literal(table)}"
            f" EXCEPT SELECT {key} FROM main.{quote(table.name)})"
        )


def trigger_definitions(
    table: TableDefinition,
    parents: Collection[Parent],
    trace: TraceTable,
    find_table: Callable[[str], TableDefinition | None],
) -> Iterator[str]:
    """Yield the SQL for each trigger of a table, without the leading "CREATE TRIGGER name"."""
    key_changed = _values_differ_sql(table.key_names)
    yield _trigger_sql("INSERT", table, trace.insert(table, "0, 1, 1", "NEW"))
    yield _trigger_sql("DELETE", table, trace.insert(table, "1, 0, 1", "OLD"))
    yield _trigger_sql(
        "UPDATE",
        table,
        trace.insert(table, "1, 0, 1", "OLD", f"WHERE {key_changed}")
        + trace.insert(table, f"NOT ({key_changed}), 1, 1", "NEW"),
    )
    for path in _paths_to_ancestors(table, sorted(parents), find_table, {table.name}):
        children = [table, *(parent for _, parent in path[:-1])]
        row_aliases = [*(f"t{position}" for position in range(len(path))), "NEW"]
        from_sql = ", ".join(
            f"main.{quote(child.name)} AS t{position}" for position, child in enumerate(children)
        )
        join_conditions = " AND ".join(
            f"{row_aliases[position]}.{quote(link_column)}"
            f" = {row_aliases[position + 1]}.{quote(parent.key_names[0])}"
            for position, (link_column, parent) in enumerate(path)
        )
        body = trace.insert(table, "1, 1, 1", "t0", f"FROM {from_sql} WHERE {join_conditions}")
        # INSERT needs a trigger too, because REPLACE can insert a row that already has children.
        for event in ("INSERT", "UPDATE"):
            yield _trigger_sql(event, path[-1][1], body)


def _paths_to_ancestors(
    table: TableDefinition,
    parents: list[Parent],
    find_table: Callable[[str], TableDefinition | None],
    visited_names: set[str],
) -> Iterator[list[tuple[str, TableDefinition]]]:
    """Yield the path from a table to each of its ancestors.

    Each step in a path consists of a link column and the parent table that the column refers to.
    """
    for child, link_column, parent_name in parents:
        parent = find_table(parent_name) if fold_case(child) == fold_case(table.name) else None
        has_link = fold_case(link_column) in map(fold_case, table.column_names)
        if (
            parent is not None
            and has_link
            and parent.name not in visited_names
            and len(visited_names) < JOINED_TABLES_MAX
        ):
            visited_names.add(parent.name)
            for remaining_path in [
                [],
                *_paths_to_ancestors(parent, parents, find_table, visited_names),
            ]:
                yield [(link_column, parent), *remaining_path]


def _trigger_sql(event: str, table: TableDefinition, body: str) -> str:
    # Application processes omit some no-op updates from their write-sets. For consistency, the
    # triggers ignore all no-op updates.
    when = f"WHEN {_values_differ_sql(table.column_names)}" if event == "UPDATE" else ""
    return f"AFTER {event} ON main.{quote(table.name)} {when} BEGIN {body} END"


def _values_differ_sql(columns: tuple[str, ...]) -> str:
    old, new = (
        ", ".join(f"{row}.{quote(name)} COLLATE BINARY" for name in columns)
        for row in ("OLD", "NEW")
    )
    return f"({old}) IS NOT ({new})"


def _name_literal(table: TableDefinition) -> str:
    return "'" + fold_case(table.name).replace("'", "''") + "'"
