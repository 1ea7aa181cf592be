"""Reads a database's schema: its objects, columns, keys, unique indexes and foreign keys.

Every function asks SQLite anew, so callers cache what they need often. The results do not depend
on the row factory of the connection.

The applier's verdicts depend on what these functions return. A change of a result, or of the order
of `foreign_keys()`, therefore needs a new cluster level.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from itertools import groupby
from string import ascii_lowercase, ascii_uppercase
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.sql.quoting import quote
from raftdjango.sql.tokenizer import has_keyword, tokenize

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Sequence

ROW_CHANGING_ACTIONS = frozenset({"CASCADE", "SET NULL", "SET DEFAULT"})
"""The ON DELETE and ON UPDATE actions of a foreign key that change the child rows."""

_OBJECT = "type, name, tbl_name, ifnull(sql, ''), ifnull(rootpage, 0)"
_ASCII_TO_LOWER = str.maketrans(ascii_uppercase, ascii_lowercase)


class SchemaObject(NamedTuple):
    """A table, index, view or trigger: one row of `sqlite_master`."""

    type: str
    """One of "table", "index", "view" and "trigger"."""
    name: str
    table: str
    """The table of an index or trigger. For a table or view, its own name."""
    sql: str
    """The CREATE statement. It is empty for an index that SQLite made for a constraint."""
    root_page: int
    """The page at which the object begins in the file, or 0 if it has no pages."""

    @property
    def is_virtual_table(self) -> bool:
        """Whether the object is a virtual table."""
        return self.type == "table" and not self.root_page

    @property
    def is_internal(self) -> bool:
        """Whether the object belongs to SQLite itself, like `sqlite_sequence`."""
        return fold_case(self.name).startswith("sqlite_")

    def declares(self, phrase: str) -> bool:
        """Return whether the CREATE statement has these keywords in a row, such as "ON DELETE"."""
        return _has_phrase(self.sql, phrase)


class Column(NamedTuple):
    """A column of a table."""

    name: str
    type: str
    """The declared type, in upper case."""
    default: str | None
    """The SQL text of the default value."""
    key_rank: int
    """The column's position in the primary key, counted from 1, or 0 if it is not in the key."""
    is_generated: bool
    """Whether the column is generated, or is a hidden column of a virtual table."""

    @property
    def affinity(self) -> str:
        """The type affinity, by the rules of https://sqlite.org/datatype3.html.

        A column of type ANY counts as BLOB, because a STRICT table stores its values as they are.
        """
        return _affinity(self.type)


@dataclass(frozen=True, slots=True)
class TableDefinition:
    """A table's columns and primary key."""

    name: str
    """The name as it was declared."""
    sql: str
    all_columns: tuple[Column, ...]
    columns: tuple[Column, ...]
    """The columns that can be written, which are all but the generated ones."""
    key: tuple[int, ...]
    """The positions in `columns` of the primary key. Empty if the table declares none."""

    @property
    def column_names(self) -> tuple[str, ...]:
        """The names of the columns that can be written."""
        return tuple([column.name for column in self.columns])

    @property
    def key_names(self) -> tuple[str, ...]:
        """The names of the primary key's columns."""
        return tuple([self.columns[position].name for position in self.key])

    @property
    def integer_key(self) -> str | None:
        """The name of the INTEGER PRIMARY KEY column, if the table has one."""
        is_integer = len(self.key) == 1 and self.columns[self.key[0]].type == "INTEGER"
        return self.columns[self.key[0]].name if is_integer else None

    @property
    def has_automatic_key(self) -> bool:
        """Whether the primary key is the rowid, so that SQLite chooses it if an INSERT does not."""
        options = self.sql.rpartition(")")[2]
        return self.integer_key is not None and "WITHOUT" not in options.upper()

    @property
    def has_autoincrement(self) -> bool:
        """Whether SQLite remembers the highest key ever used, in `sqlite_sequence`."""
        return has_keyword(self.sql, "AUTOINCREMENT")

    @property
    def has_conflict_clause(self) -> bool:
        """Whether a constraint may have an ON CONFLICT clause."""
        return has_keyword(self.sql, "CONFLICT")


class UniqueIndex(NamedTuple):
    """A unique index, also one that SQLite made for a UNIQUE or PRIMARY KEY constraint."""

    columns: tuple[str, ...]
    """The names of the indexed columns. An empty name stands for an expression."""
    collations: tuple[str, ...]
    is_partial: bool


class ForeignKey(NamedTuple):
    """A foreign key as it was declared. Its parent table need not exist."""

    child: str
    columns: tuple[str, ...]
    parent: str
    parent_columns: tuple[str, ...]
    """Empty if the declaration names no columns, and so means the parent's primary key."""
    on_update: str
    on_delete: str


@lru_cache(maxsize=4096)
def fold_case(name: str) -> str:
    """Return the name in the form in which SQLite compares names: only ASCII ignores case."""
    return name.translate(_ASCII_TO_LOWER)


def fetch_all(
    connection: sqlite3.Connection, sql: str, parameters: Sequence[object] = ()
) -> list[tuple[Any, ...]]:
    """Return all rows of a query as tuples, whatever row factory the connection has."""
    cursor = connection.execute(sql, parameters)
    cursor.row_factory = None
    return cursor.fetchall()


