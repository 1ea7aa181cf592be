"""Tests of how replicas choose sources, including a thousand replicas under random faults.

Members and replicas are full raftnodes, except for the lightweight replicas of the `fleet` fixture.
"""

from __future__ import annotations

import itertools
import subprocess
import sys
from collections import Counter
from random import Random

import pytest

from raftdjango.formats.wire.tree_pb2 import ReportResponse
from raftdjango.node.replica.tree.branches import LISTED_MAX
from raftdjango.node.replica.tree.slots import SLOTS_MAX
from raftdjango.node.replica.tree.source_selector import ReplicaInfo, SourceSelector
from tests.support.node.nodes import make_table, write
from tests.support.node.replicas import (
    add_chain,
    await_path,
    compact,
    copies,
    not_applying,
    path,
    write_long_note,
)
from tests.support.simulated_nodes.clockwork import Violation
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.simulated_nodes.replicas import Fleet, Replica
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster():
    """Three members, of which `left` and `right` are the followers."""
    with Cluster(3) as cluster:
        cluster.version = make_table(cluster.start().await_newest_format().client("n1"))
        cluster.settle()
        cluster.left, cluster.right = cluster.followers()
        yield cluster


@pytest.fixture
def fleet(cluster) -> Fleet:
    return Fleet(cluster)


def keep_writing(cluster) -> None:
    """Commit an entry every second, so that a replica can fall behind."""

    def work(client) -> None:
        for key in itertools.count():
            write(cluster, client, key)
            cluster.pass_time(1)

    cluster.begin(work, cluster.client(cluster.leader()))


def way(replica: Replica) -> list[str]:
    return [node.name for node in reversed(replica.way_up())]


def problem(cluster, name: str) -> str:
    return cluster.status(name)["replica"]["problem"]


def moves(cluster, *names: str) -> list[int]:
    """Return how often each of these replicas has started to follow a source."""
    return [cluster.log_of(name).count(" is now following ") for name in names]


def shown(cluster) -> dict:
    return cluster.status(cluster.leader())["replicas"]


@pytest.mark.slow
def test_replicas_that_start_together_form_a_tree_and_ask_the_leader_once_each(cluster, fleet):
    leader = cluster.leader()
    replicas = [fleet.add(f"r{n}", leader) for n in range(100)]
    for _ in range(40):
        cluster.pass_time(1)
        assert max(fleet.followers().values()) < 2 * SLOTS_MAX
        assert not fleet.followers()[leader]
    assert not any(replica.choice.problem for replica in replicas)
    assert max(fleet.followers().values()) == SLOTS_MAX
    assert max(len(way(replica)) for replica in replicas) <= 3
    assert fleet.asked_leader == fleet.counts["copies"] == shown(cluster)["count"] == 100


def dead(cluster, seconds: float):
    cluster.kill("hub")
    cluster.pass_time(seconds)
    yield
    cluster.start("hub")


def hanging(cluster, seconds: float):
    cluster["hub"].process.paused = True
    cluster.pass_time(seconds)
    yield
    cluster["hub"].process.resume()


def lagging(cluster, seconds: float):
    with not_applying(cluster, "hub"):
        cluster.pass_time(seconds)
        yield


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "seconds"), [(dead, 2), (hanging, 6), (lagging, 16)])
def test_a_replica_leaves_a_bad_source_with_its_branch_and_returns(cluster, fault, seconds):
    add_chain(cluster, cluster.left, "hub", "r1", "r2")
    keep_writing(cluster)
    middle, leaf = moves(cluster, "r1", "r2")
    for _ in fault(cluster, seconds):
        assert path(cluster, "r2") in ([cluster.left, "r1"], [cluster.right, "r1"])
        assert moves(cluster, "r1", "r2") == [middle + 1, leaf]
    home = [cluster.left, "hub", "r1"]
    wait_until(lambda: path(cluster, "r2") == home and not problem(cluster, "r1"), "r1", 60)


def test_a_replica_leaves_a_source_that_answers_but_gives_no_entries(cluster, fleet):
    sources = {"hub": cluster.left, "r1": "hub", "r2": "r1"}
    _, replica, leaf = itertools.starmap(fleet.add, sources.items())
    cluster.pass_time(30)
    assert way(leaf) == [cluster.left, "hub", "r1"]
    before = fleet.counts["moves"]
    fleet.broken_feeds.add("hub")
    cluster.pass_time(2)
    assert (way(leaf), fleet.counts["moves"]) == ([cluster.left, "r1"], before + 1)
    fleet.broken_feeds.clear()
    wait_until(lambda: "hub" in way(leaf) and not replica.choice.problem, "r1 to return", 60)


