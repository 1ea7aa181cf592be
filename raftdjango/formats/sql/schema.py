"""Reads a database's schema: its objects, columns, keys, unique indexes and foreign keys.

Every call queries SQLite, so callers should cache results that they need frequently. The results do
not depend on the connection's row factory.

Apply results depend on the values that these functions return. Changing a return value, including
the order of `foreign_keys()`, therefore requires a new format version.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from itertools import groupby
from string import ascii_lowercase, ascii_uppercase
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.tokenizer import has_keyword, tokenize

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Sequence

ROW_CHANGING_ACTIONS = frozenset({"CASCADE", "SET NULL", "SET DEFAULT"})
"""The ON DELETE and ON UPDATE actions that modify the child rows of a foreign key."""

_OBJECT_COLUMNS = "type, name, tbl_name, ifnull(sql, ''), ifnull(rootpage, 0)"
_ASCII_TO_LOWER = str.maketrans(ascii_uppercase, ascii_lowercase)


class SchemaObject(NamedTuple):
    """A row of `sqlite_master`, which describes a table, index, view or trigger."""

    type: str
    """One of "table", "index", "view" or "trigger"."""
    name: str
    table: str
    """The table that an index or trigger belongs to. For a table or view, the same as `name`."""
    sql: str
    """The CREATE statement. Empty for an index that SQLite created to enforce a constraint."""
    root_page: int
    """The page number of the object's B-tree root, or 0 if the object has no B-tree."""

    @property
    def is_virtual_table(self) -> bool:
        """Whether the object is a virtual table."""
        return self.type == "table" and not self.root_page

    @property
    def is_internal(self) -> bool:
        """Whether the object is internal to SQLite, such as `sqlite_sequence`."""
        return fold_case(self.name).startswith("sqlite_")

    def declares(self, phrase: str) -> bool:
        """Return whether the CREATE statement contains a keyword sequence such as "ON DELETE"."""
        return _has_phrase(self.sql, phrase)


class Column(NamedTuple):
    """A column of a table."""

    name: str
    type: str
    """The declared type, in uppercase."""
    default: str | None
    """The SQL text of the default value."""
    key_rank: int
    """The column's 1-based position in the primary key, or 0 if it is not part of the key."""
    is_generated: bool
    """Whether the column is generated, or is a hidden column of a virtual table."""

    @property
    def affinity(self) -> str:
        """The column's type affinity, as defined in https://sqlite.org/datatype3.html.

        The type ANY maps to BLOB, because a STRICT table stores such values without conversion.
        """
        return _affinity(self.type)


@dataclass(frozen=True, slots=True)
class TableDefinition:
    """A table's columns and primary key."""

    name: str
    """The table name, spelled as in the CREATE statement."""
    sql: str
    all_columns: tuple[Column, ...]
    columns: tuple[Column, ...]
    """The writable columns, that is, all columns except generated columns."""
    key: tuple[int, ...]
    """The positions of the primary key columns in `columns`. Empty if no key is declared."""

    @property
    def column_names(self) -> tuple[str, ...]:
        """The names of the writable columns."""
        return tuple([column.name for column in self.columns])

    @property
    def key_names(self) -> tuple[str, ...]:
        """The names of the primary key columns."""
        return tuple([self.columns[position].name for position in self.key])

    @property
    def integer_key(self) -> str | None:
        """The name of the INTEGER PRIMARY KEY column, if the table has one."""
        is_integer = len(self.key) == 1 and self.columns[self.key[0]].type == "INTEGER"
        return self.columns[self.key[0]].name if is_integer else None

    @property
    def has_rowid_key(self) -> bool:
        """Whether the primary key is the rowid, which SQLite assigns if an INSERT omits it."""
        options = self.sql.rpartition(")")[2]
        return self.integer_key is not None and "WITHOUT" not in options.upper()

    @property
    def has_autoincrement(self) -> bool:
        """Whether the table uses AUTOINCREMENT, which tracks keys in `sqlite_sequence`."""
        return has_keyword(self.sql, "AUTOINCREMENT")

    @property
    def has_conflict_clause(self) -> bool:
        """Whether any of the table's constraints may have an ON CONFLICT clause."""
        return has_keyword(self.sql, "CONFLICT")


