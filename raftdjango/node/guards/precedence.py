"""Decides which of two clusters stays in service after a split brain. It uses no sockets.

Both sides compare the same two `ClusterInfo`, so they reach the same decision. The cluster that
yields accepts no writes, so it cannot overtake the other cluster and reverse the decision.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from raftdjango.client.local_database import connect_read_only
from raftdjango.conf import raftctl
from raftdjango.data_dir.cluster_id import ORIGIN_BYTES, recovery_count
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import names
from raftdjango.sql.virtual_tables import virtual_tables
from raftdjango.system_tables.schema import is_project_name

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.wire.peer_pb2 import ClusterInfo

UNCOUNTED = -1
ROWS_MAX = 5_000_000
"""Counting this many rows takes about a second. Larger clusters are compared by applied index."""


def count_rows(database: Path) -> int:
    """Return how many rows the project has, up to `ROWS_MAX`. This blocks."""
    rows = 0
    with suppress(sqlite3.Error), closing(connect_read_only(database)) as connection:
        virtual = virtual_tables(connection)
        for table in filter(is_project_name, names(connection, "table")):
            if table not in virtual:
                sql = f"SELECT count(*) FROM (SELECT 1 FROM main.{quote(table)} LIMIT ?)"  # noqa: S608
                rows += connection.execute(sql, (ROWS_MAX - rows,)).fetchone()[0]
    return rows


def why_precedes(first: ClusterInfo, second: ClusterInfo) -> str:
    """Return the reason why the first cluster takes precedence, or "" if the second cluster does."""
    is_fork = first.id[-ORIGIN_BYTES:] == second.id[-ORIGIN_BYTES:]
    longer = first.applied_index - second.applied_index
    later = recovery_count(first.id) - recovery_count(second.id) if is_fork else 0
    # The first criterion in which the clusters differ decides.
    for lead, reason in (
        (later, "raftctl recover has made it from the other one"),
        (first.has_tables - second.has_tables, "only it has tables"),
        (first.rows - second.rows, "it has more rows"),
        (second.wants_to_join - first.wants_to_join, "the other one was started with --join"),
        (longer, "it has applied more entries"),
    ):
        if lead:
            return reason if lead > 0 else ""
    return "the two are alike, and its id is the lower one" if first.id < second.id else ""


def describe_conflict(staying: ClusterInfo, yielding: ClusterInfo, group: str) -> str:
    """Return the advice for the operator. The nodes of both clusters show the same text.

    The advice covers only one group, because the yielding machines may hold the only data of another.
    """
    kept = _name(staying)
    wiped = _name(yielding)
    text = (
        f"there are two clusters: {_describe(staying)} and {_describe(yielding)}. {kept} stays in "
        f"service, since {why_precedes(staying, yielding) or 'it did when they met'}; {wiped} "
        "takes no writes. "
    )
    is_alone = len(yielding.names) == 1 and yielding.has_tables
    if not yielding.has_leader and not is_alone:
        text += (
            f"But {yielding.url} has no leader and may be behind, so first see what the other "
            f"members of {wiped} say, if any are left. "
        )
    if yielding.has_tables or not yielding.has_leader:
        text += (
            f"What was written to {wiped} alone exists nowhere else, so first save it on "
            f"{yielding.url}: {raftctl('backup', group)} FILE. If that is the data that "
            f"you want, run {raftctl('restore', group)} FILE on {staying.url}, which "
            "replaces the data there. "
        )
    else:
        text += f"{wiped} has no tables, so nothing is lost with it. "
    return text + (
        f"To end this, stop all raftnodes of {wiped}, move their folder DATA_DIR/{group} and the "
        "file of this database away, and start them again. If the two are meant to be apart, "
        "correct NODES, and give each its own SECRET"
    )


def describe_leaderless(staying: ClusterInfo, other: ClusterInfo, group: str) -> str:
    """Warn about a cluster that would win if it had a leader, and may hold the only real data."""
    return (
        f"there are two clusters: {_describe(staying)} and {_describe(other)}. {_name(staying)} "
        f"stays in service only while {_name(other)} has no leader. Before you wipe either, save "
        f"what {other.url} has, which may exist nowhere else: {raftctl('backup', group)} FILE"
    )


def _name(facts: ClusterInfo) -> str:
    return facts.id.hex()[:8]


def _describe(facts: ClusterInfo) -> str:
    size = f"{facts.rows} rows" if facts.HasField("rows") else f"{facts.applied_index} entries"
    return f"{_name(facts)} ({', '.join(facts.names)}; {size})"