def test_replicas_leave_a_member_that_becomes_the_leader_or_is_partitioned_from_it(cluster):
    for name in (cluster.left, cluster.right):
        add_chain(cluster, name, f"{name}-top", f"{name}-leaf")
    cluster.kill(former := cluster.leader())
    leader = cluster.leader()
    cluster.start(former).await_ready(former)
    cluster.pass_time(3)
    member, *rest = path(cluster, f"{leader}-leaf")
    assert member != leader
    assert rest == [f"{leader}-top"]
    for name in cluster.names:
        cluster.network.cut_between(member, name)
    cluster.pass_time(7)
    assert path(cluster, f"{leader}-leaf") == [*set(cluster.names) - {leader, member}, *rest]


def test_large_branch_takes_the_slot_of_a_small_one(cluster, fleet):
    top = fleet.add("top", cluster.right)
    cluster.pass_time(10)
    for number in range(SLOTS_MAX):
        fleet.add(f"small{number}", cluster.left)
        fleet.add(f"r{number}", "top")
    cluster.pass_time(20)
    assert (way(top), fleet.followers()[cluster.left]) == ([cluster.right], SLOTS_MAX)
    cluster.kill(cluster.right)
    cluster.pass_time(20)
    assert (way(top), fleet.followers()[cluster.left]) == ([cluster.left], SLOTS_MAX)


def test_replica_moves_up_to_a_free_slot(cluster, fleet):
    replicas = [fleet.add(f"r{n}", cluster.left) for n in range(SLOTS_MAX + 1)]
    cluster.pass_time(40)
    (last,) = (replica for replica in replicas if len(way(replica)) == 2)
    next(replica for replica in replicas if replica not in {last, last.source}).kill()
    cluster.pass_time(10)
    assert way(last) == [cluster.left]


def test_a_hub_that_returns_does_not_go_beneath_the_replicas_that_wait_for_it(cluster, fleet):
    replicas = [fleet.add(f"r{n}", "hub", cluster.left) for n in range(SLOTS_MAX)]
    cluster.pass_time(20)
    hub = fleet.add("hub", cluster.left)
    cluster.pass_time(20)
    assert way(hub)
    assert not set(hub.way_up()) & set(replicas)


@pytest.mark.slow
def test_nobody_moves_while_no_member_has_a_leader(cluster):
    add_chain(cluster, cluster.left, "r1", "r2")
    before = moves(cluster, "r1", "r2")
    cluster.network.cut |= set(itertools.permutations(cluster.names, 2))
    cluster.pass_time(60)
    assert moves(cluster, "r1", "r2") == before
    assert problem(cluster, "r2") == "has a source that is not up to date"


def test_a_replica_that_reaches_only_the_leader_follows_it(cluster):
    leader = cluster.leader()
    for name in cluster.followers():
        cluster.network.cut_between("r1", name)
    cluster.add_replica("r1", follow=leader)
    cluster.pass_time(15)
    assert (path(cluster, "r1"), problem(cluster, "r1")) == ([leader], "")
    cluster.network.heal()
    wait_until(lambda: path(cluster, "r1") in ([cluster.left], [cluster.right]), "r1 to move", 30)


def test_a_sole_member_feeds_one_replica_which_feeds_the_others():
    with Cluster(1) as cluster:
        cluster.form()
        for number in range(5):
            cluster.add_replica(f"r{number}", follow="n1")
        cluster.pass_time(20)
        assert Counter(row["depth"] for row in shown(cluster)["tree"]) == {0: 1, 1: 1, 2: 4}


def test_replicas_that_can_feed_nobody_crowd_the_followers(cluster, fleet):
    replicas = [fleet.add(f"r{n}", cluster.left, feeds=False) for n in range(3 * SLOTS_MAX)]
    cluster.pass_time(20)
    assert not any(replica.choice.problem for replica in replicas)
    assert fleet.followers().keys() == {cluster.left, cluster.right}


