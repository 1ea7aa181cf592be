"""Where stuck entries meet copies of the database. See also `tests/cluster/test_stuck_entry.py`."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from unittest import mock

import pytest

from raftdjango.entries import REJECT_LEVEL, Pins, Statement, WriteSet
from raftdjango.exceptions import CommitUncertain
from raftdjango.node import group
from raftdjango.node.snapshots.receive import SnapshotReceiver
from tests.node.nodes import GROUP, NODE_TIMEOUT_S, Cluster, command, insert, make_table
from tests.waiting import wait_until

ENDLESS = (
    "INSERT INTO note (text)"
    " WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT max(x) FROM n"
)


def test_a_group_is_reopened_in_the_middle_of_an_endless_entry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As for a copy of the database, which may be the only way past that entry."""
    monkeypatch.setattr(group, "JOIN_S", 0.1)
    with Cluster(1) as cluster:
        cluster.start().leader()
        client, node = cluster.client("n1"), cluster.nodes["n1"]
        make_table(client)
        endless = WriteSet(0, (Statement(ENDLESS, (), Pins(bytes(16), "2026-01-01 00:00:00.000")),))
        with pytest.raises(CommitUncertain):
            client.propose(*command(endless, client=client, expires_in_ms=600_000), timeout_s=0.1)
        old = node.groups[GROUP]
        try:
            wait_until(lambda: old.opened.applier.current, "the entry to begin")
            cluster.thread.call(node._begin_reopening, GROUP, None)
            wait_until(lambda: node.groups[GROUP] is not old, "the group to be reopened")
        finally:
            node.groups[GROUP].opened.applier.interrupt()


def test_a_copy_from_before_a_rejected_entry_catches_up_without_it() -> None:
    with Cluster(1) as cluster:
        cluster.start().leader()
        wait_until(lambda: cluster.status("n1")["level"] >= REJECT_LEVEL, "the level")
        client, database = cluster.client("n1"), cluster.database("n1")
        version, path = make_table(client), cluster.folder / "older"
        with closing(sqlite3.connect(database)) as live, closing(sqlite3.connect(path)) as older:
            live.backup(older)
            (index,) = older.execute("SELECT applied_index FROM raftdjango_state").fetchone()
        opened = cluster.nodes["n1"].groups[GROUP].opened
        meta = cluster.thread.call(opened.core.snapshot_meta, index)
        opened.applier._machine._after_write_set = mock.Mock(side_effect=MemoryError)
        for key, text in enumerate(("rejected", "applied"), 1):
            proposal = command(insert(version, key, text), client=client, expires_in_ms=600_000)
            last = client.propose(*proposal, timeout_s=NODE_TIMEOUT_S).log_index
        assert cluster.rows("n1") == [(2, "applied")]
        cluster.stop("n1")

        snapshot = SnapshotReceiver(cluster.settings("n1"), GROUP, database)
        snapshot._meta = meta
        path.rename(snapshot._path)
        snapshot.install(last, is_damaged=True)
        assert cluster.rows("n1") == [(2, "applied")]
