"""Builds the SQL for row operations on a table, and caches it until the schema changes."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeVar

from raftdjango.applier.errors import operational_error
from raftdjango.entries import Row, Table, Value
from raftdjango.sql.quoting import quote
from raftdjango.system_tables.schema import PREFIX

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.applier.schema_cache import ResolvedForeignKey, SchemaCache
    from raftdjango.entries import BlindInsert

K = TypeVar("K")
V = TypeVar("V")

TABLES_MAX = 4096
"""The most tables whose SQL is cached."""
STATEMENTS_MAX = 512
"""The most INSERT statements, and the most UPDATE statements, that are cached for one table."""


class Reference:
    """One end of a foreign key: the positions of its columns in the rows of one table."""

    __slots__ = ("foreign_key", "positions")

    def __init__(self, foreign_key: ResolvedForeignKey, positions: tuple[int, ...]) -> None:
        self.foreign_key = foreign_key
        self.positions = positions

    def values(self, row: Row) -> Row | None:
        """Return the row's values in these columns, or None if a NULL makes it refer to nothing."""
        values = tuple([row[position] for position in self.positions])
        return None if None in values else values


class BlindInsertSql(NamedTuple):
    """The SQL for blind inserts that differ only in their values."""

    sql: str
    columns: tuple[int, ...]
    """The column of each parameter. A key that the applier chooses comes last."""
    returns_only_key: bool
    """Whether the worker wants back only the key that the applier chooses."""
    returned: str
    """The result columns that are read from each new row, if any."""
    returned_count: int
    """How many leading values of those go back to the worker."""
    returns_row: bool
    """Whether the whole row follows them, to check foreign keys that have defaults."""