def test_replica_prefers_source_that_needs_no_snapshot(cluster, monkeypatch):
    add_chain(cluster, cluster.left, "r1")
    applied_index = cluster.status("r1")["applied_index"]
    cluster.kill("r1")
    for key in range(4):
        write_long_note(cluster, cluster.left, key)
    cluster.settle()
    cluster.kill(cluster.right)  # A member that is down does not compact its log.
    compact(cluster, monkeypatch, cluster.left, beyond=applied_index + 1)
    cluster.start(cluster.right).settle()
    cluster.start("r1").await_ready("r1")
    await_path(cluster, "r1", cluster.left)
    cluster.settle()
    assert copies(cluster) == [1]
    assert "no longer has the entries" not in cluster.log_of("r1")


def branches_lose_their_members(cluster, fleet) -> list[Replica]:
    """Build pairs of branches whose roots may follow each other's leaves, and kill all members.

    The leaves report at different times, so in at least one pair they are still unaware of the
    loss.
    """
    pairs = range(5)
    tops = [fleet.add(f"a{n}", cluster.left, f"d{n}") for n in pairs]
    tops += [fleet.add(f"c{n}", cluster.right, f"b{n}") for n in pairs]
    cluster.pass_time(10)
    for n in pairs:
        fleet.add(f"b{n}", f"a{n}")
        fleet.add(f"d{n}", f"c{n}")
        cluster.pass_time(1 / len(pairs))
    cluster.pass_time(10)
    assert all(len(way(top)) == 1 for top in tops)
    cluster.kill()
    for top in tops:
        top.lose_feed()
    cluster.pass_time(30)
    return fleet.replicas


def test_partitioned_branches_form_no_cycle_and_report_a_problem(cluster, fleet):
    replicas = branches_lose_their_members(cluster, fleet)
    assert all(replica.choice.problem for replica in replicas)
    cluster.start()
    cluster.pass_time(20)
    assert not any(replica.choice.problem for replica in replicas)


def test_partitioned_branches_form_a_cycle_without_stamps(cluster, fleet, monkeypatch):
    monkeypatch.setattr(SourceSelector, "_has_higher_sequence", lambda self, answer: True)
    with pytest.raises(Violation, match="a cycle"):
        branches_lose_their_members(cluster, fleet)


@pytest.mark.slow
def test_tree_counts_replicas_lists_problems_and_forgets_dead_replicas(cluster, fleet):
    replicas = [fleet.add(f"r{n}", cluster.left) for n in range(100)]
    cluster.pass_time(30)
    keep_writing(cluster)
    deepest = max(replicas, key=lambda replica: len(way(replica)))
    deepest.is_stuck = True
    cluster.pass_time(15)
    tree = shown(cluster)
    assert (tree["count"], tree["behind"]) == (100, 1)
    assert len(tree["tree"]) <= 2 * (1 + LISTED_MAX)
    (row,) = (row for row in tree["tree"] if row["problem"])
    assert (row["id"], row["source"]) == (deepest.name, way(deepest)[-1])
    assert row["problem"] == "is behind"
    assert row["lag"] == tree["lag_max"] > 5
    for replica in replicas:
        replica.kill()
    cluster.pass_time(7)
    assert shown(cluster) == {"count": 0, "behind": 0, "lag_max": 0, "tree": []}


def test_probe_of_a_hanging_node_does_not_keep_a_replica_from_a_full_source():
    info = ReplicaInfo(1, 1, "", {"n1": "http://n1", "n2": "http://n2"})
    selector = SourceSelector("r1", "", [], lambda: info, Random(0))
    full = ReportResponse(name="n1", member="n1", sequence=9, has_slot=False)
    for tenths in range(50):
        for url, _ in selector.step(tenths / 10):
            if url == "http://n1":
                selector.on_response(url, full, tenths / 10)
    assert selector.source == "http://n1"


def test_malformed_replica_report_is_rejected(fleet):
    for node in (fleet.members[0], fleet.add("r1", "n2")):
        with pytest.raises(ValueError, match="not a valid replica report"):
            node.answer(b"\xff\xff")


@pytest.mark.slow
def test_a_thousand_replicas_converge_and_change_no_message_between_members():
    command = [
        sys.executable,
        "-m",
        "tests.support.simulated_nodes.with_replicas",
        "1",
        "--seconds",
        "8",
    ]
    done = subprocess.run([*command, "--jobs", "1"], check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "the same without replicas" in done.stdout
