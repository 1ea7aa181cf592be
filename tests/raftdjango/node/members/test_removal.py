"""Tests that a member is removed only when that is safe, and that only its own raftnode exits."""

from __future__ import annotations

from contextlib import closing

import pytest

from raftcore import Membership, SnapshotMeta
from raftcore.messages import Heartbeat, Removed
from raftcore.storage import WriteAheadLog
from raftdjango.formats.data_dir.lock import last_exit_reason
from raftdjango.formats.entries import ChangeMember, MemberRole
from raftdjango.node.problems import ProblemKind
from tests.support.advice import await_health, await_problem, carries_out
from tests.support.node.members import (
    await_log,
    await_voters,
    change,
    formed,
    join,
    make_unheard_successor,
    raftctl,
    remove,
    stored_members,
    transfer,
    voters,
    wipe,
)
from tests.support.node.nodes import GROUP, make_table, write
from tests.support.node.notes import await_reason
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


def lose_files(cluster, name, lost):
    if "database" in lost:
        cluster.lose_database(name)
    if "log" in lost:
        with closing(WriteAheadLog.open(cluster.data_dir(name) / GROUP / "log")) as log:
            last = log.last_index
            log.compact(SnapshotMeta(last, log.term(last), 0, Membership(frozenset({"n1"}))), last)


@pytest.mark.parametrize(
    ("leader", "lost_in_restart"),
    [("n1", None), ("n2", None), ("n1", "nothing"), ("n2", "database and beginning of the log")],
)
@carries_out(ProblemKind.PARTLY_REMOVED)
def test_node_exits_only_when_every_database_has_removed_it(leader, lost_in_restart):
    with formed(2, groups=(GROUP, "files")) as cluster:
        transfer(cluster, leader)
        remove(cluster, "n2")
        if lost_in_restart:
            cluster.kill("n2")
            lose_files(cluster, "n2", lost_in_restart)
            cluster.start("n2")
        cluster.pass_time(10)
        assert cluster["n2"].is_up
        make_table(cluster.client("n1", "files"))
        assert "set-aside" not in await_reason(cluster, "n2", "raftctl remove n2")
        assert not cluster.status("n2")["may_serve_reads"]

        advice = await_problem(ProblemKind.PARTLY_REMOVED, lambda: cluster.status("n1", "files"))
        assert "raftctl remove n2" in advice
        raftctl(cluster, "n1", "remove", node="n2")
        assert "was removed" in cluster.await_end("n2")
        await_health(lambda: cluster.status("n1"), lambda: cluster.status("n1", "files"))


def test_database_that_the_node_never_joined_does_not_keep_it_running(cluster):
    cluster.stop("n3")
    cluster["n3"].databases["new"] = cluster["n3"].directory / "new.sqlite3"
    cluster.start("n3")
    remove(cluster, "n3")
    assert "was removed" in cluster.await_end("n3")


def test_removal_waits_until_remaining_members_form_a_majority(cluster):
    cluster.stop("n2")
    cluster.pass_time(2)
    change(cluster, "n1", ChangeMember("n3", role=MemberRole.LEAVING))
    cluster.pass_time(10)
    assert voters(cluster) == ["n1", "n2", "n3"], "n1 alone would be no majority"
    cluster.start("n2")
    await_voters(cluster, "n1", "n2")


@pytest.mark.parametrize("lost", ["nothing", "database", "database and beginning of the log"])
def test_machine_removed_while_down_exits_on_restart(cluster, lost):
    """The raftnode exits with the same reason as if it had been running during the removal."""
    cluster.stop("n3")
    remove(cluster, "n3")
    cluster.settle()
    lose_files(cluster, "n3", lost)
    cluster.start("n3", wait=False)
    assert "was removed" in cluster.await_end("n3")
    # `raftctl status` reads the exit reason when no raftnode is running.
    assert "was removed" in (last_exit_reason(cluster.data_dir("n3")) or "")


def test_removal_of_former_member_does_not_stop_its_successor(cluster):
    """The two members have the same name, and the successor is already waiting to join."""
    told = []

    def tell_of_the_removal(sender, to, item):
        if to == "n3" and isinstance(item, Heartbeat):
            told.append(item := Removed(item.term, sender))
        return item

    make_unheard_successor(cluster)
    await_reason(cluster.start("n3"), "n3", "is asking to join it")
    cluster.network.carry = tell_of_the_removal
    cluster.pass_time(5)
    assert told
    assert cluster["n3"].is_up
    cluster.network.heal()
    cluster.await_ready("n3")
    await_voters(cluster, "n1", "n2", "n3")


def test_node_with_a_leader_does_not_exit_when_peer_rejects_it():
    """The rejected node may be a member that is still catching up."""
    with formed(3, election_timeout_ms=10_000, heartbeat_ms=1000) as cluster:
        transfer(cluster, "n1")
        cluster.network.lose(lambda sender, to, item: to == "n3")
        remove(cluster, "n3")
        await_log(cluster, "n2", "Node 'n3' is not a member")
        cluster.pass_time(0.5)
        assert cluster.status("n3")["leader"] == "n1"
        assert "was removed" in cluster.await_end("n3")


def test_node_does_not_exit_when_outdated_peer_rejects_it(cluster):
    """The former n3, which has never heard of n4, restarts while n4 has no leader."""
    cluster.stop("n3")
    join(cluster, "n4")
    change(cluster, "n1", ChangeMember("n3@", "http://n3", role=MemberRole.EXPECTED))
    wait_until(lambda: stored_members(cluster)["n3"][1] is MemberRole.LEAVING, "n3 to leave")
    cluster.add("other", node_id="n3", nodes=cluster.settings("n3").nodes).start()
    wait_until(lambda: "n3" not in stored_members(cluster), "the former n3 to be removed")
    cluster.settle()
    cluster.kill("n1", "n2", "other")
    wait_until(lambda: cluster.status("n4")["leader"] is None, "the leader's loss")
    cluster["n3"].move("http://n3")
    await_log(cluster.start("n3"), "n3", "Node 'n4' is not a member")
    cluster.pass_time(5)
    assert cluster["n4"].is_up


def test_node_does_not_exit_when_peer_rejects_it_before_formation():
    with Cluster(4) as cluster:
        cluster.start("n1", "n2").pass_time(2)
        wipe(cluster, "n2")
        await_log(cluster.start("n2"), "n1", "'n2' has a new, empty DATA_DIR")
        cluster.pass_time(5)
        assert cluster["n2"].is_up


def test_a_member_that_has_died_just_now_does_not_count_for_the_majority_that_remains():
    with formed(3, election_timeout_ms=5000) as cluster:
        transfer(cluster, "n1")
        cluster.kill("n2")
        change(cluster, "n1", ChangeMember("n3", role=MemberRole.LEAVING))
        cluster.pass_time(30)
        assert voters(cluster) == ["n1", "n2", "n3"]
        write(cluster, cluster.client("n1"), 1)
