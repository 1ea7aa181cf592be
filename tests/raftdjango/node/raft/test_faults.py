"""A node whose applier fails or is blocked says why, and never skips an entry."""

from __future__ import annotations

import errno
import os
import sqlite3
from contextlib import closing
from unittest import mock

import pytest

from raftcore import RaftCore
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.entries import ApplyResultKind
from raftdjango.node.applier import EnvironmentFault
from raftdjango.node.database import local
from raftdjango.node.errors import StartupError
from raftdjango.node.problems import ProblemKind
from tests.support.advice import await_health, await_problem, carries_out
from tests.support.node.nodes import GROUP, NODE_TIMEOUT_S, command, insert, make_table, write
from tests.support.simulated_nodes.clockwork import Event
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until


@pytest.fixture
def cluster():
    with Cluster(1) as cluster:
        cluster.version = make_table(cluster.form().client("n1"))
        yield cluster


def test_database_fault_stops_the_applier_until_restart(cluster):
    client = cluster.client("n1")
    cluster["n1"].before_applying = mock.Mock(side_effect=EnvironmentFault("disk I/O error"))
    with pytest.raises(CommitUncertain, match="disk I/O error"):
        write(cluster, client, 1)
    with pytest.raises(ClusterUnavailable, match="stopped applying entries: disk I/O error"):
        write(cluster, client, 2)
    status = cluster.status("n1")
    assert not status["ready"]
    assert "disk I/O error" in status["not_ready_reason"]
    # Once the cause is fixed, the node needs a restart, and then resumes at the failed entry.
    cluster["n1"].before_applying = None
    cluster.pass_time(10)
    assert cluster.rows("n1") == []
    cluster.kill("n1")
    cluster.start("n1").settle()
    assert cluster.rows("n1") == [(1, "note 1")]


@carries_out(ProblemKind.SQLITE_LOCKED)
def test_sqlite_lock_holder_is_reported_and_applying_resumes_on_release(node, monkeypatch, caplog):
    monkeypatch.setattr(local, "BLOCKED_THRESHOLD_S", 0.1)
    client = node.client()
    proposal = command(insert(make_table(client), 1, "x"), client=client, expires_in_ms=600_000)
    with closing(
        sqlite3.connect(node.database, timeout=NODE_TIMEOUT_S, isolation_level=None)
    ) as holder:
        holder.execute("BEGIN IMMEDIATE")
        with pytest.raises(CommitUncertain) as uncertain:
            client.propose(*proposal, timeout_s=0.2)
        wait_until(lambda: node.status()["write_lock_holder"], "the holder's name")
        status = node.status()
        assert not status["ready"]
        assert f"write lock is held by process {os.getpid()}" in status["not_ready_reason"]
        assert "check the raftnode's log" in await_problem(ProblemKind.SQLITE_LOCKED, node.status)
        wait_until(lambda: f"held by process {os.getpid()}" in caplog.text, "the log to name it")
        holder.execute("ROLLBACK")
    assert uncertain.value.resolve(NODE_TIMEOUT_S) is True
    await_health(node.status)


def test_stop_waits_for_pending_proposals(cluster):
    may_apply = Event()
    cluster["n1"].before_applying = may_apply.wait
    writing = cluster.begin(write, cluster, cluster.client("n1"), 1)
    wait_until(lambda: cluster.status("n1")["queues"]["proposals"], "the proposal")
    cluster["n1"].stop()
    cluster.pass_time(1)
    assert cluster.status("n1")["not_ready_reason"] == "The raftnode is stopping."
    may_apply.set()
    assert writing.result().apply_result.kind is ApplyResultKind.APPLIED
    assert cluster.await_end("n1") == ""


def test_two_groups_live_in_one_process():
    with Cluster(1, groups=(GROUP, "other")) as cluster:
        cluster.form()
        for count, group in enumerate(cluster.groups, 1):
            client = cluster.client("n1", group)
            cluster.version = make_table(client)
            for key in range(count):
                write(cluster, client, key)
        assert [len(cluster.rows("n1", group=group)) for group in cluster.groups] == [1, 2]
        assert len({cluster.status("n1", group)["cluster_id"] for group in cluster.groups}) == 2


def test_a_start_that_fails_leaves_nothing_behind(node):
    """If the second group cannot be opened, the first group's files are released."""
    bad = node.directory / "bad.db"
    with closing(sqlite3.connect(bad)) as connection:
        connection.execute("CREATE TABLE theirs (id INTEGER PRIMARY KEY)")
    node.kill()
    with pytest.raises(StartupError, match="theirs"):
        node.start(other=bad)
    node.start()


def test_replaced_node_reports_its_replacement():
    """The node's votes no longer count, so it must not return under its old name."""
    with Cluster(3) as cluster:
        cluster.form().stop("n1")
        with closing(sqlite3.connect(cluster.database("n1"))) as database, database:
            database.execute(
                "UPDATE raftdjango_member SET incarnation = x'01' WHERE node_id = 'n1'"
            )
        cluster.start("n1")
        cluster.pass_time(3)
        assert "has been replaced by another machine" in cluster.status("n1")["not_ready_reason"]


@pytest.mark.parametrize("failed", [False, True])
def test_node_that_exits_early_does_not_announce_readiness(failed):
    with Cluster(2) as cluster:
        cluster.start("n1").pass_time(1)
        if failed:
            cluster["n1"].disk.write = mock.Mock(side_effect=OSError(errno.EIO, "the log is gone"))
            cluster.start("n2")
            assert "the log is gone" in cluster.await_end("n1")
        else:
            cluster.stop("n1")
        assert not cluster["n1"].is_announced


def test_error_in_the_cores_timer_stops_the_raftnode():
    with Cluster(2) as cluster:
        leader = cluster.form().leader()
        with mock.patch.object(RaftCore, "handle_timer", side_effect=RuntimeError("a bug")):
            assert "RuntimeError: a bug" in cluster.await_end(leader)
