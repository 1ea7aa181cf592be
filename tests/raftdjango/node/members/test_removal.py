"""Tests that a member is removed only when that is safe, and that only its own raftnode exits."""

from __future__ import annotations

from contextlib import closing

import pytest

from raftcore import Membership, SnapshotMeta
from raftcore.messages import Heartbeat, Removed
from raftcore.storage import WriteAheadLog
from raftdjango.data_dir.lock import last_exit_reason
from raftdjango.entries import ChangeMember, MemberRole
from tests.support.node.members import (
    await_log,
    await_voters,
    change,
    formed,
    join,
    make_unheard_successor,
    remove,
    stored_members,
    transfer,
    voters,
    wipe,
)
from tests.support.node.nodes import GROUP, write
from tests.support.node.notes import await_reason
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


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
    if "database" in lost:
        cluster.lose_database("n3")
    if "log" in lost:
        with closing(WriteAheadLog.open(cluster.data_dir("n3") / GROUP / "log")) as log:
            last = log.last_index
            log.compact(SnapshotMeta(last, log.term(last), 0, Membership(frozenset({"n1"}))), last)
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
