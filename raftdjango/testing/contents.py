"""Copies cache entries, files, messages and tasks out of a test database, and back into one.

Copying the whole file would also reset the applied index, which must never decrease.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.formats.sql.schema import has_table

if TYPE_CHECKING:
    import sqlite3

CACHE_PREFIX = "raft_cache"
FILES_PREFIX = "raft_file"
MODEL_TABLES = ("raft_channel_message", "raft_notice", "raft_queued_task", "raft_worker_lease")
"""The tables of the channel layer and the broker. The cache and the storage create their own."""
_SELECT_SCHEMA = "SELECT sql FROM sqlite_master WHERE tbl_name = ? AND sql NOT NULL ORDER BY rowid"


class TableContents(NamedTuple):
    """The statements that create a table and its indexes, and the table's rows."""

    schema: list[str]
    rows: list[Any]


Contents = dict[str, TableContents]


def _existing_tables(connection: sqlite3.Connection) -> list[str]:
    rows = connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")
    prefixes = (CACHE_PREFIX, FILES_PREFIX, *MODEL_TABLES)
    return [name for (name,) in rows if name.startswith(prefixes)]


def read(connection: sqlite3.Connection) -> Contents:
    """Return the contents of the tables of raftdjango's features."""
    contents = {}
    for table in _existing_tables(connection):
        rows = connection.execute(f'SELECT * FROM "{table}"').fetchall()
        schema = [sql for (sql,) in connection.execute(_SELECT_SCHEMA, [table])]
        contents[table] = TableContents(schema, rows)
    return contents


def select(contents: Contents, *prefixes: str) -> Contents:
    """Return only the tables whose names start with one of the prefixes."""
    return {table: contents[table] for table in contents if table.startswith(prefixes)}


def write(connection: sqlite3.Connection, contents: Contents) -> None:
    """Replace all the rows that `read()` would return, and create any missing tables."""
    connection.execute("BEGIN IMMEDIATE")
    with connection:
        for table in _existing_tables(connection):
            connection.execute(f'DELETE FROM "{table}"')
        for table, (schema, rows) in contents.items():
            if not has_table(connection, table):
                for sql in schema:
                    connection.execute(sql)
            for row in rows:
                placeholders = ", ".join("?" * len(row))
                connection.execute(f'INSERT INTO "{table}" VALUES ({placeholders})', row)
