"""A new machine may fail at any step of joining without stopping writes or needing an operator.

Member ids are random, so each test replaces the same machine repeatedly.
"""

from __future__ import annotations

import asyncio
import itertools

import pytest

from raftcore.changes import AddLearner, Promote
from raftdjango.formats.entries import Barrier, ChangeMember, MemberRole
from raftdjango.node.database.installing import Download
from raftdjango.node.members.changes import MembershipChanges
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.ops.errors import OperationAborted
from tests.support.harness import disk_faults
from tests.support.node.members import (
    await_voters,
    change,
    expect,
    formed,
    join,
    member_id,
    raftctl,
    transfer,
    voters,
    wipe,
)
from tests.support.node.nodes import GROUP, command
from tests.support.simulated_nodes.clockwork import Event
from tests.support.simulated_nodes.replacements import Newcomer, Step
from tests.support.waiting import wait_until, wait_while

pytestmark = pytest.mark.extended


def lose_disk(cluster, name):
    wipe(cluster, name)


def lose_disk_and_use_join(cluster, name):
    wipe(cluster, name)
    cluster[name].joins = True


def lose_log(cluster, name):
    cluster.kill(name)
    for group in cluster.groups:
        disk_faults.remove_all_segments(cluster.data_dir(name) / group / "log")


def lose_disk_and_address(cluster, name):
    wipe(cluster, name)
    expect(cluster, name, cluster[name].url)
    cluster[name].move(f"{cluster[name].url}x")


LOSSES = (lose_disk, lose_disk_and_use_join, lose_log, lose_disk_and_address)


def start_until(cluster, names, step):
    """Start new machines, and return at the moment when the first of them reaches a step."""
    newcomers = [Newcomer(cluster[name], group) for name in names for group in cluster.groups]
    cluster.start(*names, wait=False)
    assert cluster.loop.run(lambda: any(new.has_reached(step) for new in newcomers), 60), step


def assert_writable(cluster):
    # Give the leader time to make a harmful change.
    cluster.pass_time(1.5)
    for group in cluster.groups:
        client = cluster.client("n1", group)
        client.propose(*command(Barrier(), client=client), timeout_s=10)


def await_full_strength(cluster):
    """Wait until every database is healthy and has exactly one voter per machine."""

    def why_not():
        cluster.pass_time(0.2)
        for name, group in itertools.product(cluster.names, cluster.groups):
            assert cluster[name].is_up, cluster[name].failure
            status = cluster.status(name, group)
            if status.get("health", {}).get("state") != "healthy":
                return f"{name} reports {status.get('health')}"
            if [row["id"] for row in status["members"] if row["voter"]] != cluster.names:
                return f"{name} has the members {status['members']}"
        return ""

    wait_while(why_not, "a healthy cluster", 60)


def interrupt_each_step(cluster, names, lose, *, restarts=True, kills_leader=False):
    """Kill the new machines at each step in turn, and either restart or replace them."""
    for step in Step:
        for name in names:
            lose(cluster, name)
        start_until(cluster, names, step)
        cluster.kill(*names)
        if kills_leader:
            leader = cluster.leader()
            cluster[leader].lose_power()
            cluster.start(leader).leader()
        assert_writable(cluster)
        if restarts:
            await_full_strength(cluster.start(*names))
    await_full_strength(cluster.start(*names))
    cluster.assert_equal()


def test_replacement_is_killed_at_each_step(cluster):
    interrupt_each_step(cluster, ["n3"], lose_disk)


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True], ids=["replaced again", "restarted"])
@pytest.mark.parametrize("lose", LOSSES)
@pytest.mark.parametrize(
    ("size", "lost_count", "kills_leader"),
    [(3, 1, False), (3, 1, True), (4, 1, False), (5, 2, True)],
)
def test_every_kind_of_replacement(size, lost_count, lose, restarts, kills_leader):
    with formed(size) as cluster:
        names = cluster.names[-lost_count:]
        interrupt_each_step(cluster, names, lose, restarts=restarts, kills_leader=kills_leader)


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True], ids=["replaced again", "restarted"])
@pytest.mark.parametrize("lose", [lose_disk, lose_log])
def test_replacement_with_several_databases(lose, restarts):
    with formed(3, groups=(GROUP, "other")) as cluster:
        interrupt_each_step(cluster, ["n3"], lose, restarts=restarts)


def kill_at_disk_operation(cluster, name, number):
    """Start a new machine, and return whether it was killed before it became a voter."""
    machine = cluster[name]
    operations = itertools.count()
    newcomer = Newcomer(machine)
    machine.before_io = lambda path: next(operations) == number and machine.die()
    machine.start()
    assert cluster.loop.run(
        lambda: not machine.is_up or newcomer.has_reached(Step.PROMOTION_COMMITTED), 60
    )
    machine.before_io = lambda path: None
    assert not machine.failure
    return not machine.is_up


@pytest.mark.slow
@pytest.mark.parametrize("lose", [lose_disk, lose_disk_and_use_join, lose_log])
def test_replacement_is_killed_at_each_disk_operation(lose):
    for number in itertools.count():
        with formed(3) as cluster:
            lose(cluster, "n3")
            if not kill_at_disk_operation(cluster, "n3", number):
                break
            assert_writable(cluster)
            await_full_strength(cluster.start("n3"))
    assert number > 10


