"""Read the table metadata that is needed to capture rows and to plan blind writes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture.project_triggers import CONDITION
from raftdjango.exceptions import NotReplicable
from raftdjango.formats.entries import Table
from raftdjango.formats.sql import schema
from raftdjango.formats.sql.create_trigger import CreateTrigger
from raftdjango.formats.sql.quoting import quote

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator, Mapping, Sequence

_COLLATIONS_BY_COUNT = {4: "BINARY", 3: "NOCASE", 2: "RTRIM"}
"""SQLite's collations, by the number of distinct values that they see in `_keeps_unique()`."""


@dataclass(frozen=True, slots=True, eq=False)
class TableSpec:
    """Metadata about one table. Columns are identified by their positions in `table.columns`."""

    table: Table
    positions: Mapping[str, int]
    """The position of each column, keyed by its quoted name."""
    autoincrement: bool
    rowid_key: str | None
    """The name of the INTEGER PRIMARY KEY column (the alias for the rowid), if there is one."""
    types: Mapping[str, str]
    """The declared type of each column in uppercase, including generated columns."""
    defaults: Mapping[str, str]
    """The SQL text of each column's default value."""
    has_actions: bool
    """Whether foreign key actions or triggers can change a row while it is being updated."""
    unique_columns: frozenset[int]
    """The columns whose values can cause a unique constraint violation."""
    resolves_conflicts: bool
    """Whether the table may declare an ON CONFLICT clause. The applier overrides such clauses."""
    numeric: frozenset[int]
    """The columns with numeric affinity, in which SQLite converts numeric text to a number."""
    real: frozenset[int]
    """The columns with REAL affinity, in which SQLite converts integers to floats."""
    database_has_triggers: bool
    update_of: frozenset[int] | None
    """The columns in the `UPDATE OF` lists of the triggers that fire on every node.

    This is None if the table has no UPDATE trigger that fires on every node.
    """
    orphan_conditions: Sequence[tuple[tuple[int, ...], str]]
    """For each foreign key, its columns and an SQL condition that matches suspected orphan rows."""

    @property
    def name(self) -> str:
        """The table's name as declared in the schema."""
        return self.table.name


def read_spec(connection: sqlite3.Connection, name: str) -> TableSpec:
    """Return the spec of a table, or raise `NotReplicable` if its rows cannot be replicated."""
    declaration = _find_ordinary_table(connection, name)
    name = declaration.name
    table = schema.describe_table(connection, declaration)
    if not table.key:
        raise NotReplicable(
            f'The table "{name}" has no primary key, so its rows cannot be replicated. Add a '
            "primary key so that every node can identify each row."
        )
    if has_ambiguous_key(connection, declaration):
        raise NotReplicable(
            f'The rows of the table "{name}" cannot be replicated, because its primary key has a '
            "different collation from the key's column. Remove COLLATE from the PRIMARY KEY "
            "clause. If the table already exists, create a unique index on the key's columns."
        )
    columns = table.column_names
    triggers = schema.objects(connection, "trigger")
    return TableSpec(
        table=Table(name, columns, table.key),
        positions={quote(column): position for position, column in enumerate(columns)},
        autoincrement=table.has_autoincrement,
        rowid_key=table.integer_key,
        types={column.name: column.type for column in table.all_columns},
        defaults={
            column.name: column.default for column in table.columns if column.default is not None
        },
        has_actions=_has_actions(declaration, triggers),
        unique_columns=frozenset([*table.key, *_unique_columns(connection, name, columns)]),
        resolves_conflicts=table.has_conflict_clause,
        numeric=_numeric_columns(table),
        real=_real_columns(table),
        database_has_triggers=bool(triggers),
        update_of=_update_of_columns(triggers, name, columns),
        orphan_conditions=(
            [] if declaration.declares("WITHOUT ROWID") else _orphan_conditions(connection, table)
        ),
    )


def has_ambiguous_key(connection: sqlite3.Connection, declaration: schema.SchemaObject) -> bool:
    """Return whether the applier's search for a primary key could match several rows.

    The applier compares keys with the collations of their columns. With `name COLLATE NOCASE` and
    `PRIMARY KEY (name COLLATE BINARY)`, it would therefore confuse the rows "a" and "A".
    """
    if not declaration.declares("COLLATE"):
        return False
    table = schema.describe_table(connection, declaration)
    if not table.key or table.has_rowid_key:
        return False
    return not any(
        all(
            column in table.key_names and _keeps_unique(connection, table.name, column, collation)
            for column, collation in zip(index.columns, index.collations, strict=True)
        )
        for index in schema.unique_indexes(connection, table.name)
        if not index.is_partial
    )


