"""Computes digests of whole tables, which nodes and tests use to compare databases.

Nodes that run different releases compare these digests, so the algorithm must never change.

For speed, no Python code runs per row: iterators pass each row directly from the driver through
MessagePack to the hash function. Concatenating the values in SQL would be slower, and SQLite
versions differ in how they format some floating-point numbers.
"""

from __future__ import annotations

import re
import sqlite3
from collections import Counter, deque
from functools import partial
from hashlib import blake2b, sha256
from itertools import compress
from operator import methodcaller
from typing import TYPE_CHECKING, Any

from msgpack import Packer  # type: ignore[import-untyped]

from raftdjango.formats.entries.rows import DIGEST_BYTES, pack_row
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.raw_text import read_any_text
from raftdjango.formats.sql.schema import TableDefinition, describe_table, names, objects
from raftdjango.formats.sql.tokenizer import has_keyword
from raftdjango.formats.sql.virtual_tables import shadow_tables, virtual_tables
from raftdjango.formats.system_tables.schema import existing_system_tables, is_project_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

Digests = dict[str, str]
"""The digests of the schema and of each table.

Two tables have the same digest if and only if they contain the same rows.
"""

SCHEMA = "(schema)"
"""The key of the schema's digest in `Digests`."""
COLUMNS_MAX = 500
"""Maximum number of result columns in one SELECT.

SQLite allows 2,000 by default, but it can be built with a lower limit.
"""
_COLUMN_ALIAS_PATTERN = re.compile(r"c\d+", re.IGNORECASE)
"""Matches aliases in `_select_sql()`. In ORDER BY, an alias shadows a column of the same name."""


def project_tables(connection: sqlite3.Connection, schema: str = "main") -> list[str]:
    """Return the names of the project's tables whose rows must be identical on all nodes.

    A virtual table is represented by the shadow tables that hold its content. The shadow tables
    that hold its index are excluded.
    """
    virtual_names = virtual_tables(connection, schema)
    excluded = virtual_names | shadow_tables(virtual_names, index_only=True)
    tables = names(connection, "table", database=schema)
    return [name for name in tables if is_project_name(name) and name not in excluded]


