"""Computes digests of whole tables, by which nodes and tests compare databases.

Nodes of different releases compare these digests, so the result must never change.
"""

from __future__ import annotations

from hashlib import blake2b
from itertools import compress
from typing import TYPE_CHECKING

from raftdjango.entries.rows import DIGEST_BYTES, pack_row
from raftdjango.sql.quoting import quote
from raftdjango.sql.raw_text import read_any_text
from raftdjango.sql.schema import TableDefinition, describe, names, objects
from raftdjango.sql.virtual_tables import shadow_tables, virtual_tables
from raftdjango.system_tables.schema import is_project_name

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Iterable

ROWS_AT_ONCE = 500
COLUMNS_MAX = 500
"""The most result columns in one SELECT. SQLite accepts 2,000 unless it was built with fewer."""


def user_tables(connection: sqlite3.Connection, schema: str = "main") -> list[str]:
    """Return the names of the project's tables whose rows must be equal on all nodes.

    A virtual table is represented by the shadow tables that hold its content, without its index.
    """
    virtual = virtual_tables(connection, schema)
    left_out = virtual | shadow_tables(virtual, layout_only=True)
    tables = names(connection, "table", database=schema)
    return [name for name in tables if is_project_name(name) and name not in left_out]


def tables_digest(
    connection: sqlite3.Connection,
    tables: Iterable[str],
    pause: Callable[[], None] = lambda: None,
) -> bytes:
    """Return a digest of the stored values in these tables, read in the order of their keys.

    The digest leaves out generated columns, and rowids that are not a column. An empty table has
    the same digest as a missing one. `pause` is called after every `ROWS_AT_ONCE` rows.
    """
    cursor = connection.cursor()
    cursor.row_factory = None
    lower_names = sorted({name.lower() for name in tables})
    return read_any_text(connection, lambda: _digest(cursor, lower_names, pause))[0]


def _digest(cursor: sqlite3.Cursor, lower_names: list[str], pause: Callable[[], None]) -> bytes:
    digest = blake2b(digest_size=DIGEST_BYTES)
    digest.update(pack_row(lower_names))
    for lower_name, table in sorted(_tables_with_rows(cursor, lower_names).items()):
        digest.update(pack_row([lower_name]))
        columns = ", ".join(f"+{quote(each)} AS c{n}" for n, each in enumerate(table.column_names))
        # SQLite lets several rows have NULL in their key. The other columns then decide the order.
        order = ", ".join(map(quote, table.key_names + table.column_names))
        cursor.execute(f"SELECT {columns} FROM main.{quote(table.name)} ORDER BY {order}")
        while rows := cursor.fetchmany(ROWS_AT_ONCE):
            for row in rows:
                digest.update(pack_row(row))
            pause()
    return digest.digest()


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
