"""Describes a table as the worker needs it to capture its rows or to send writes unexecuted."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture.project_triggers import CONDITION
from raftdjango.entries import Table
from raftdjango.exceptions import NotReplicable
from raftdjango.sql import schema
from raftdjango.sql.create_trigger import CreateTrigger
from raftdjango.sql.quoting import quote

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator, Mapping, Sequence


@dataclass(frozen=True, slots=True, eq=False)
class TableSpec:
    """The facts about one table. Columns are given by their positions in `table.columns`."""

    table: Table
    positions: Mapping[str, int]
    """The position of each column, by its quoted name."""
    autoincrement: bool
    rowid_key: str | None
    """The name of the INTEGER PRIMARY KEY column, whose values SQLite may choose."""
    types: Mapping[str, str]
    """The declared type of each column in upper case, generated columns included."""
    defaults: Mapping[str, str]
    """The SQL text of each column's default value."""
    has_actions: bool
    """Whether foreign keys or triggers may change a row while a statement is changing it."""
    unique_columns: frozenset[int]
    """The columns whose values can make a row violate a unique constraint."""
    resolves_conflicts: bool
    """Whether a constraint may have its own ON CONFLICT clause, which the applier overrides."""
    numeric: frozenset[int]
    """The columns in which SQLite converts a text that looks like a number."""
    real: frozenset[int]
    """The numeric columns in which SQLite converts integers to floats."""
    database_has_triggers: bool
    update_of: frozenset[int] | None
    """The columns in `UPDATE OF` lists, or None if no UPDATE trigger fires on every node."""
    orphan_conditions: Sequence[tuple[tuple[int, ...], str]]
    """The columns of each foreign key, and an SQL condition for the rows that seem to violate it."""

    @property
    def name(self) -> str:
        """The table's name as it was declared."""
        return self.table.name


def read_spec(connection: sqlite3.Connection, name: str) -> TableSpec:
    """Return the spec of a table, or raise `NotReplicable` if its rows cannot be replicated."""
    found = schema.find_table_or_view(connection, name)
    if found is None:
        raise NotReplicable(f'Not replicable: there is no table "{name}" in the database.')
    name = found.name
    if found.type == "view":
        raise NotReplicable(f'Not replicable: "{name}" is a view; write the tables behind it.')
    if found.is_virtual_table:
        raise NotReplicable(
            f'Not replicable: "{name}" is a virtual table, whose rows do not travel.'
        )
    table = schema.describe(connection, found)
    if not table.key:
        raise NotReplicable(
            f'Not replicable: the table "{name}" has no primary key, so that its rows have no '
            "name that is the same on every node. Declare one."
        )
    columns, triggers = table.column_names, schema.objects(connection, "trigger")
    affinities = list(enumerate(column.affinity for column in table.columns))
    return TableSpec(
        table=Table(name, columns, table.key),
        positions={quote(column): at for at, column in enumerate(columns)},
        autoincrement=table.has_autoincrement,
        rowid_key=table.integer_key,
        types={column.name: column.type for column in table.all_columns},
        defaults={each.name: each.default for each in table.columns if each.default is not None},
        has_actions=found.declares("ON UPDATE")
        or found.declares("ON DELETE")
        or any(CONDITION in trigger.sql for trigger in triggers),
        unique_columns=frozenset([*table.key, *_unique_columns(connection, name, columns)]),
        resolves_conflicts=table.has_conflict_clause,
        numeric=frozenset(at for at, affinity in affinities if affinity not in {"TEXT", "BLOB"}),
        real=frozenset(at for at, affinity in affinities if affinity == "REAL"),
        database_has_triggers=bool(triggers),
        update_of=_update_of(triggers, name, columns),
        orphan_conditions=[] if found.declares("WITHOUT ROWID") else [*_orphans(connection, table)],
    )


def _orphans(
    connection: sqlite3.Connection, table: schema.TableDefinition
) -> Iterator[tuple[tuple[int, ...], str]]:
    """Yield the `orphan_conditions` of the foreign keys between stored columns that exist."""
    for key in schema.foreign_keys(connection, child=table.name):
        parent = schema.read_table(connection, key.parent)
        if parent is None or not {*key.parent_columns} <= {*parent.column_names}:
            continue
        theirs = key.parent_columns or parent.key_names
        if len(theirs) == len(key.columns) and {*key.columns} <= {*table.column_names}:
            ours = [f"{quote(table.name)}.{quote(column)}" for column in key.columns]
            same = [f"raftdjango_p.{quote(a)} = +{b}" for a, b in zip(theirs, ours, strict=True)]
            parents = f"main.{quote(parent.name)} AS raftdjango_p WHERE {' AND '.join(same)}"
            sql = f"{' NOT NULL AND '.join(ours)} NOT NULL AND NOT EXISTS (SELECT 1 FROM {parents})"
            yield tuple(map(table.column_names.index, key.columns)), sql


def _unique_columns(
    connection: sqlite3.Connection, table: str, columns: Sequence[str]
) -> Iterator[int]:
    """Yield the columns of unique indexes. A partial or expression index may use any column."""
    for index in schema.unique_indexes(connection, table):
        is_plain = not index.is_partial and set(index.columns) <= set(columns)
        yield from map(columns.index, index.columns if is_plain else columns)


def _update_of(
    triggers: list[schema.SchemaObject], table: str, columns: Sequence[str]
) -> frozenset[int] | None:
    lists = [
        names
        for each in triggers
        if schema.fold_case(each.table) == schema.fold_case(table) and CONDITION not in each.sql
        if (names := CreateTrigger(each.sql).update_of) is not None
    ]
    named = (at for names in lists for at, column in enumerate(columns) if column.lower() in names)
    return frozenset(named) if lists else None