class UniqueIndex(NamedTuple):
    """A unique index, created explicitly or by a UNIQUE or PRIMARY KEY constraint."""

    columns: tuple[str, ...]
    """The names of the indexed columns. An expression is represented by an empty string."""
    collations: tuple[str, ...]
    is_partial: bool


class ForeignKey(NamedTuple):
    """A foreign key declaration. The parent table does not necessarily exist."""

    child: str
    columns: tuple[str, ...]
    parent: str
    parent_columns: tuple[str, ...]
    """The referenced columns. Empty if the key implicitly references the parent's primary key."""
    on_update: str
    on_delete: str


@lru_cache(maxsize=4096)
def fold_case(name: str) -> str:
    """Normalize a name for comparison. Like SQLite, fold the case of ASCII letters only."""
    return name.translate(_ASCII_TO_LOWER)


def fetch_all(
    connection: sqlite3.Connection, sql: str, parameters: Sequence[object] = ()
) -> list[tuple[Any, ...]]:
    """Return all rows of a query as tuples, regardless of the connection's row factory."""
    cursor = connection.execute(sql, parameters)
    cursor.row_factory = None
    return cursor.fetchall()


def objects(
    connection: sqlite3.Connection, *types: str, database: str = "main"
) -> list[SchemaObject]:
    """Return the schema objects of the given types (by default, all types) in creation order."""
    sql = (
        f"SELECT {_OBJECT_COLUMNS} FROM {database}.sqlite_master"
        f" WHERE {_type_filter(types)} ORDER BY rowid"
    )
    return list(map(SchemaObject._make, fetch_all(connection, sql, types)))


def names(connection: sqlite3.Connection, *types: str, database: str = "main") -> list[str]:
    """Return the sorted names of the schema objects of the given types (by default, all types)."""
    sql = f"SELECT name FROM {database}.sqlite_master WHERE {_type_filter(types)} ORDER BY name"
    return [name for (name,) in fetch_all(connection, sql, types)]


def objects_of(connection: sqlite3.Connection, table: str) -> list[SchemaObject]:
    """Return a table or view together with its indexes and triggers."""
    sql = f"SELECT {_OBJECT_COLUMNS} FROM main.sqlite_master WHERE tbl_name = ? COLLATE NOCASE"
    return list(map(SchemaObject._make, fetch_all(connection, sql, (table,))))


def find_table_or_view(
    connection: sqlite3.Connection, name: str, *, database: str = "main"
) -> SchemaObject | None:
    """Look up a table or view by its case-insensitive name. Return None if it does not exist."""
    sql = (
        f"SELECT {_OBJECT_COLUMNS} FROM {database}.sqlite_master"
        " WHERE name = ? COLLATE NOCASE AND type IN ('table', 'view')"
    )
    return next(map(SchemaObject._make, fetch_all(connection, sql, (name,))), None)


def has_table(connection: sqlite3.Connection, name: str) -> bool:
    """Return whether a table with the given name exists. The comparison is case-sensitive."""
    sql = "SELECT 1 FROM main.sqlite_master WHERE type = 'table' AND name = ?"
    return bool(fetch_all(connection, sql, (name,)))


def describe_table(
    connection: sqlite3.Connection, table: SchemaObject, *, database: str = "main"
) -> TableDefinition:
    """Return the definition of a table returned by `objects()` or `find_table_or_view()`."""
    rows = fetch_all(connection, f"PRAGMA {database}.table_xinfo({quote(table.name)})")
    return _build_definition(table.name, table.sql, tuple(rows))


