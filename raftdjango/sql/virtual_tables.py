"""Finds virtual tables, such as those of full-text search, and the shadow tables behind them.

Each node fills its own virtual tables. Their rows are equal on all nodes, but the layout of their
indexes is not: SQLite writes an index at a savepoint or COMMIT, and entries that share a COMMIT on
one node may not share it on another.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress

from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import fetch_all

MODULES = frozenset({"fts3", "fts4", "fts4aux", "fts5", "fts5vocab"})
"""The modules that build the same table on every node from the same statements."""
_CONTENT_SUFFIXES = frozenset({"content", "config"})
_INDEX_SUFFIXES = frozenset({"data", "idx", "docsize", "segments", "segdir", "stat"})


def virtual_tables(connection: sqlite3.Connection, schema: str = "main") -> frozenset[str]:
    """Return the names of the virtual tables."""
    # Each new connection asks, so SQLite filters: a virtual table is one without a root page.
    sql = f"SELECT name FROM {schema}.sqlite_master WHERE type = 'table' AND rootpage = 0"
    return frozenset(name for (name,) in fetch_all(connection, sql))


def shadow_tables(virtual: frozenset[str], *, layout_only: bool = False) -> frozenset[str]:
    """Return every name that a shadow table of these virtual tables can have.

    With `layout_only`, return only those that hold an index, and so may differ between nodes.
    """
    suffixes = _INDEX_SUFFIXES if layout_only else _INDEX_SUFFIXES | _CONTENT_SUFFIXES
    return frozenset(f"{name}_{suffix}" for name in virtual for suffix in suffixes)


def rebuild_indexes(connection: sqlite3.Connection) -> None:
    """Rebuild the index of every full-text table from its content."""
    for name in map(quote, sorted(virtual_tables(connection))):
        # The command fails for a table without content, and for other kinds of virtual table.
        with suppress(sqlite3.OperationalError):
            connection.execute(f"INSERT INTO main.{name} ({name}) VALUES ('rebuild')")
