"""Tests that a slow machine either gets the write lock or reports why it is not ready.

It must not slow down the other machines.
"""

from __future__ import annotations

from functools import partial

import pytest

from raftdjango.exceptions import CommitUncertain
from raftdjango.node.problems import ProblemKind
from raftdjango.node.write_lock.fairness import RECOVERY_PERIOD_S, SLOW_DELAY_THRESHOLD_S
from tests.raftdjango.node.write_lock.faults import elect
from tests.raftdjango.node.write_lock.slow_machines import (
    COMMIT_TIMEOUT_S,
    Traffic,
    keep_logs_off_the_loop,
    slow_applier,
    slow_log,
    starve,
)
from tests.support.advice import await_health, await_problem, carries_out
from tests.support.node.members import raftctl
from tests.support.node.nodes import command, insert, make_table, write
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

INTERVAL_S = 0.4
"""Two machines with this interval run five transactions per second in total."""


@pytest.fixture
def cluster(monkeypatch):
    """Three nodes with the default timeouts, led by `n1`."""
    keep_logs_off_the_loop(monkeypatch)
    with Cluster(3, election_timeout_ms=1000, heartbeat_ms=250) as cluster:
        cluster.version = make_table(cluster.start().await_newest_format().client("n1"))
        if cluster.leader() != "n1":
            elect(cluster, "n1")
        cluster.settle()
        yield cluster


def others_write(cluster, slow: str) -> list[Traffic]:
    """Run five transactions per second in total on two machines other than `slow`.

    If `slow` is "r1", add that replica first.
    """
    if slow == "r1":
        cluster.add_replica("r1", "n2")
        cluster.await_ready("r1")
    return [Traffic(cluster, name, INTERVAL_S) for name in cluster.names if name != slow][:2]


def await_slowness(cluster, name: str) -> str:
    def reason() -> str:
        return cluster.status(name)["not_ready_reason"]

    return wait_until(lambda: "The node is slow" in reason() and reason(), f"{name} to be slow")


def throughout(cluster, seconds: int, holds) -> None:
    for second in range(seconds):
        cluster.pass_time(1)
        assert holds(), f"not after {second + 1} s"


@pytest.mark.parametrize(
    ("slow", "name", "seconds"),
    [(slow_log, "n3", 0.5), (slow_applier, "r1", 0.8)],
)
def test_slow_machine_is_granted_the_lock(cluster, slow, name, seconds):
    others = others_write(cluster, name)
    slow(cluster, name, seconds)
    cluster.pass_time(5)
    own = Traffic(cluster, name, interval_s=8)
    cluster.pass_time(15)
    assert (len(own.waits), cluster.status(name)["ready"]) == (2, True)
    assert max(own.waits) < 3
    assert not any(traffic.failures for traffic in [own, *others])


@pytest.mark.parametrize(
    ("slow", "name", "seconds"),
    [(slow_log, "n3", 0.2), (slow_applier, "n1", 0.5), (slow_applier, "r1", 0.3)],
)
def test_a_busy_slow_machine_leaves_service_and_the_others_keep_their_pace(
    cluster, slow, name, seconds
):
    others = others_write(cluster, name)
    slow(cluster, name, seconds)
    own = Traffic(cluster, name, interval_s=0, workers=4)
    assert "s later than the other nodes" in await_slowness(cluster, name)
    assert not cluster.status(name)["may_serve_reads"]
    before = [len(traffic.waits) for traffic in [own, *others]]
    cluster.pass_time(10)
    turns = [
        len(traffic.waits) - count for traffic, count in zip([own, *others], before, strict=True)
    ]
    assert turns[0] > 0
    assert min(turns[1:]) >= 0.75 * 10 / INTERVAL_S


def test_slow_machine_is_not_throttled_if_it_is_the_only_writer(cluster):
    slow_log(cluster, "n3", 0.2)
    own = Traffic(cluster, "n3", interval_s=0, workers=4)
    cluster.pass_time(10)
    assert len(own.waits) >= 0.8 * 10 / 0.2


