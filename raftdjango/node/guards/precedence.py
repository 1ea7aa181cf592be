"""Decides which of two clusters stays in service after a split brain.

Both clusters compare the same pair of `ClusterInfo` messages, so they reach the same decision. The
cluster that yields rejects all writes, so it cannot overtake the other cluster and reverse the
decision. This module does no network I/O; `split_brain.py` exchanges the messages.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.conf import database_arguments
from raftdjango.formats.data_dir.cluster_id import ORIGIN_BYTES, recovery_count
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import names
from raftdjango.formats.sql.virtual_tables import virtual_tables
from raftdjango.formats.system_tables.schema import is_project_name
from raftdjango.formats.system_tables.transient import existing_transient_tables
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.formats.wire.peer_pb2 import ClusterInfo

ROW_COUNT_UNKNOWN = -1
COUNTED_ROWS_MAX = 5_000_000
"""Maximum number of rows to count. Counting this many takes about a second. If both clusters reach
the limit, the remaining criteria, such as the applied index, determine precedence."""


def count_rows(database: Path) -> int:
    """Count the rows in the project's tables, up to `COUNTED_ROWS_MAX`. This function blocks."""
    row_count = 0
    with suppress(sqlite3.Error), closing(connect_read_only(database)) as connection:
        # Cache entries and channel messages must not outweigh the other cluster's data.
        skipped_tables = virtual_tables(connection).union(existing_transient_tables(connection))
        for table in filter(is_project_name, names(connection, "table")):
            if table not in skipped_tables:
                sql = f"SELECT count(*) FROM (SELECT 1 FROM main.{quote(table)} LIMIT ?)"  # noqa: S608
                row_count += connection.execute(sql, (COUNTED_ROWS_MAX - row_count,)).fetchone()[0]
    return row_count


def precedence_reason(first: ClusterInfo, second: ClusterInfo) -> str | None:
    """Return a sentence that explains why `first` takes precedence, or None if `second` does."""
    name = _short_id(first)
    recovery_lead = 0
    if first.id[-ORIGIN_BYTES:] == second.id[-ORIGIN_BYTES:]:
        recovery_lead = recovery_count(first.id) - recovery_count(second.id)
    # The criteria are listed in order of priority. A positive value favors the first cluster.
    criteria = (
        (
            recovery_lead,
            (
                f"Cluster {name} takes precedence because raftctl recover created it from the "
                "other cluster."
            ),
        ),
        (
            first.has_tables - second.has_tables,
            f"Cluster {name} takes precedence because the other cluster has no tables.",
        ),
        (
            first.rows - second.rows,
            f"Cluster {name} takes precedence because it has more rows.",
        ),
        (
            second.wants_to_join - first.wants_to_join,
            f"Cluster {name} takes precedence because the other cluster was started with --join.",
        ),
        (
            first.applied_index - second.applied_index,
            f"Cluster {name} takes precedence because it has applied more entries.",
        ),
    )
    for lead, reason in criteria:
        if lead:
            return reason if lead > 0 else None
    if first.id < second.id:
        return f"The clusters are tied, so cluster {name} takes precedence because its id is lower."
    return None


def describe_conflict(staying: ClusterInfo, yielding: ClusterInfo, group: str) -> str:
    """Describe a split brain and how to resolve it. Both clusters display the same message.

    The advice applies to a single group, because the machines of the yielding cluster may hold the
    only copy of another group's data.
    """
    staying_id = _short_id(staying)
    yielding_id = _short_id(yielding)
    reason = precedence_reason(staying, yielding)
    if reason is None:
        reason = f"Cluster {staying_id} took precedence when the conflict was first detected."
    sentences = [
        _describe_clusters(staying, yielding),
        reason,
        f"Cluster {staying_id} remains in service, and cluster {yielding_id} rejects writes.",
    ]
    is_single_node = len(yielding.names) == 1 and yielding.has_tables
    if not yielding.has_leader and not is_single_node:
        sentences.append(
            f"The node at {yielding.url} has no leader and may be behind, so first check the "
            f"status of any remaining members of cluster {yielding_id}."
        )
    database = database_arguments(group)
    set_aside = command("set-aside", *database, node="NODE")
    if yielding.has_tables or not yielding.has_leader:
        restore = command("raftctl", "restore", *database, "FILE", node="NODE")
        sentences.append(
            f"Data that was written only to cluster {yielding_id} exists nowhere else, so back it "
            f"up on {yielding.url} with '{_backup_command(group)}'. To replace the data of "
            f"cluster {staying_id} with that backup, copy it to {staying.url}, and restore it "
            f"there with '{restore}'."
        )
    else:
        sentences.append(f"Cluster {yielding_id} has no tables, so nothing is lost by removing it.")
    sentences.append(
        f"To resolve the conflict, stop all raftnodes of cluster {yielding_id}. For each of their "
        f"machines, run '{set_aside}', and then start the raftnode. If the clusters are meant to "
        "be separate, correct NODES and give each cluster its own SECRET."
    )
    return " ".join(sentences)


def _backup_command(group: str) -> str:
    database = database_arguments(group) or ["--database", "default"]
    return command("backup", *database, "FILE", node="NODE")


def describe_leaderless(staying: ClusterInfo, other: ClusterInfo, group: str) -> str:
    """Return a warning that the other cluster would take precedence if it had a leader."""
    return (
        f"{_describe_clusters(staying, other)} Cluster {_short_id(staying)} remains in service "
        f"only while cluster {_short_id(other)} has no leader. The node at {other.url} may hold "
        f"the only copy of some data, so back it up there with '{_backup_command(group)}' before "
        "you wipe either cluster."
    )


def _describe_clusters(first: ClusterInfo, second: ClusterInfo) -> str:
    return f"There are two clusters: {_describe_cluster(first)} and {_describe_cluster(second)}."


def _short_id(cluster: ClusterInfo) -> str:
    return cluster.id.hex()[:8]


def _describe_cluster(cluster: ClusterInfo) -> str:
    return f"{_short_id(cluster)} ({', '.join(cluster.names)}; {cluster.rows} rows)"
