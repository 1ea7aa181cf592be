"""A grant that claims to be a proof covers every earlier write (docs/internals/read-index.md)."""

from __future__ import annotations

import pytest

from raftcore.messages import AppendEntries, ReadIndex, TimeoutNow
from raftdjango.formats.entries import ChangeMember, MemberRole
from raftdjango.formats.wire.peer_pb2 import LockMessage
from tests.raftdjango.node.write_lock.faults import (
    deliver,
    elect,
    hold_back,
    is_lock_message,
    overhear,
)
from tests.raftdjango.node.write_lock.workers import MOMENT_S, Workers
from tests.support.node.nodes import NODE_TIMEOUT_S, command, lock, make_table, member, write
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

ROUND_TRIP_S = 0.008


@pytest.fixture
def cluster(request):
    """A cluster that `n1` leads. The parameter is its size."""
    with Cluster(getattr(request, "param", 3)) as cluster:
        cluster.version = make_table(cluster.start().await_newest_format().client("n1"))
        cluster.proposed = set()
        if cluster.leader() != "n1":
            elect(cluster, "n1")
        cluster.settle()
        yield cluster


def is_proof(cluster, name: str, *keys: int) -> bool:
    """Take and release a lock, and return whether its grant was a proof."""
    client = cluster.client(name)
    state = lock(client, b"on " + name.encode(), *keys)
    client.unlock(b"on " + name.encode())
    assert state.granted
    return state.is_proof


def set_role(cluster, name: str, role: MemberRole) -> None:
    client = cluster.client("n1")
    change = ChangeMember(member(cluster.status("n1"), name)["member"], role=role)
    client.propose(*command(change, client=client), timeout_s=NODE_TIMEOUT_S)
    is_voter = role is MemberRole.VOTER
    wait_until(lambda: member(cluster.status("n1"), name)["voter"] == is_voter, "the new role")
    cluster.settle()


def replace_leader(cluster, successor: str, *unaware: str) -> None:
    """Let `successor` lead and write a note, before `n1` and the `unaware` nodes can suspect it.

    A late `TimeoutNow` from an abandoned leadership transfer has this effect.
    """
    minority = {"n1", *unaware}
    state = cluster["n1"].group().state
    timeout_now = TimeoutNow(state.term, state.node_id)
    cluster.network.lose(
        lambda sender, to, item: (
            (sender in minority) != (to in minority) and type(item) is not TimeoutNow
        )
    )
    cluster.network.send("n1", successor, timeout_now)
    cluster.pass_time(MOMENT_S)
    # Skip the successor's wait for the minority's lock reports, which would let `n1` time out.
    manager = cluster[successor].group().raft.locks.manager
    for name in minority:
        cluster[successor].process.run(manager.forget_node, name)
    write(cluster, cluster.client(successor), 1)


# -- Which grants are proofs -----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cluster", "proving"), [(1, ["n1"]), (2, ["n2"]), (3, ["n2", "n3"])], indirect=["cluster"]
)
def test_a_grant_is_a_proof_where_the_node_and_the_leader_are_a_quorum(cluster, proving):
    assert [name for name in cluster.names if is_proof(cluster, name)] == proving


def test_a_proof_takes_one_round_trip_and_no_read_index(cluster):
    cluster.network.delay_s = lambda: ROUND_TRIP_S / 2
    client = cluster.client("n2")
    client.cluster_time_ms()
    requests = overhear(cluster, ReadIndex)
    began = cluster.now
    assert lock(client, b"t").is_proof
    assert (round((cluster.now - began) / ROUND_TRIP_S), requests) == (1, [])


def test_a_grant_of_rows_is_no_proof(cluster):
    write(cluster, cluster.client("n1"), 1)
    assert not is_proof(cluster, "n2", 1)


@pytest.mark.parametrize("cluster", [4], indirect=True)
def test_proofs_follow_the_membership(cluster):
    assert not is_proof(cluster, "n2")
    set_role(cluster, "n4", MemberRole.OBSERVER)
    assert (is_proof(cluster, "n2"), is_proof(cluster, "n4")) == (True, False)
    set_role(cluster, "n4", MemberRole.VOTER)
    assert not is_proof(cluster, "n2")


# -- Grants of a replaced leader -------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cluster", "name", "successor"), [(3, "n1", "n2"), (5, "n2", "n3")], indirect=["cluster"]
)
def test_a_stale_grant_to_a_voter_is_no_proof(cluster, name, successor):
    replace_leader(cluster, successor, name)
    assert (is_proof(cluster, name), cluster.rows(name)) == (False, [])


@pytest.mark.parametrize("cluster", [4], indirect=True)
def test_a_stale_grant_to_an_observer_is_no_proof(cluster):
    set_role(cluster, "n4", MemberRole.OBSERVER)
    replace_leader(cluster, "n2", "n4")
    assert (is_proof(cluster, "n4"), cluster.rows("n4")) == (False, [])


def test_a_follower_of_three_has_left_a_replaced_leader(cluster):
    replace_leader(cluster, "n2")
    assert (is_proof(cluster, "n3"), len(cluster.rows("n3"))) == (True, 1)


# -- Grants that take longer -----------------------------------------------------------------------


def test_a_grant_from_the_queue_covers_the_writes_of_earlier_holders(cluster):
    first, second = Workers(cluster, "n2"), Workers(cluster, "n2")
    first.take(b"first")
    assert not second.take(b"second")
    first.write(b"first")
    state = second.answered[b"second"]
    assert (state.is_proof, state.index) == (True, first.ends[b"first"])


def test_a_follower_that_is_behind_gets_its_proof_only_with_the_entries(cluster):
    late = hold_back(cluster, lambda sender, to, item: to == "n2" and type(item) is AppendEntries)
    write(cluster, cluster.client("n1"), 1)
    workers = Workers(cluster, "n2")
    assert not workers.take(b"t")
    cluster.network.heal()
    deliver(cluster, late)
    assert (workers.answered[b"t"].is_proof, len(cluster.rows("n2"))) == (True, 1)


@pytest.mark.parametrize("event", ["election", "transfer", "restart"])
def test_a_request_that_outlasts_its_leader_or_raftnode_gets_a_new_proof(cluster, event):
    late = hold_back(cluster, lambda sender, to, item: is_lock_message(item, LockMessage.GRANTED))
    workers = Workers(cluster, "n2")
    assert not workers.take(b"t")
    if event == "election":
        elect(cluster, "n3")
    elif event == "transfer":
        cluster["n1"].process.run(cluster["n1"].group().raft.leadership.begin_handover)
        wait_until(lambda: cluster.leader() != "n1", "the transfer")
    else:
        cluster.kill("n2")
        cluster.start("n2")
    cluster.network.heal()
    deliver(cluster, late)
    wait_until(lambda: workers.has(b"t"), "the grant")
    state = workers.answered[b"t"]
    leader = cluster.leader()
    assert (state.is_proof, state.index) == (leader != "n2", cluster.status(leader)["last_index"])


def test_a_replica_gets_the_proof_of_the_follower_that_is_its_source(cluster):
    cluster.add_replica("r1", "n2")
    cluster.await_ready("r1")
    write(cluster, cluster.client("n1"), 1)
    assert (is_proof(cluster, "r1"), len(cluster.rows("r1"))) == (True, 1)
