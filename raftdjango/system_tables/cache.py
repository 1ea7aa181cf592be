"""Recognize the tables of `ReplicatedCache`, which `cache/tables.py` creates.

The names are not reserved, so a project may have its own table named `raft_cache`. Code that
discards cache entries must therefore compare the columns as well as the name.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.sql.schema import read_table

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.sql.schema import TableDefinition

_COLUMNS_BY_TABLE = {
    "raft_cache": ["namespace", "name", "size", "is_large", "written", "expires", "value"],
    "raft_cache_usage": ["namespace", "small_bytes", "large_bytes"],
}
CACHE_TABLES = tuple(_COLUMNS_BY_TABLE)


def is_cache_table(table: TableDefinition | None) -> bool:
    """Return whether a table exists and belongs to the cache."""
    if table is None:
        return False
    return [column.name for column in table.columns] == _COLUMNS_BY_TABLE.get(table.name)


def existing_cache_tables(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the cache's tables that exist in a database."""
    return [name for name in CACHE_TABLES if is_cache_table(read_table(connection, name))]