@lru_cache(maxsize=1024)
def _build_definition(name: str, sql: str, rows: tuple[tuple[Any, ...], ...]) -> TableDefinition:
    """Build a table definition from the rows of `PRAGMA table_xinfo`.

    The result is cached because every new connection reads the same definitions.
    """
    all_columns = tuple(
        Column(column, declared_type.upper(), default, key_rank, bool(hidden))
        for _, column, declared_type, _, default, key_rank, hidden in rows
    )
    columns = tuple(column for column in all_columns if not column.is_generated)
    ranked_positions = sorted(
        (column.key_rank, position) for position, column in enumerate(columns)
    )
    key = tuple(position for key_rank, position in ranked_positions if key_rank)
    return TableDefinition(name, sql, all_columns, columns, key)


def read_table(
    connection: sqlite3.Connection, name: str, *, database: str = "main"
) -> TableDefinition | None:
    """Return the definition of the named table, or None if the table does not exist."""
    table = find_table_or_view(connection, name, database=database)
    if table is None or table.type != "table":
        return None
    return describe_table(connection, table, database=database)


def unique_indexes(connection: sqlite3.Connection, table: str) -> list[UniqueIndex]:
    """Return the unique indexes of a table. A rowid primary key does not have an index."""
    indexes = []
    for _, index, is_unique, _, is_partial in fetch_all(
        connection, f"PRAGMA main.index_list({quote(table)})"
    ):
        if is_unique:
            rows = fetch_all(connection, f"PRAGMA main.index_xinfo({quote(index)})")
            keys = [(name or "", collation) for _, _, name, _, collation, is_key in rows if is_key]
            columns, collations = zip(*keys, strict=True)
            indexes.append(UniqueIndex(columns, collations, bool(is_partial)))
    return indexes


def foreign_keys(
    connection: sqlite3.Connection, *, parent: str | None = None, child: str | None = None
) -> list[ForeignKey]:
    """Return foreign keys sorted by child table, optionally filtered by `parent` or `child`."""
    rows = fetch_all(
        connection,
        'SELECT m.name, f.id, f."table", f.on_update, f.on_delete, f."from", f."to"'
        " FROM main.sqlite_master AS m, pragma_foreign_key_list(m.name, 'main') AS f"
        " WHERE m.type = 'table' AND (? IS NULL OR f.\"table\" = ? COLLATE NOCASE)"
        " AND m.name = ifnull(?, m.name) ORDER BY m.name, f.id, f.seq",
        (parent, parent, child),
    )
    keys = []
    for (name, _, table, on_update, on_delete), pairs in groupby(rows, lambda row: row[:5]):
        columns, parent_columns = zip(*[row[5:] for row in pairs], strict=True)
        if parent_columns[0] is None:
            parent_columns = ()
        keys.append(ForeignKey(name, columns, table, parent_columns, on_update, on_delete))
    return keys


def orphan_rowids(connection: sqlite3.Connection, table: str) -> list[int | None]:
    """Return the rowids of the rows that violate a foreign key. This scans the whole table."""
    violations = fetch_all(connection, f"PRAGMA main.foreign_key_check({quote(table)})")
    return [rowid for _, rowid, _, _ in violations]


def database_path(connection: sqlite3.Connection) -> str:
    """Return the path of the main database file, or an empty string for an in-memory database."""
    databases = fetch_all(connection, "PRAGMA database_list")
    return next(str(path) for _, name, path in databases if name == "main")


@lru_cache(maxsize=1024)
def _affinity(declared_type: str) -> str:
    if "INT" in declared_type:
        return "INTEGER"
    if any(word in declared_type for word in ("CHAR", "CLOB", "TEXT")):
        return "TEXT"
    if "BLOB" in declared_type or declared_type in {"", "ANY"}:
        return "BLOB"
    return "REAL" if any(word in declared_type for word in ("REAL", "FLOA", "DOUB")) else "NUMERIC"


def _type_filter(types: Sequence[str]) -> str:
    return f"type IN ({', '.join('?' * len(types))})" if types else "1"


@lru_cache(maxsize=4096)
def _has_phrase(sql: str, phrase: str) -> bool:
    upper = sql.upper()
    if not all(word in upper for word in phrase.split()):
        return False  # Fast path that avoids tokenizing most statements.
    return f" {phrase} " in f" {' '.join(token.symbol for token in tokenize(sql))} "
