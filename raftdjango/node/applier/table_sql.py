"""Builds the SQL for row operations on a table and caches it until the schema changes."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeVar

from raftdjango.formats.entries import Row, Table, Value
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.system_tables.schema import PREFIX
from raftdjango.node.applier.errors import operational_error

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.formats.entries import BlindInsert
    from raftdjango.node.applier.schema_cache import ResolvedForeignKey, SchemaCache

K = TypeVar("K")
V = TypeVar("V")

TABLES_MAX = 4096
"""Maximum number of tables whose SQL is cached."""
STATEMENTS_MAX = 512
"""Maximum number of cached statements per table, counted separately for INSERT and UPDATE."""


class Reference:
    """One end of a foreign key: the positions of its columns in the rows of one table."""

    __slots__ = ("foreign_key", "positions")

    def __init__(self, foreign_key: ResolvedForeignKey, positions: tuple[int, ...]) -> None:
        self.foreign_key = foreign_key
        self.positions = positions

    def values(self, row: Row) -> Row | None:
        """Return the row's values for this foreign key, or None if any of them is NULL."""
        if len(self.positions) == 1:  # This is three times as fast, and runs for every new row.
            value = row[self.positions[0]]
            return None if value is None else (value,)
        values = tuple([row[position] for position in self.positions])
        return None if None in values else values


class BlindInsertSql(NamedTuple):
    """The SQL for blind inserts that differ only in their values."""

    sql: str
    columns: tuple[int, ...]
    """The column position of each parameter. A key chosen by the applier comes last."""
    returns_only_key: bool
    """Whether the application process requested only the key chosen by the applier."""
    returned: str
    """The SQL for the columns to read back from each new row, or an empty string."""
    returned_count: int
    """Number of leading columns in `returned` that are sent to the application process."""
    returns_row: bool
    """Whether `returned` ends with all columns of the row.

    The whole row is needed to check foreign key columns that were set to their default values.
    """


