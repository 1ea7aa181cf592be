"""Tests of stuck entries during reopening and snapshots.

See also `tests/system/cluster/test_stuck_entry.py`.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from unittest import mock

import pytest

from raftcore.types import Membership, SnapshotMeta
from raftdjango.exceptions import CommitUncertain
from raftdjango.formats.entries import ApplyResultKind, Barrier, Pins, Statement, WriteSet
from raftdjango.node.applier import statements
from raftdjango.node.context import Context, Process
from raftdjango.node.database.installing import install, received_snapshot_path
from raftdjango.node.members.plans import align_log_and_roll_forward
from tests.support.node.nodes import GROUP, NODE_TIMEOUT_S, command, make_table
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until

ENDLESS = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT x FROM n"


@pytest.fixture
def cluster():
    with Cluster(1) as cluster:
        make_table(cluster.form().client("n1"))
        yield cluster


def insert_by_sql(client, key: int, text: str, timeout_s: float = NODE_TIMEOUT_S):
    pins = Pins(bytes(16), "2026-01-01 00:00:00.000")
    body = WriteSet(0, (Statement("INSERT INTO note VALUES (?, ?)", (key, text), pins),))
    return client.propose(*command(body, client=client, expires_in_ms=600_000), timeout_s=timeout_s)


def test_a_group_is_reopened_in_the_middle_of_an_endless_entry(cluster):
    """Here, a full disk makes the group reopen.

    Reopening must work, because installing a snapshot may be the only way to get past an entry that
    never finishes.
    """

    def execute_until_interrupted(connection, pinning, statement) -> None:
        for _ in connection.execute(ENDLESS):
            cluster.pass_time(0.1)

    client = cluster.client("n1")
    with mock.patch.object(statements, "execute_pinned", execute_until_interrupted):
        with pytest.raises(CommitUncertain):
            insert_by_sql(client, 1, "at last", timeout_s=0.1)
        wait_until(lambda: cluster.status("n1")["long_entry"], "the entry to take long")
    free_bytes = cluster["n1"].free_bytes
    cluster["n1"].free_bytes = 0
    with pytest.raises(CommitUncertain):
        client.propose(*command(Barrier(), client=client), timeout_s=1)
    assert cluster.rows("n1") == []
    cluster["n1"].free_bytes = free_bytes
    cluster.settle()
    assert cluster.rows("n1") == [(1, "at last")]


def test_snapshot_from_before_rejected_entry_catches_up_without_it(node):
    make_table(client := node.client())
    database = node.database
    path = node.directory / "older"
    with closing(sqlite3.connect(database)) as live, closing(sqlite3.connect(path)) as older:
        live.backup(older)
        sql = "SELECT applied_index, applied_term, time_ms FROM raftdjango_state"
        meta = SnapshotMeta(*older.execute(sql).fetchone(), Membership(frozenset({"n1"})), 0)
    with mock.patch.object(statements, "execute_pinned", side_effect=MemoryError):
        rejected = insert_by_sql(client, 1, "rejected")
    assert rejected.apply_result.kind is not ApplyResultKind.APPLIED
    last = insert_by_sql(client, 2, "applied").log_index
    assert len(node.status()["rejected_entries"]) == 1
    node.kill()

    context = Context(Process(node.settings), GROUP, database)
    context.corruption = "its database is damaged"
    path.rename(received_snapshot_path(context))
    assert align_log_and_roll_forward(context, meta, last)
    install(context)
    assert node.rows() == [(2, "applied")]
