"""Computes digests of whole tables, by which nodes and tests compare databases.

Nodes of different releases compare these digests, so the results must never change.

No Python code runs for a row: the driver, MessagePack and the hash pass it on among themselves, one
row at a time. To have SQLite join the values takes longer, and it cannot spell every real number
alike in all its versions.
"""

from __future__ import annotations

import re
import sqlite3
from collections import Counter, deque
from functools import partial
from hashlib import blake2b, sha256
from itertools import compress
from operator import methodcaller
from typing import TYPE_CHECKING

from msgpack import Packer  # type: ignore[import-untyped]

from raftdjango.entries.rows import DIGEST_BYTES, pack_row
from raftdjango.sql.quoting import quote
from raftdjango.sql.raw_text import read_any_text
from raftdjango.sql.schema import TableDefinition, describe, names, objects
from raftdjango.sql.tokenizer import has_keyword
from raftdjango.sql.virtual_tables import shadow_tables, virtual_tables
from raftdjango.system_tables.schema import existing_system_tables, is_project_name

if TYPE_CHECKING:
    from collections.abc import Iterable

Digests = dict[str, str]
"""A digest for the schema and for each table. Two are equal if and only if the rows are."""

SCHEMA = "(schema)"
"""The name under which the digest of the schema is listed among those of the tables."""
COLUMNS_MAX = 500
"""The most result columns in one SELECT. SQLite accepts 2,000 unless it was built with fewer."""
_ALIAS = re.compile(r"c\d+", re.IGNORECASE)
"""The names of the result columns in `_digest`. In ORDER BY they hide a table's own columns."""


def user_tables(connection: sqlite3.Connection, schema: str = "main") -> list[str]:
    """Return the names of the project's tables whose rows must be equal on all nodes.

    A virtual table is represented by the shadow tables that hold its content, without its index.
    """
    virtual = virtual_tables(connection, schema)
    left_out = virtual | shadow_tables(virtual, layout_only=True)
    tables = names(connection, "table", database=schema)
    return [name for name in tables if is_project_name(name) and name not in left_out]


def compared_tables(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the tables that nodes compare, including raftdjango's own."""
    return [*user_tables(connection), *existing_system_tables(connection)]


def digests_of(connection: sqlite3.Connection) -> Digests:
    """Return the digests of a database. This changes the connection's `text_factory`."""
    escaping = partial(str, encoding="utf-8", errors="backslashreplace")
    connection.text_factory = escaping
    # All releases must hash exactly these rows, so the query is spelled out here.
    schema = "SELECT type, name, sql FROM main.sqlite_master WHERE sql NOT NULL ORDER BY type, name"
    digests = {SCHEMA: _unordered_digest(connection, schema)}
    tables = {each.name: each for each in objects(connection, "table")}
    lower_names = Counter(name.lower() for name in tables)
    for name in compared_tables(connection):
        table = describe(connection, tables[name])
        is_plain = name.isascii() and lower_names[name.lower()] == 1
        digest = None
        if is_plain and _is_ordered_by_key(connection, table):
            connection.text_factory = str
            digest = _ordered_digest(connection, name)
            connection.text_factory = escaping
        digests[name] = digest or _unordered_digest(connection, f"{_select(table)} NOT INDEXED")
    return digests


def _ordered_digest(connection: sqlite3.Connection, name: str) -> str | None:
    """Return the digest of a table's rows in key order, or None if they cannot be read that way."""
    try:
        return _digest(connection.cursor(), [name.lower()], by_key=True).hex()
    except sqlite3.DataError:
        return None  # To sort a row, SQLite holds each of its values twice, which may be too much.
    except sqlite3.OperationalError as error:
        if not str(error).startswith("Could not decode"):
            raise
        return None


def tables_digest(connection: sqlite3.Connection, tables: Iterable[str]) -> bytes:
    """Return a digest of the stored values in these tables, read in the order of their keys.

    The digest leaves out generated columns, and rowids that are not a column. An empty table has
    the same digest as a missing one.
    """
    cursor = connection.cursor()
    cursor.row_factory = None
    lower_names = sorted({name.lower() for name in tables})
    return read_any_text(connection, lambda: _digest(cursor, lower_names))[0]


def _digest(cursor: sqlite3.Cursor, lower_names: list[str], *, by_key: bool = False) -> bytes:
    digest = blake2b(digest_size=DIGEST_BYTES)
    digest.update(pack_row(lower_names))
    for lower_name, table in sorted(_tables_with_rows(cursor, lower_names).items()):
        digest.update(pack_row([lower_name]))
        # SQLite lets several rows have NULL in their key. The other columns then decide the order.
        # Without need they are left out, since SQLite uses no index for more than 63 terms.
        terms = table.key_names if by_key else table.key_names + table.column_names
        order = ", ".join(map(quote, dict.fromkeys(terms)))
        cursor.execute(f"{_select(table)} ORDER BY {order}")
        deque(map(digest.update, map(Packer().pack, cursor)), maxlen=0)
    return digest.digest()


def _select(table: TableDefinition) -> str:
    columns = ", ".join(f"+{quote(each)} AS c{n}" for n, each in enumerate(table.column_names))
    return f"SELECT {columns} FROM main.{quote(table.name)}"


def _is_ordered_by_key(connection: sqlite3.Connection, table: TableDefinition) -> bool:
    """Return whether the key alone orders the rows. Other columns may tie, as 1 and 1.0 do."""
    if not table.key or any(map(_ALIAS.fullmatch, table.key_names)):
        return False
    # A key may be unique by another collation than its column's.
    if has_keyword(table.sql, "COLLATE") and not table.has_automatic_key:
        return False
    nullable = 'SELECT name FROM pragma_table_info(?) WHERE pk AND NOT "notnull"'
    for (name,) in connection.execute(nullable, (table.name,)).fetchall():
        nulls = f"SELECT 1 FROM main.{quote(table.name)} WHERE {quote(name)} IS NULL LIMIT 1"
        if connection.execute(nulls).fetchall():
            return False
    return True


def _unordered_digest(connection: sqlite3.Connection, query: str) -> str:
    """Return the sum of the hashes of a query's rows, in which text counts byte for byte."""
    former = connection.text_factory
    connection.text_factory = partial(str, encoding="utf-8", errors="surrogateescape")
    rows = map(Packer(unicode_errors="surrogateescape").pack, connection.execute(query))
    total = sum(map(int.from_bytes, map(methodcaller("digest"), map(sha256, rows))))
    connection.text_factory = former
    return f"{total:x}"


def _tables_with_rows(
    cursor: sqlite3.Cursor, lower_names: Iterable[str]
) -> dict[str, TableDefinition]:
    """Map the lower-case name of each table that has rows to its definition.

    One query covers many tables, because a test database has hundreds of empty ones.
    """
    wanted = set(lower_names)
    tables = [each for each in objects(cursor.connection, "table") if each.name.lower() in wanted]
    found = {}
    for start in range(0, len(tables), COLUMNS_MAX):
        part = tables[start : start + COLUMNS_MAX]
        columns = ", ".join(f"EXISTS (SELECT 1 FROM main.{quote(each.name)})" for each in part)
        filled = cursor.execute(f"SELECT {columns}").fetchone()
        for table in compress(part, filled):
            found[table.name.lower()] = describe(cursor.connection, table)
    return found