def test_slow_machine_stays_unready_until_its_disk_recovers(cluster):
    Traffic(cluster, "n1", 0.7)
    slow_log(cluster, "n3", 0.5)
    own = Traffic(cluster, "n3", interval_s=0, workers=2)
    await_slowness(cluster, "n3")
    own.finish()
    throughout(cluster, int(RECOVERY_PERIOD_S) + 5, lambda: not cluster.status("n3")["ready"])
    slow_log(cluster, "n3", 0)
    cluster.await_ready("n3")
    assert cluster.log_of("n3").count("is not ready. The node is slow") == 1


@carries_out(ProblemKind.SLOW_DISK)
def test_machine_too_slow_to_get_the_lock_is_reported_and_can_be_replaced(cluster):
    others = others_write(cluster, "n3")
    slow_log(cluster, "n3", 5)
    cluster.pass_time(1)
    own = Traffic(cluster, "n3", interval_s=60)
    cluster.pass_time(SLOW_DELAY_THRESHOLD_S + 3)
    health = cluster.status("n1")["health"]
    assert health["summary"].startswith(
        "Degraded: n3 is not ready. The node is slow: it applies writes"
    )
    assert "Check its disk" in wait_until(lambda: own.failures, "the end of the wait")[0]
    assert all(max(traffic.waits) < 4 and not traffic.failures for traffic in others)

    advice = await_problem(ProblemKind.SLOW_DISK, lambda: cluster.status("n1"))
    assert "stop the slow raftnode" in advice
    assert advice.endswith("raftctl replace n3' on another member.")
    cluster.stop("n3")
    raftctl(cluster, "n1", "replace", node="n3")
    cluster.lose_disk("n3")
    cluster.start("n3")
    await_health(*(partial(cluster.status, name) for name in cluster.names))


def test_a_slow_machine_serves_when_no_other_does(cluster):
    with_transactions = Traffic(cluster, "n1", INTERVAL_S)
    for name in ("n2", "n3"):
        slow_applier(cluster, name, 3)
    for name in ("n2", "n3"):
        await_slowness(cluster, name)
    with_transactions.finish()
    cluster.kill("n1")
    cluster.pass_time(6)
    throughout(cluster, 10, lambda: any(cluster.status(name)["ready"] for name in ("n2", "n3")))


def test_slowness_in_different_databases_leaves_a_machine_in_service(monkeypatch):
    """A machine is in service only if all of its databases are."""
    keep_logs_off_the_loop(monkeypatch)
    slow = {"default": "n1", "b": "n2", "c": "n3"}
    with Cluster(3, groups=list(slow), election_timeout_ms=1000, heartbeat_ms=250) as cluster:
        cluster.form()
        for group, name in slow.items():
            cluster.version = make_table(cluster.client("n1", group))
            slow_log(cluster, name, 3, group)
            Traffic(cluster, "n2" if name == "n1" else "n1", 1, group=group)
        served = []
        for _ in range(25):
            cluster.pass_time(1)
            served.append(sum(cluster.status(n, group)["ready"] for group, n in slow.items()))
        assert min(served) < 3
        # Several machines may go out of service at once, until each learns about the others.
        assert served.count(0) <= 3, served


def test_single_stall_does_not_mark_a_machine_as_slow(cluster):
    others_write(cluster, "n3")
    slow_applier(cluster, "n3", 8)
    cluster.pass_time(1)
    cluster["n3"].before_applying = None
    throughout(cluster, 12, lambda: cluster.status("n3")["ready"])


@pytest.mark.parametrize(("slow", "seconds"), [(slow_log, 1), (slow_applier, 1)])
def test_if_all_machines_are_slow_all_stay_ready_and_get_the_lock(cluster, slow, seconds):
    for name in cluster.names:
        slow(cluster, name, seconds)
    everywhere = [Traffic(cluster, name, interval_s=0) for name in cluster.names]
    throughout(cluster, 20, lambda: all(cluster.status(name)["ready"] for name in cluster.names))
    assert all(traffic.waits and max(traffic.waits) <= 5 * seconds for traffic in everywhere)


