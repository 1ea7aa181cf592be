"""Caches the tables, triggers and foreign keys of a database until its schema changes."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.formats.entries.commands import EXACT_FORMAT_VERSION
from raftdjango.formats.sql import schema
from raftdjango.formats.sql.quoting import quote

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Sequence

    from raftdjango.formats.sql.schema import ForeignKey, TableDefinition


@dataclass(frozen=True, slots=True, eq=False)
class ResolvedForeignKey:
    """A foreign key with its parent key resolved, and the queries that check a single value.

    The column names are normalized with `SchemaCache.fold()`.
    """

    child: str
    columns: tuple[str, ...]
    parent: str
    parent_columns: tuple[str, ...]
    on_delete: str
    on_update: str
    error: str | None
    """SQLite's error message for a missing parent table or key, or None if both exist."""
    parent_exists_sql: str
    child_exists_sql: str
    child_where: str
    """The SQL condition that selects a parent row's children. Its parameters are the parent key."""


class SchemaCache:
    """A lazily loaded cache of the schema that one connection sees."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self.connection = connection
        self.generation = 0
        """A counter that `clear()` increments to invalidate dependent caches."""
        self.format_version = 1
        """The cluster's format version."""
        self.is_exact = False
        """Whether the cluster has reached `EXACT_FORMAT_VERSION`."""
        self.is_loaded = False
        """Whether the foreign keys of all tables have been read."""
        self._schema_cookie = -1
        self._outgoing_by_table: dict[str, list[ResolvedForeignKey]] = {}
        self._incoming_by_table: dict[str, list[ResolvedForeignKey]] = {}
        self._definitions_by_name: dict[str, TableDefinition | None] = {}
        self._has_sequences: bool | None = None
        self._tables_with_triggers: frozenset[str] | None = None

    def set_format_version(self, format_version: int) -> None:
        """Switch to the rules of the given format version."""
        self.format_version = format_version
        if self.is_exact is not (format_version >= EXACT_FORMAT_VERSION):
            self.is_exact = not self.is_exact
            self.clear()

    def fold(self, name: str) -> str:
        """Return a name in case-folded form, for comparisons.

        SQLite folds only ASCII letters. Format versions below `EXACT_FORMAT_VERSION` also fold
        other letters, such as "Ä".
        """
        return schema.fold_case(name) if self.is_exact else name.lower()

    def refresh(self) -> None:
        """Clear the cache if any connection has changed the schema since the last call."""
        ((cookie,),) = schema.fetch_all(self.connection, "PRAGMA main.schema_version")
        if cookie != self._schema_cookie:
            self.clear()
            self._schema_cookie = cookie

    def clear(self) -> None:
        """Discard all cached schema information."""
        self._schema_cookie = -1
        self.generation += 1
        self.is_loaded = False
        self._definitions_by_name.clear()
        self._has_sequences = None
        self._tables_with_triggers = None

    def table(self, name: str) -> TableDefinition | None:
        """Return the definition of a table, or None if there is no such table."""
        folded_name = self.fold(name)
        if folded_name not in self._definitions_by_name:
            self._definitions_by_name[folded_name] = schema.read_table(self.connection, name)
        return self._definitions_by_name[folded_name]

    @property
    def has_sequences(self) -> bool:
        """Whether SQLite has created `sqlite_sequence`, its table of AUTOINCREMENT counters."""
        if self._has_sequences is None:
            self._has_sequences = schema.has_table(self.connection, "sqlite_sequence")
        return self._has_sequences

    def has_triggers(self, name: str) -> bool:
        """Return whether the table has triggers."""
        if self._tables_with_triggers is None:
            triggers = schema.objects(self.connection, "trigger")
            self._tables_with_triggers = frozenset(self.fold(trigger.table) for trigger in triggers)
        return self.fold(name) in self._tables_with_triggers

    def has_regexp(self, name: str) -> bool:
        """Return whether a constraint or index of the table may use a regular expression."""
        schema_objects = schema.objects_of(self.connection, name)
        return any(
            "regexp" in (schema_object.sql or "").lower() for schema_object in schema_objects
        )

    def outgoing(self, name: str) -> Sequence[ResolvedForeignKey]:
        """Return the foreign keys in which the table is the child."""
        self._load_foreign_keys()
        return self._outgoing_by_table.get(self.fold(name), ())

    def incoming(self, name: str) -> Sequence[ResolvedForeignKey]:
        """Return the foreign keys in which the table is the parent."""
        self._load_foreign_keys()
        return self._incoming_by_table.get(self.fold(name), ())

    def has_update_actions(self) -> bool:
        """Return whether any foreign key changes its children when the parent's key changes."""
        self._load_foreign_keys()
        return any(
            key.on_update in schema.ROW_CHANGING_ACTIONS
            for keys in self._outgoing_by_table.values()
            for key in keys
        )

    def _load_foreign_keys(self) -> None:
        if self.is_loaded:
            return
        self._outgoing_by_table = defaultdict(list)
        self._incoming_by_table = defaultdict(list)
        for foreign_key in map(self._resolve, schema.foreign_keys(self.connection)):
            self._outgoing_by_table[self.fold(foreign_key.child)].append(foreign_key)
            self._incoming_by_table[self.fold(foreign_key.parent)].append(foreign_key)
        self.is_loaded = True

    def _resolve(self, foreign_key: ForeignKey) -> ResolvedForeignKey:
        columns = tuple(map(self.fold, foreign_key.columns))
        parent = self.table(foreign_key.parent)
        implied_columns = parent.key_names if parent else foreign_key.columns
        parent_columns = tuple(map(self.fold, foreign_key.parent_columns or implied_columns))
        collations = self._collations(parent, parent_columns) if parent else None
        # Both messages are stored in apply results. Rewording them would make nodes diverge.
        error = None
        if parent is None:
            error = f"no such table: main.{foreign_key.parent}"
            collations = ("BINARY",) * len(columns)
        elif collations is None or len(parent_columns) != len(columns):
            error = (
                f'foreign key mismatch - "{foreign_key.child}" referencing "{foreign_key.parent}"'
            )
            collations = ("BINARY",) * len(columns)
        parent_name = parent.name if parent else foreign_key.parent
        parent_where = " AND ".join(f"{quote(column)} = ?" for column in parent_columns)
        child_where = _child_condition(columns, collations)
        return ResolvedForeignKey(
            child=foreign_key.child,
            columns=columns,
            parent=parent_name,
            parent_columns=parent_columns,
            on_delete=foreign_key.on_delete,
            on_update=foreign_key.on_update,
            error=error,
            parent_exists_sql=(
                f"SELECT 1 FROM main.{quote(parent_name)} WHERE {parent_where} LIMIT 1"
            ),
            child_exists_sql=(
                f"SELECT 1 FROM main.{quote(foreign_key.child)} WHERE {child_where} LIMIT 1"
            ),
            child_where=child_where,
        )

    def _collations(
        self, parent: TableDefinition, columns: tuple[str, ...]
    ) -> tuple[str, ...] | None:
        """Return the collations of a parent key, or None if these columns are not a unique key."""
        for index in schema.unique_indexes(self.connection, parent.name):
            collations = dict(zip(map(self.fold, index.columns), index.collations, strict=True))
            if not index.is_partial and collations.keys() == set(columns):
                return tuple(collations[column] for column in columns)
        if set(columns) == set(map(self.fold, parent.key_names)):
            return ("BINARY",) * len(columns)
        return None


def _child_condition(columns: tuple[str, ...], collations: tuple[str, ...]) -> str:
    """Return the SQL condition that matches the child rows of a parent key.

    The parent key's collations apply, even if the child columns declare different collations.
    """
    return " AND ".join(
        f"{quote(column)} = ? COLLATE {quote(collation)}"
        for column, collation in zip(columns, collations, strict=True)
    )