def objects(
    connection: sqlite3.Connection, *types: str, database: str = "main"
) -> list[SchemaObject]:
    """Return the objects of these types, or of all types, in the order of their creation."""
    sql = f"SELECT {_OBJECT} FROM {database}.sqlite_master WHERE {_is_of(types)} ORDER BY rowid"
    return list(map(SchemaObject._make, fetch_all(connection, sql, types)))


def names(connection: sqlite3.Connection, *types: str, database: str = "main") -> list[str]:
    """Return the sorted names of the objects of these types, or of all types."""
    sql = f"SELECT name FROM {database}.sqlite_master WHERE {_is_of(types)} ORDER BY name"
    return [name for (name,) in fetch_all(connection, sql, types)]


def objects_of(connection: sqlite3.Connection, table: str) -> list[SchemaObject]:
    """Return a table or view together with its indexes and triggers."""
    sql = f"SELECT {_OBJECT} FROM main.sqlite_master WHERE tbl_name = ? COLLATE NOCASE"
    return list(map(SchemaObject._make, fetch_all(connection, sql, (table,))))


def find_table_or_view(
    connection: sqlite3.Connection, name: str, *, database: str = "main"
) -> SchemaObject | None:
    """Return the table or view of this name, ignoring case as SQLite does."""
    sql = (
        f"SELECT {_OBJECT} FROM {database}.sqlite_master"
        " WHERE name = ? COLLATE NOCASE AND type IN ('table', 'view')"
    )
    return next(map(SchemaObject._make, fetch_all(connection, sql, (name,))), None)


def has_table(connection: sqlite3.Connection, name: str) -> bool:
    """Return whether a table of exactly this name exists."""
    sql = "SELECT 1 FROM main.sqlite_master WHERE type = 'table' AND name = ?"
    return bool(fetch_all(connection, sql, (name,)))


def describe(
    connection: sqlite3.Connection, table: SchemaObject, *, database: str = "main"
) -> TableDefinition:
    """Return the definition of a table that `objects()` or `find_table_or_view()` has found."""
    rows = fetch_all(connection, f"PRAGMA {database}.table_xinfo({quote(table.name)})")
    return _definition(table.name, table.sql, tuple(rows))


@lru_cache(maxsize=1024)
def _definition(name: str, sql: str, rows: tuple[tuple[Any, ...], ...]) -> TableDefinition:
    """Build a definition from `table_xinfo`. Cached, since each new connection asks again."""
    all_columns = tuple(
        Column(column, declared_type.upper(), default, key_rank, bool(hidden))
        for _, column, declared_type, _, default, key_rank, hidden in rows
    )
    columns = tuple(column for column in all_columns if not column.is_generated)
    ranked = sorted((column.key_rank, position) for position, column in enumerate(columns))
    key = tuple(position for key_rank, position in ranked if key_rank)
    return TableDefinition(name, sql, all_columns, columns, key)


def read_table(
    connection: sqlite3.Connection, name: str, *, database: str = "main"
) -> TableDefinition | None:
    """Return the definition of the table of this name, or None if there is no such table."""
    found = find_table_or_view(connection, name, database=database)
    if found is None or found.type != "table":
        return None
    return describe(connection, found, database=database)


def unique_indexes(connection: sqlite3.Connection, table: str) -> list[UniqueIndex]:
    """Return the unique indexes of a table. A primary key that is the rowid has no index."""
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
    """Return all foreign keys, or those to `parent` or of `child`, sorted by child table."""
    rows = fetch_all(
        connection,
        'SELECT m.name, f.id, f."table", f.on_update, f.on_delete, f."from", f."to"'
        " FROM main.sqlite_master AS m, pragma_foreign_key_list(m.name, 'main') AS f"
        " WHERE m.type = 'table' AND (? IS NULL OR f.\"table\" = ? COLLATE NOCASE)"
        " AND m.name = ifnull(?, m.name) ORDER BY m.name, f.id, f.seq",
        (parent, parent, child),
    )
    found = []
    for (name, _, table, on_update, on_delete), pairs in groupby(rows, lambda row: row[:5]):
        columns, parent_columns = zip(*[row[5:] for row in pairs], strict=True)
        named = () if parent_columns[0] is None else parent_columns
        found.append(ForeignKey(name, columns, table, named, on_update, on_delete))
    return found


def orphans(connection: sqlite3.Connection, table: str) -> list[int | None]:
    """Return the rowids of the table's rows that lack a parent. This reads the whole table."""
    found = fetch_all(connection, f"PRAGMA main.foreign_key_check({quote(table)})")
    return [rowid for _, rowid, _, _ in found]


def database_path(connection: sqlite3.Connection) -> str:
    """Return the path of the main database's file, or "" for a database in memory."""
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


def _is_of(types: Sequence[str]) -> str:
    return f"type IN ({', '.join('?' * len(types))})" if types else "1"


@lru_cache(maxsize=4096)
def _has_phrase(sql: str, phrase: str) -> bool:
    upper = sql.upper()
    if not all(word in upper for word in phrase.split()):
        return False  # This spares most statements the tokenizer.
    return f" {phrase} " in f" {' '.join(token.symbol for token in tokenize(sql))} "
