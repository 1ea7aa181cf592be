"""Keeps the query planner's statistics away from raftdjango's own tables.

`ANALYZE` records what a table looks like at one moment, but a queue may be empty at that moment and
hold a million rows an hour later. With such statistics SQLite scans the table instead of using its
indexes, often under the write lock. Without statistics it assumes a large table and selective
indexes, which is what our queries are written for.

So the authorizers of the backend and the applier make `ANALYZE` skip these tables, and the applier
deletes the statistics that come with a restored file or from an earlier release. Nodes may differ
in this without diverging: statistics are not compared, and no verdict depends on the plan of a
query on these tables.
"""

from __future__ import annotations

import sqlite3

from raftdjango.sql.schema import fetch_all, fold_case, has_table
from raftdjango.system_tables.schema import TABLES

OWN_TABLES = (
    *TABLES,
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
    "raft_worker_lease",
)
"""The names are listed because a project's own tables may also begin with `raft_`."""

_STATISTICS_TABLES = ("sqlite_stat1", "sqlite_stat4")
_OF_OWN_TABLES = f"tbl IN ({', '.join('?' * len(OWN_TABLES))})"


def analyzes_own_table(action: int, table: str | None) -> bool:
    """Return whether an authorizer is being asked to let `ANALYZE` read one of our tables."""
    return action == sqlite3.SQLITE_ANALYZE and fold_case(table or "") in OWN_TABLES


def has_own_statistics(connection: sqlite3.Connection) -> bool:
    """Return whether the database has statistics of any of our tables."""
    return any(
        fetch_all(connection, f"SELECT 1 FROM main.{name} WHERE {_OF_OWN_TABLES}", OWN_TABLES)
        for name in _STATISTICS_TABLES
        if has_table(connection, name)
    )


def delete_own_statistics(connection: sqlite3.Connection) -> None:
    """Delete the statistics of our tables, inside the caller's transaction.

    Connections that are open keep using them until they load the schema again.
    """
    for name in _STATISTICS_TABLES:
        if has_table(connection, name):
            connection.execute(f"DELETE FROM main.{name} WHERE {_OF_OWN_TABLES}", OWN_TABLES)