def test_replacement_under_a_new_name_does_not_vote_until_the_lost_voter_is_removed(cluster):
    cluster.kill("n3")
    join(cluster, "n4")
    cluster.pass_time(3)
    problems = str(cluster.status("n1")["health"]["problems"])
    cluster.kill("n4")
    assert_writable(cluster)

    assert "manage.py raftctl remove n3" in problems
    raftctl(cluster.start("n4"), "n1", "remove", node="n3")
    await_voters(cluster, "n1", "n2", "n4")


@pytest.mark.parametrize("waits", [True, False])
def test_running_voter_is_not_removed_before_a_new_machine_can_vote(cluster, waits):
    cluster.add("n4", joins=True)
    start_until(cluster, ["n4"], Step.ADMITTED)
    cluster.kill("n4")
    change(cluster, "n1", ChangeMember("n3", role=MemberRole.LEAVING))
    cluster.pass_time(4)
    assert voters(cluster) == ["n1", "n2", "n3"]
    assert "without waiting, stop its raftnode" in str(cluster.status("n1")["health"]["problems"])
    if not waits:
        cluster.stop("n3")
        await_voters(cluster, "n1", "n2")
    await_voters(cluster.start("n4"), "n1", "n2", "n4")


def test_removal_from_one_database_leaves_the_other_with_a_majority(monkeypatch):
    """A raftnode exits soon after any of its databases has removed it."""
    receive_snapshot = Download.receive_snapshot

    async def receive_slowly(download, node, header):
        if download._context.name == "large":
            await asyncio.sleep(15)
        await receive_snapshot(download, node, header)

    monkeypatch.setattr(Download, "receive_snapshot", receive_slowly)
    with formed(2, groups=(GROUP, "large")) as cluster:
        cluster.add("n3", joins=True)
        await_voters(cluster.start("n3", wait=False), "n1", "n2", "n3")
        for group in cluster.groups:
            client = cluster.client("n1", group)
            removal = ChangeMember("n2", role=MemberRole.LEAVING)
            client.propose(*command(removal, client=client), timeout_s=10)
        wait_until(lambda: not cluster["n2"].is_up, "n2 to exit")
        assert_writable(cluster)


def test_waiting_removals_never_add_up_to_a_majority(cluster):
    cluster.add("n4", joins=True)
    start_until(cluster, ["n4"], Step.ADMITTED)
    cluster.kill("n4")
    change(cluster, "n1", ChangeMember("n3", role=MemberRole.LEAVING))
    cluster.pass_time(2)
    with pytest.raises(OperationAborted, match="still being removed: n3"):
        raftctl(cluster, "n1", "remove", node="n2")

    await_voters(cluster.start("n4"), "n1", "n2", "n4")
    raftctl(cluster, "n1", "remove", node="n2")
    await_voters(cluster, "n1", "n4")


def test_status_does_not_advise_stopping_a_voter_that_the_majority_needs(cluster):
    cluster.add("n4", joins=True)
    start_until(cluster, ["n4"], Step.ADMITTED)
    cluster.kill("n4")
    change(cluster, "n1", ChangeMember("n3", role=MemberRole.LEAVING))
    cluster.kill("n2")
    cluster.pass_time(6)
    problems = str(cluster.status("n1")["health"]["problems"])
    assert "stop its raftnode" not in problems
    assert "Keep n3 running" in problems


def test_announced_replacement_of_an_observer_can_remain_an_observer():
    with formed(1) as cluster:
        join(cluster, "n2", observer=True)
        lose_disk_and_address(cluster, "n2")
        join(cluster, "n2", observer=True)
        cluster.pass_time(3)
        assert voters(cluster) == ["n1"]


def test_new_leader_does_not_act_on_an_outdated_members_table():
    """The new leader's log has the promotion of n3, but its table still lists an observer."""
    with formed(2) as cluster:
        join(cluster, "n3", observer=True)
        transfer(cluster, "n1")
        may_apply = Event()
        cluster["n2"].before_applying = may_apply.wait
        change(cluster, "n1", ChangeMember(member_id(cluster, "n3"), role=MemberRole.VOTER))
        await_voters(cluster, "n1", "n2", "n3")
        call_core(cluster, "transfer_leadership", "n2")
        wait_until(lambda: cluster.status("n2")["role"] == "leader", "n2 to lead")
        cluster.pass_time(2)
        assert voters(cluster) == ["n1", "n2", "n3"]
        may_apply.set()


def call_core(cluster, method, argument):
    """Call a method of the Raft core on n1, bypassing the raftnode's own rules."""
    group = cluster["n1"].group()
    process = cluster["n1"].process
    getattr(group.state.core, method)(argument, process.run(monotonic_ms))
    process.run(group.raft.loop.schedule_step)


def test_replacement_that_an_earlier_release_promoted_too_soon_is_completed(monkeypatch):
    is_upgraded = False
    reconcile = MembershipChanges._reconcile
    monkeypatch.setattr(
        MembershipChanges, "_reconcile", lambda self: is_upgraded and reconcile(self)
    )
    with formed(3) as cluster:
        transfer(cluster, "n1")
        wipe(cluster, "n3")
        cluster.start("n3")
        query = "SELECT node_id FROM raftdjango_member WHERE node_id LIKE 'n3@%'"
        [(new_id,)] = wait_until(lambda: cluster.rows("n1", query), "the admission")
        for step in (AddLearner(new_id), Promote(new_id)):
            call_core(cluster, "change_membership", [step])
            cluster.await_ready("n3")
            cluster.pass_time(0.5)
        cluster.kill("n3")
        cluster.pass_time(6)

        is_upgraded = True
        summary = cluster.status("n1")["health"]["summary"]
        assert summary.startswith("Unavailable: n3 and the former n3 are down")
        await_full_strength(cluster.start("n3"))
