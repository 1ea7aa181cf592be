"""Finds virtual tables, such as full-text search tables, and the shadow tables that back them.

Each node populates its own virtual tables. The rows are identical on all nodes, but the index
layout is not. SQLite writes out a full-text index at each COMMIT at the latest, and different nodes
may batch the same log entries into different transactions.
"""

from __future__ import annotations

import sqlite3

from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import fetch_all

DETERMINISTIC_MODULES = frozenset({"fts3", "fts4", "fts4aux", "fts5", "fts5vocab"})
"""Virtual table modules that produce the same rows on every node, given the same statements."""
_CONTENT_SUFFIXES = frozenset({"content", "config"})
_INDEX_SUFFIXES = frozenset({"data", "idx", "docsize", "segments", "segdir", "stat"})


def virtual_tables(connection: sqlite3.Connection, schema: str = "main") -> frozenset[str]:
    """Return the names of the virtual tables."""
    # Filter in SQL for speed, since this query runs for every new connection. Virtual tables are
    # the only tables without a root page.
    sql = f"SELECT name FROM {schema}.sqlite_master WHERE type = 'table' AND rootpage = 0"
    return frozenset(name for (name,) in fetch_all(connection, sql))


def shadow_tables(virtual_names: frozenset[str], *, index_only: bool = False) -> frozenset[str]:
    """Return all possible shadow table names for the given virtual tables.

    If `index_only` is true, include only the shadow tables that store index data, whose contents
    may differ between nodes.
    """
    suffixes = _INDEX_SUFFIXES if index_only else _INDEX_SUFFIXES | _CONTENT_SUFFIXES
    return frozenset(f"{name}_{suffix}" for name in virtual_names for suffix in suffixes)


def rebuild_index(connection: sqlite3.Connection, table: str) -> bool:
    """Rebuild a full-text table's index from its content. Return False if that is not possible."""
    name = quote(table)
    try:
        connection.execute(f"INSERT INTO main.{name} ({name}) VALUES ('rebuild')")
    except sqlite3.OperationalError as error:
        # Contentless tables and other types of virtual table don't support the command.
        if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_ERROR:
            raise
        return False
    return True
