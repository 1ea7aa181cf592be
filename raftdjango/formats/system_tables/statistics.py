"""Prevent the query planner from using statistics for raftdjango's own tables.

`ANALYZE` records the state of a table at one point in time, but a queue that is empty at that point
may hold a million rows an hour later. With such stale statistics, SQLite scans the table instead of
using its indexes, often while the write lock is held. Without statistics, SQLite assumes a large
table and selective indexes, which is what raftdjango's queries are designed for.

The authorizers of the backend and the applier therefore make `ANALYZE` skip these tables, and the
applier deletes any statistics left by a restored file or an earlier release. Nodes can have
different statistics without diverging, because statistics are not compared and no apply result
depends on the query plan for these tables.
"""

from __future__ import annotations

import sqlite3

from raftdjango.formats.sql.schema import fetch_all, fold_case, has_table
from raftdjango.formats.system_tables.schema import TABLES

OWN_TABLES = (
    *TABLES,
    "raft_channel_message",
    "raft_cache",
    "raft_cache_position",
    "raft_cache_usage",
    "raft_file",
    "raft_file_piece",
    "raft_file_unused",
    "raft_job_run",
    "raft_lock_place",
    "raft_named_lock",
    "raft_notice",
    "raft_outbox",
    "raft_queued_task",
    "raft_shard_key",
    "raft_undo_job",
    "raft_worker_lease",
)
"""raftdjango's own tables.

They are listed explicitly because a project's table names may also start with `raft_`.
"""

_STATISTICS_TABLES = ("sqlite_stat1", "sqlite_stat4")
_OWN_TABLE_CONDITION = f"tbl IN ({', '.join('?' * len(OWN_TABLES))})"


def analyzes_own_table(action: int, table: str | None) -> bool:
    """Return whether the action being authorized is `ANALYZE` on one of raftdjango's tables."""
    return action == sqlite3.SQLITE_ANALYZE and fold_case(table or "") in OWN_TABLES


def has_own_statistics(connection: sqlite3.Connection) -> bool:
    """Return whether the database contains statistics for any of raftdjango's tables."""
    return any(
        fetch_all(connection, f"SELECT 1 FROM main.{name} WHERE {_OWN_TABLE_CONDITION}", OWN_TABLES)
        for name in _STATISTICS_TABLES
        if has_table(connection, name)
    )


def delete_own_statistics(connection: sqlite3.Connection) -> None:
    """Delete the statistics for raftdjango's tables within the caller's transaction.

    Open connections continue to use the old statistics until they reload the schema.
    """
    for name in _STATISTICS_TABLES:
        if has_table(connection, name):
            connection.execute(f"DELETE FROM main.{name} WHERE {_OWN_TABLE_CONDITION}", OWN_TABLES)