@pytest.mark.parametrize("syncs_s", [(2, 2, 2), (0, 3, 3)])
def test_syncs_longer_than_the_election_timeout_elect_a_leader_that_stays(cluster, syncs_s):
    for name, seconds in zip(cluster.names, syncs_s, strict=True):
        slow_log(cluster, name, seconds)
    cluster.kill("n1")
    cluster.start("n1")
    leader = cluster.leader()
    term = cluster.status(leader)["term"]
    traffic = Traffic(cluster, leader, 0, workers=2)
    throughout(cluster, 15, lambda: cluster.status(leader)["term"] == term)
    assert traffic.waits
    assert not traffic.failures


def test_a_node_whose_log_hangs_serves_reads_only_if_all_hang(cluster):
    def serving() -> list[bool]:
        return [cluster.status(name)["may_serve_reads"] for name in ("n1", "n2", "n3")]

    slow_log(cluster, "n3", 10_000)
    write(cluster, cluster.client("n1"), 1)
    cluster.pass_time(6)
    assert serving() == [True, True, False]
    for name in ("n1", "n2"):
        slow_log(cluster, name, 10_000)
    cluster.begin(write, cluster, cluster.client("n1"), 2)
    cluster.pass_time(6)
    assert serving() == [True, True, True]


def test_a_write_does_not_wait_for_ever_for_a_log_that_hangs(cluster):
    slow_log(cluster, "n3", 10_000)
    write(cluster, cluster.client("n2"), 1)
    client = cluster.client("n3")
    proposal = command(insert(cluster.version, 2, "late"), client=client)
    writing = cluster.begin(
        client.propose, *proposal, timeout_s=COMMIT_TIMEOUT_S, wait_while_applying=True
    )
    cluster.pass_time(COMMIT_TIMEOUT_S + 1)
    assert writing.done()
    with pytest.raises(CommitUncertain):
        writing.result()


@pytest.mark.slow
@pytest.mark.parametrize("needs_snapshot", [False, True])
def test_starved_machine_returns_without_delaying_the_others(cluster, needs_snapshot):
    cluster.stop("n3")
    if needs_snapshot:
        cluster.lose_database("n3")
    others = others_write(cluster, "n3")
    cluster.pass_time(3)
    cluster.start("n3")
    starve(cluster, "n3", 0.4)
    own = Traffic(cluster, "n3", interval_s=0, workers=6, hold_s=0.5)
    cluster.pass_time(20)
    for traffic in [own, *others]:
        traffic.waits.clear()
    cluster.pass_time(15)
    assert own.waits
    assert min(len(traffic.waits) for traffic in others) >= 0.75 * 15 / INTERVAL_S
    assert not any(traffic.failures for traffic in others)
    assert "The node is slow" in cluster.log_of("n3")


@pytest.mark.slow
@pytest.mark.parametrize("is_starved", [False, True])
def test_returning_machine_is_made_a_leader_unless_it_is_starved(is_starved):
    groups = ["default", "b", "c"]
    with Cluster(3, groups=groups, election_timeout_ms=1000, heartbeat_ms=250) as cluster:
        cluster.form().stop("n3")
        cluster.start("n3")
        if is_starved:
            starve(cluster, "n3", 0.4)
        cluster.pass_time(25)
        if is_starved:
            cluster.stop("n2")
            cluster.pass_time(2)
        leaders = {cluster.status("n1", group)["leader"] for group in groups}
        assert leaders == ({"n1"} if is_starved else {"n1", "n2", "n3"})


@pytest.mark.slow
def test_equally_overloaded_machines_stay_ready(cluster):
    rng = cluster.rng_of("appliers")
    for name in cluster.names:
        starve(cluster, name, 0.05)
        cluster[name].before_applying = lambda: cluster.pass_time(rng.expovariate(1 / 0.5))
        Traffic(cluster, name, interval_s=0, workers=4)
    for key in range(240):
        cluster.begin(write, cluster, cluster.client("n1"), key)
        cluster.pass_time(0.25)
    assert [name for name in cluster.names if "The node is slow" in cluster.log_of(name)] == []