def compared_tables(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the tables that nodes compare, including the system tables."""
    return [*project_tables(connection), *existing_system_tables(connection)]


def database_digests(connection: sqlite3.Connection) -> Digests:
    """Return the digests of a database. This changes the connection's `text_factory`."""
    decode_escaped = partial(str, encoding="utf-8", errors="backslashreplace")
    connection.text_factory = decode_escaped
    # Every release must hash exactly the same rows, so this query does not use a shared helper.
    schema_sql = (
        "SELECT type, name, sql FROM main.sqlite_master WHERE sql NOT NULL ORDER BY type, name"
    )
    digests = {SCHEMA: _unordered_digest(connection, schema_sql)}
    tables_by_name = {table.name: table for table in objects(connection, "table")}
    counts_by_lower_name = Counter(name.lower() for name in tables_by_name)
    for name in compared_tables(connection):
        table = describe_table(connection, tables_by_name[name])
        has_unambiguous_name = name.isascii() and counts_by_lower_name[name.lower()] == 1
        digest = None
        if has_unambiguous_name and _is_ordered_by_key(connection, table):
            connection.text_factory = str
            digest = _ordered_digest(connection, name)
            connection.text_factory = decode_escaped
        digests[name] = digest or _unordered_digest(connection, f"{_select_sql(table)} NOT INDEXED")
    return digests


def _ordered_digest(connection: sqlite3.Connection, name: str) -> str | None:
    """Return the digest of a table's rows in key order, or None if they cannot be read that way."""
    try:
        return _digest(connection.cursor(), [name.lower()], by_key=True).hex()
    except sqlite3.DataError:
        # SQLite stores each value twice when sorting, which can exceed its row size limit.
        return None
    except sqlite3.OperationalError as error:
        if not str(error).startswith("Could not decode"):
            raise
        return None


def tables_digest(
    connection: sqlite3.Connection,
    tables: Iterable[str],
    row_factory: Callable[[sqlite3.Cursor, Any], object] | None = None,
) -> bytes:
    """Return a digest of the values stored in the given tables, read in key order.

    The digest excludes generated columns and implicit rowids. An empty table has the same digest as
    a missing table. Only tests pass `row_factory`, to ignore certain differences.
    """
    cursor = connection.cursor()
    cursor.row_factory = row_factory
    lower_names = sorted({name.lower() for name in tables})
    return read_any_text(connection, lambda: _digest(cursor, lower_names))[0]


def _digest(cursor: sqlite3.Cursor, lower_names: list[str], *, by_key: bool = False) -> bytes:
    digest = blake2b(digest_size=DIGEST_BYTES)
    digest.update(pack_row(lower_names))
    for lower_name, table in sorted(_tables_with_rows(cursor, lower_names).items()):
        digest.update(pack_row([lower_name]))
        # SQLite allows several rows to have a NULL key, in which case the remaining columns
        # determine the order. Those columns are omitted when the key is sufficient, because SQLite
        # cannot use an index for an ORDER BY with more than 63 terms.
        terms = table.key_names if by_key else table.key_names + table.column_names
        order = ", ".join(map(quote, dict.fromkeys(terms)))
        cursor.execute(f"{_select_sql(table)} ORDER BY {order}")
        # A deque of length 0 consumes the iterator without a Python loop.
        deque(map(digest.update, map(Packer().pack, cursor)), maxlen=0)
    return digest.digest()


def _select_sql(table: TableDefinition) -> str:
    columns = ", ".join(
        f"+{quote(name)} AS c{number}" for number, name in enumerate(table.column_names)
    )
    return f"SELECT {columns} FROM main.{quote(table.name)}"


def _is_ordered_by_key(connection: sqlite3.Connection, table: TableDefinition) -> bool:
    """Return whether sorting by the key alone puts the rows in a unique order.

    Other columns cannot be relied on to break ties, because distinct values such as 1 and 1.0
    compare as equal.
    """
    if not table.key or any(map(_COLUMN_ALIAS_PATTERN.fullmatch, table.key_names)):
        return False
    # The key's unique index may use a different collation from the key column.
    if has_keyword(table.sql, "COLLATE") and not table.has_rowid_key:
        return False
    nullable_keys_sql = 'SELECT name FROM pragma_table_info(?) WHERE pk AND NOT "notnull"'
    for (name,) in connection.execute(nullable_keys_sql, (table.name,)).fetchall():
        null_key_sql = f"SELECT 1 FROM main.{quote(table.name)} WHERE {quote(name)} IS NULL LIMIT 1"
        if connection.execute(null_key_sql).fetchall():
            return False
    return True


def _unordered_digest(connection: sqlite3.Connection, query: str) -> str:
    """Return an order-independent digest of a query's rows: the sum of their hashes.

    Text is hashed as raw bytes, even if it is not valid UTF-8.
    """
    previous_factory = connection.text_factory
    connection.text_factory = partial(str, encoding="utf-8", errors="surrogateescape")
    rows = map(Packer(unicode_errors="surrogateescape").pack, connection.execute(query))
    total = sum(map(int.from_bytes, map(methodcaller("digest"), map(sha256, rows))))
    connection.text_factory = previous_factory
    return f"{total:x}"


def _tables_with_rows(
    cursor: sqlite3.Cursor, lower_names: Iterable[str]
) -> dict[str, TableDefinition]:
    """Return the definition of each given table that has rows, keyed by lowercase name.

    Each query checks many tables at once, because a test database can have hundreds of empty
    tables.
    """
    requested_names = set(lower_names)
    tables = [
        table
        for table in objects(cursor.connection, "table")
        if table.name.lower() in requested_names
    ]
    definitions = {}
    for start in range(0, len(tables), COLUMNS_MAX):
        chunk = tables[start : start + COLUMNS_MAX]
        columns = ", ".join(f"EXISTS (SELECT 1 FROM main.{quote(table.name)})" for table in chunk)
        has_rows = cursor.execute(f"SELECT {columns}").fetchone()
        for table in compress(chunk, has_rows):
            definitions[table.name.lower()] = describe_table(cursor.connection, table)
    return definitions