class TableSql:
    """The SQL and the foreign keys of one table, for the columns that a write-set names."""

    def __init__(self, table: Table, schema: SchemaCache) -> None:
        if table.name.lower().startswith(PREFIX):
            raise operational_error(f"table {table.name} may not be modified", table.name)
        self.table = table
        self.name = f"main.{quote(table.name)}"
        self.definition = schema.table(table.name)
        """The table as the database declares it, or None if it does not exist."""
        self.has_autoincrement = self.definition is not None and self.definition.has_autoincrement
        declared = self.definition
        self.has_generated_columns = bool(declared and declared.all_columns != declared.columns)
        self.has_regexp = schema.has_regexp(table.name)
        self.fold = schema.fold
        self.generated: tuple[str, ...] = ()
        """The generated columns that foreign keys use. `select` reads them after the others."""
        self.outgoing, self.incoming = self._references(schema)
        self.has_foreign_keys = bool(self.outgoing or self.incoming)
        self.has_triggers = schema.has_triggers(table.name)
        # OR ABORT keeps a table's own conflict clause from undoing more than one statement. It is
        # left out where possible, because it also overrides the clauses inside triggers, such as an
        # INSERT OR REPLACE into a full-text table.
        is_plain = schema.is_exact and self.definition and not self.definition.has_conflict_clause
        self._or_abort = "" if is_plain else " OR ABORT"
        self._where = " AND ".join(f"{quote(table.columns[at])} IS ?" for at in table.key)
        self._updates: dict[tuple[int, ...], str] = {}
        self._inserts: dict[tuple[object, ...], BlindInsertSql] = {}
        self._selected = _raw_columns((*table.columns, *self.generated))
        self._all_columns = tuple(range(len(table.columns)))
        self.width = len(self._selected)
        """The number of values in a row of `select`."""
        self.select = f"SELECT {', '.join(self._selected)} FROM {self.name}"
        self.select_by_key = f"{self.select} WHERE {self._where}"
        self.delete_by_key = f"DELETE FROM {self.name} WHERE {self._where}"
        self.insert_row = self._insert(self._all_columns)

    def _references(self, schema: SchemaCache) -> tuple[list[Reference], list[Reference]]:
        """Return the foreign keys from and to the table, and fill `generated`."""
        positions = {self.fold(column): at for at, column in enumerate(self.table.columns)}

        def reference(foreign_key: ResolvedForeignKey, columns: tuple[str, ...]) -> Reference:
            if foreign_key.error:  # Its columns may not exist. Any use of it is rejected.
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
        """Return a row of full width that has the values in these columns and NULL elsewhere."""
        if columns == self._all_columns and not self.generated:
            return values
        row: list[Value] = [None] * self.width
        for position, value in zip(columns, values, strict=True):
            row[position] = value
        return tuple(row)

    def result_columns(self, columns: Sequence[int]) -> str:
        """Return the SQL that yields the stored values of these columns."""
        return ", ".join(self._selected[position] for position in columns)

    def select_one(self, result_columns: str) -> str:
        """Return the query for a part of one row. Its parameters are the key."""
        return f"SELECT {result_columns} FROM {self.name} WHERE {self._where}"

    def update(self, columns: tuple[int, ...]) -> str:
        """Return the UPDATE of these columns. Its parameters are the new values, then the key."""
        sql = self._updates.get(columns)
        if sql is None:
            changes = ", ".join(f"{quote(self.table.columns[at])} = ?" for at in columns)
            sql = f"UPDATE{self._or_abort} {self.name} SET {changes} WHERE {self._where}"
            _cache(self._updates, columns, sql, STATEMENTS_MAX)
        return sql

    def blind_insert(self, operation: BlindInsert) -> BlindInsertSql:
        """Return the SQL for this blind insert."""
        shape = (
            operation.columns,
            operation.returning,
            operation.returning_names,
            operation.without_key,
        )
        insert = self._inserts.get(shape)
        if insert is None:
            table, (columns, returning, names, without_key) = self.table, shape
            columns += table.key if without_key else ()
            only_key = without_key and returning == table.key and not names
            wanted = () if only_key else (*[table.columns[at] for at in returning], *names)
            returns_row = any(
                at not in columns for reference in self.outgoing for at in reference.positions
            )
            returned = (*wanted, *table.columns, *self.generated) if returns_row else wanted
            sql, results = self._insert(columns), ", ".join(_raw_columns(returned))
            insert = BlindInsertSql(sql, columns, only_key, results, len(wanted), returns_row)
            _cache(self._inserts, shape, insert, STATEMENTS_MAX)
        return insert

    def insert_from(self, select: str) -> str:
        """Return the INSERT of the whole rows that a query yields."""
        names = ", ".join(map(quote, self.table.columns))
        return f"INSERT{self._or_abort} INTO {self.name} ({names}) {select}"

    def _insert(self, columns: tuple[int, ...]) -> str:
        names = ", ".join(quote(self.table.columns[position]) for position in columns)
        marks = ", ".join("?" * len(columns))
        values = f"({names}) VALUES ({marks})" if columns else "DEFAULT VALUES"
        return f"INSERT{self._or_abort} INTO {self.name} {values}"


class TableSqlCache:
    """Hands out the `TableSql` of each table under the current schema."""

    def __init__(self, schema: SchemaCache) -> None:
        self._schema = schema
        self._generation = -1
        self._tables: dict[str, TableSql] = {}

    def get(self, table: Table) -> TableSql:
        """Return the SQL for the table that an operation names. A system table is rejected."""
        if self._generation != self._schema.generation:
            self._tables.clear()
            self._generation = self._schema.generation
        sql = self._tables.get(table.name)
        if sql is None or (sql.table is not table and sql.table != table):
            sql = TableSql(table, self._schema)
            _cache(self._tables, table.name, sql, TABLES_MAX)
        return sql

    def by_name(self, name: str) -> TableSql | None:
        """Return the SQL for a table as the database declares it, or None if it does not exist."""
        found = self._schema.table(name)
        return None if found is None else self.get(Table(found.name, found.column_names, found.key))


def _raw_columns(names: Sequence[str]) -> list[str]:
    """Return result columns that yield the stored values, whatever converters are registered.

    The unary plus hides a column's declared type from the driver, and the alias hides its name.
    """
    return [f"+{quote(name)} AS c{number}" for number, name in enumerate(names)]


def _cache(cache: dict[K, V], key: K, value: V, size_max: int) -> None:
    if len(cache) >= size_max:
        cache.clear()
    cache[key] = value