def _keeps_unique(connection: sqlite3.Connection, table: str, column: str, collation: str) -> bool:
    """Return whether values that differ under `collation` also differ under a column's own."""
    if collation.upper() not in _COLLATIONS_BY_COUNT.values():
        return True  # Custom collations are rejected with their own message.
    # No pragma reports a column's collation, but UNION uses it to remove duplicates.
    ((count,),) = schema.fetch_all(
        connection,
        f"SELECT count(*) FROM (SELECT {quote(column)} FROM main.{quote(table)} WHERE 0"
        " UNION SELECT 'a' UNION SELECT 'A' UNION SELECT 'a ' UNION SELECT 'a  ')",
    )
    return _COLLATIONS_BY_COUNT.get(count) in {"BINARY", collation.upper()}


def _find_ordinary_table(connection: sqlite3.Connection, name: str) -> schema.SchemaObject:
    declaration = schema.find_table_or_view(connection, name)
    if declaration is None:
        raise NotReplicable(f'The table "{name}" does not exist in the replicated database.')
    if declaration.type == "view":
        raise NotReplicable(
            f'Writes to the view "{declaration.name}" cannot be replicated. Write to its '
            "underlying tables instead."
        )
    if declaration.is_virtual_table:
        raise NotReplicable(
            f'The rows of the virtual table "{declaration.name}" cannot be replicated.'
        )
    return declaration


def _has_actions(declaration: schema.SchemaObject, triggers: list[schema.SchemaObject]) -> bool:
    if declaration.declares("ON UPDATE") or declaration.declares("ON DELETE"):
        return True
    return any(CONDITION in trigger.sql for trigger in triggers)


def _numeric_columns(table: schema.TableDefinition) -> frozenset[int]:
    return frozenset(
        position
        for position, column in enumerate(table.columns)
        if column.affinity not in {"TEXT", "BLOB"}
    )


def _real_columns(table: schema.TableDefinition) -> frozenset[int]:
    return frozenset(
        position for position, column in enumerate(table.columns) if column.affinity == "REAL"
    )


def _orphan_conditions(
    connection: sqlite3.Connection, table: schema.TableDefinition
) -> list[tuple[tuple[int, ...], str]]:
    """Return `TableSpec.orphan_conditions`, for foreign keys between existing stored columns."""
    conditions = []
    for key in schema.foreign_keys(connection, child=table.name):
        parent = schema.read_table(connection, key.parent)
        if parent is None or not set(key.parent_columns) <= set(parent.column_names):
            continue
        parent_columns = key.parent_columns or parent.key_names
        if len(parent_columns) == len(key.columns) and set(key.columns) <= set(table.column_names):
            sql = _orphan_sql(table.name, key.columns, parent.name, parent_columns)
            conditions.append((tuple(map(table.column_names.index, key.columns)), sql))
    return conditions


def _orphan_sql(
    child: str, child_columns: Sequence[str], parent: str, parent_columns: Sequence[str]
) -> str:
    """Return an SQL condition that is true if a row's foreign key has no matching parent row."""
    references = [f"{quote(child)}.{quote(column)}" for column in child_columns]
    matches = [
        f"raftdjango_p.{quote(parent_column)} = +{reference}"
        for parent_column, reference in zip(parent_columns, references, strict=True)
    ]
    parents = f"main.{quote(parent)} AS raftdjango_p WHERE {' AND '.join(matches)}"
    return f"{' NOT NULL AND '.join(references)} NOT NULL AND NOT EXISTS (SELECT 1 FROM {parents})"


def _unique_columns(
    connection: sqlite3.Connection, table: str, columns: Sequence[str]
) -> Iterator[int]:
    """Yield the positions of the columns that unique indexes depend on.

    A partial index or an expression index is assumed to depend on all columns.
    """
    for index in schema.unique_indexes(connection, table):
        is_plain = not index.is_partial and set(index.columns) <= set(columns)
        yield from map(columns.index, index.columns if is_plain else columns)


def _update_of_columns(
    triggers: list[schema.SchemaObject], table: str, columns: Sequence[str]
) -> frozenset[int] | None:
    column_lists = []
    for trigger in triggers:
        is_on_table = schema.fold_case(trigger.table) == schema.fold_case(table)
        if is_on_table and CONDITION not in trigger.sql:
            names = CreateTrigger(trigger.sql).update_of
            if names is not None:
                column_lists.append(names)
    if not column_lists:
        return None
    return frozenset(
        position
        for names in column_lists
        for position, column in enumerate(columns)
        if column.lower() in names
    )