class TableSql:
    """The SQL statements and foreign keys of one table, for the columns listed in a write-set."""

    def __init__(self, table: Table, schema: SchemaCache) -> None:
        if table.name.lower().startswith(PREFIX):
            # This text is stored in apply results. Rewording it would make nodes diverge.
            raise operational_error(f"table {table.name} may not be modified", table.name)
        self.table = table
        self.name = f"main.{quote(table.name)}"
        self.definition = schema.table(table.name)
        """The table's definition in the database, or None if the table does not exist."""
        self.has_autoincrement = self.definition is not None and self.definition.has_autoincrement
        definition = self.definition
        self.has_generated_columns = bool(
            definition and definition.all_columns != definition.columns
        )
        self.has_regexp = schema.has_regexp(table.name)
        self.fold = schema.fold
        self.generated: tuple[str, ...] = ()
        """The generated columns used by foreign keys. The `select` query returns them last."""
        self.outgoing, self.incoming = self._references(schema)
        self.has_foreign_keys = bool(self.outgoing or self.incoming)
        self.has_triggers = schema.has_triggers(table.name)
        # OR ABORT prevents a table's own conflict clause from rolling back more than the current
        # statement. It is omitted where possible, because it also overrides the conflict clauses
        # inside triggers, such as an INSERT OR REPLACE into a full-text table.
        omits_or_abort = (
            schema.is_exact and self.definition and not self.definition.has_conflict_clause
        )
        self._or_abort = "" if omits_or_abort else " OR ABORT"
        self._key_condition = " AND ".join(
            f"{quote(table.columns[position])} IS ?" for position in table.key
        )
        self._update_cache: dict[tuple[int, ...], str] = {}
        self._insert_cache: dict[tuple[object, ...], BlindInsertSql] = {}
        self._result_columns = _raw_columns((*table.columns, *self.generated))
        self._all_columns = tuple(range(len(table.columns)))
        self.width = len(self._result_columns)
        """Number of columns that the `select` query returns."""
        self.select = f"SELECT {', '.join(self._result_columns)} FROM {self.name}"
        self.select_by_key = f"{self.select} WHERE {self._key_condition}"
        self.delete_by_key = f"DELETE FROM {self.name} WHERE {self._key_condition}"
        self.insert_row = self._insert_sql(self._all_columns)

    def _references(self, schema: SchemaCache) -> tuple[list[Reference], list[Reference]]:
        """Return the table's outgoing and incoming foreign keys, and populate `generated`."""
        positions = {
            self.fold(column): position for position, column in enumerate(self.table.columns)
        }

        def reference(foreign_key: ResolvedForeignKey, columns: tuple[str, ...]) -> Reference:
            # The columns of an invalid foreign key might not exist. Any operation that uses the
            # foreign key is rejected.
            if foreign_key.error:
                return Reference(foreign_key, ())
            for column in columns:
                if column not in positions:
                    positions[column] = len(positions)
                    self.generated = (*self.generated, column)
            return Reference(foreign_key, tuple(positions[column] for column in columns))

        outgoing = [reference(key, key.columns) for key in schema.outgoing(self.table.name)]
        incoming = [reference(key, key.parent_columns) for key in schema.incoming(self.table.name)]
        return outgoing, incoming

    def pad_row(self, columns: tuple[int, ...], values: Row) -> Row:
        """Return a full-width row with `values` in the given columns and NULL in all others."""
        if columns == self._all_columns and not self.generated:
            return values
        row: list[Value] = [None] * self.width
        for position, value in zip(columns, values, strict=True):
            row[position] = value
        return tuple(row)

    def result_columns(self, columns: Sequence[int]) -> str:
        """Return an SQL select list for the stored values of the given columns."""
        return ", ".join(self._result_columns[position] for position in columns)

    def select_one(self, result_columns: str) -> str:
        """Return a query that selects the given columns of one row by primary key."""
        return f"SELECT {result_columns} FROM {self.name} WHERE {self._key_condition}"

    def update(self, columns: tuple[int, ...]) -> str:
        """Return the SQL to update `columns`. Its parameters are the new values, then the key."""
        sql = self._update_cache.get(columns)
        if sql is None:
            assignments = ", ".join(
                f"{quote(self.table.columns[position])} = ?" for position in columns
            )
            sql = (
                f"UPDATE{self._or_abort} {self.name} SET {assignments} WHERE {self._key_condition}"
            )
            _add_to_cache(self._update_cache, columns, sql, STATEMENTS_MAX)
        return sql

    def blind_insert(self, operation: BlindInsert) -> BlindInsertSql:
        """Return the SQL for a blind insert, from the cache if possible."""
        cache_key = (
            operation.columns,
            operation.returning,
            operation.returning_names,
            operation.without_key,
        )
        insert = self._insert_cache.get(cache_key)
        if insert is None:
            insert = self._build_blind_insert(operation)
            _add_to_cache(self._insert_cache, cache_key, insert, STATEMENTS_MAX)
        return insert

    def _build_blind_insert(self, operation: BlindInsert) -> BlindInsertSql:
        table = self.table
        columns = operation.columns
        if operation.without_key:
            columns += table.key
        returns_only_key = (
            operation.without_key
            and operation.returning == table.key
            and not operation.returning_names
        )
        requested_columns: list[str] = []
        if not returns_only_key:
            requested_columns = [table.columns[position] for position in operation.returning]
            requested_columns.extend(operation.returning_names)
        returns_row = any(
            position not in columns
            for reference in self.outgoing
            for position in reference.positions
        )
        returned = (
            [*requested_columns, *table.columns, *self.generated]
            if returns_row
            else requested_columns
        )
        return BlindInsertSql(
            sql=self._insert_sql(columns),
            columns=columns,
            returns_only_key=returns_only_key,
            returned=", ".join(_raw_columns(returned)),
            returned_count=len(requested_columns),
            returns_row=returns_row,
        )

    def insert_from(self, select: str) -> str:
        """Return an INSERT statement that inserts the complete rows returned by a query."""
        names = ", ".join(map(quote, self.table.columns))
        return f"INSERT{self._or_abort} INTO {self.name} ({names}) {select}"

    def _insert_sql(self, columns: tuple[int, ...]) -> str:
        names = ", ".join(quote(self.table.columns[position]) for position in columns)
        placeholders = ", ".join("?" * len(columns))
        values = f"({names}) VALUES ({placeholders})" if columns else "DEFAULT VALUES"
        return f"INSERT{self._or_abort} INTO {self.name} {values}"


class TableSqlCache:
    """Caches the `TableSql` of each table until the schema changes."""

    def __init__(self, schema: SchemaCache) -> None:
        self._schema = schema
        self._generation = -1
        self._tables: dict[str, TableSql] = {}

    def get(self, table: Table) -> TableSql:
        """Return the SQL for an operation's table. Raise `Rejected` if it is a system table."""
        if self._generation != self._schema.generation:
            self._tables.clear()
            self._generation = self._schema.generation
        sql = self._tables.get(table.name)
        if sql is None or (sql.table is not table and sql.table != table):
            sql = TableSql(table, self._schema)
            _add_to_cache(self._tables, table.name, sql, TABLES_MAX)
        return sql

    def by_name(self, name: str) -> TableSql | None:
        """Return the `TableSql` for the named table, or None if the table does not exist."""
        definition = self._schema.table(name)
        if definition is None:
            return None
        return self.get(Table(definition.name, definition.column_names, definition.key))


def _raw_columns(names: Sequence[str]) -> list[str]:
    """Return result columns that produce the stored values, bypassing any registered converters.

    The unary plus hides a column's declared type from the driver, and the alias hides its name.
    """
    return [f"+{quote(name)} AS c{number}" for number, name in enumerate(names)]


def _add_to_cache(cache: dict[K, V], key: K, value: V, size_max: int) -> None:
    if len(cache) >= size_max:
        cache.clear()
    cache[key] = value
