"""Define and recognize the tables of `ReplicatedCache`. `cache/tables.py` creates and uses them.

The names are not reserved, so a project may have its own table named `raft_cache`. Code that
discards cache entries must therefore compare the columns as well as the name.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries import ChangeWhere, Statement, Table
from raftdjango.formats.sql.schema import read_table

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.formats.entries import Operation
    from raftdjango.formats.sql.schema import TableDefinition

SCHEMA = (
    # `value` is the last column, so that SQLite can read the others without loading a large value.
    """CREATE TABLE IF NOT EXISTS raft_cache (
        namespace text NOT NULL, name text NOT NULL, size integer NOT NULL,
        is_large integer NOT NULL, written real NOT NULL, expires real, value blob NOT NULL,
        PRIMARY KEY (namespace, name))""",
    "CREATE INDEX IF NOT EXISTS raft_cache_expires ON raft_cache (namespace, expires)",
    "CREATE INDEX IF NOT EXISTS raft_cache_written ON raft_cache (namespace, is_large, written)",
    """CREATE TABLE IF NOT EXISTS raft_cache_usage (
        namespace text NOT NULL PRIMARY KEY,
        small_bytes integer NOT NULL, large_bytes integer NOT NULL)""",
    """CREATE TABLE IF NOT EXISTS raft_cache_position (
        bucket integer NOT NULL, alias text NOT NULL, cluster text NOT NULL,
        log_index integer NOT NULL,
        PRIMARY KEY (bucket, alias, cluster, log_index)) WITHOUT ROWID""",
)
CLEAR_SQL = "DELETE FROM raft_cache WHERE namespace = %s"
ADJUST_TOTALS_SQL = (
    "SET (small_bytes, large_bytes) = ("
    "SELECT small_bytes + ? - ifnull(sum(size * (1 - is_large)), 0), "
    "large_bytes + ? - ifnull(sum(size * is_large), 0) "
    "FROM main.raft_cache WHERE namespace = ? AND {condition}) WHERE namespace = ?"
)
"""Adds the sizes of new entries to the totals, and subtracts the entries that match a condition."""
_ADJUST_BY_KEY_PREFIX = ADJUST_TOTALS_SQL.partition("{")[0] + "name IN ("
ENTRIES = Table(
    "raft_cache", ("namespace", "name", "size", "is_large", "written", "expires", "value"), (0, 1)
)
USAGE = Table("raft_cache_usage", ("namespace", "small_bytes", "large_bytes"), (0,))
POSITIONS = Table("raft_cache_position", ("bucket", "alias", "cluster", "log_index"), (0, 1, 2, 3))
_COLUMNS_BY_TABLE = {table.name: list(table.columns) for table in (ENTRIES, USAGE, POSITIONS)}
CACHE_TABLES = tuple(_COLUMNS_BY_TABLE)
_REPLICATED_STATEMENTS = (*SCHEMA, CLEAR_SQL.replace("%s", "?"))
"""The statements that the cache replicates as SQL. Its other operations name their table."""


def is_cache_table(table: TableDefinition | None) -> bool:
    """Return whether a table exists and belongs to the cache."""
    if table is None:
        return False
    return [column.name for column in table.columns] == _COLUMNS_BY_TABLE.get(table.name)


def is_cache_operation(operation: Operation) -> bool:
    """Return whether an operation of a write-set affects only the cache's tables."""
    if isinstance(operation, Statement):
        # Compare only the beginning, because a tracing tool may have appended an SQL comment.
        return operation.sql.startswith(_REPLICATED_STATEMENTS)
    return list(operation.table.columns) == _COLUMNS_BY_TABLE.get(operation.table.name)


def adjusts_totals_by_key(operation: Operation) -> bool:
    """Return whether an operation updates the totals and reads only entries that it names."""
    return isinstance(operation, ChangeWhere) and operation.sql.startswith(_ADJUST_BY_KEY_PREFIX)


def existing_cache_tables(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the cache's tables that exist in a database."""
    return [name for name in CACHE_TABLES if is_cache_table(read_table(connection, name))]
