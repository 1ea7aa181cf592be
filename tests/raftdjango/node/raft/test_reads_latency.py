"""What a consistent read costs on three raftnodes, measured in messages and on virtual time."""

from __future__ import annotations

import pytest

from raftcore.messages import AppendEntries, TimeoutNow
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.node.raft.proposals.pending import SWEEP_INTERVAL_S
from tests.support.node.nodes import NODE_TIMEOUT_S, Writer, make_table
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until

ROUND_TRIP_S = 0.008
"""Less than half of the leader's batching interval, so that a wait for a batch stands out."""
OVERHEAD_S = 0.002
"""An allowance for the simulated socket and threads."""


@pytest.fixture
def cluster():
    with Cluster(3, election_timeout_ms=1000, heartbeat_ms=150) as cluster:
        cluster.version = make_table(cluster.start().await_newest_format().client("n1"))
        cluster.settle()
        cluster.network.delay_s = lambda: ROUND_TRIP_S / 2
        yield cluster


def connect(cluster, name):
    client = cluster.client(name)
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    return client


def read_s(cluster, client):
    """Return the virtual time that a consistent read takes."""
    began = cluster.now
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    return cluster.now - began


@pytest.mark.parametrize("writing", ["no node", "the leader", "every node"])
def test_read_takes_one_round_trip_and_sees_every_acknowledged_write(cluster, writing):
    names = {"no node": [], "the leader": [cluster.leader()], "every node": cluster.names}[writing]
    writers = [Writer(cluster, name, first=10_000 * n) for n, name in enumerate(names, 1)]
    for name in cluster.names:
        client = connect(cluster, name)
        for pause_ms in range(1, 9):
            cluster.pass_time(pause_ms / 1000)
            acknowledged = {key for writer in writers for key in writer.acknowledged}
            assert ROUND_TRIP_S <= read_s(cluster, client) < ROUND_TRIP_S + OVERHEAD_S
            assert acknowledged <= {key for key, _ in cluster.rows(name)}
    assert all(writer.finish() for writer in writers)


def test_read_does_not_wait_for_a_read_in_flight(cluster):
    for name in cluster.names:
        reads = []
        for client in [connect(cluster, name) for _ in range(4)]:
            reads.append(cluster.begin(read_s, cluster, client))
            cluster.pass_time(ROUND_TRIP_S / 5)
        for read in reads:
            assert ROUND_TRIP_S <= read.result() < ROUND_TRIP_S + OVERHEAD_S


def count_during(cluster, is_counted, action):
    """Return how many of the items that the nodes send during `action` satisfy `is_counted`."""
    counted = []
    cluster.network.lose(lambda sender, to, item: counted.append(is_counted(item)))
    action()
    cluster.network.heal()
    return sum(counted)


def test_occasional_reads_on_followers_leave_their_entries_batched(cluster):
    cluster.network.delay_s = lambda: 0.001
    clients = [connect(cluster, name) for name in cluster.followers()]
    cluster.pass_time(1.5)
    writer = Writer(cluster, cluster.leader(), first=1)

    def is_append(item):
        return isinstance(item, AppendEntries)

    def read_then_wait():
        for client in clients:
            client.refresh(timeout_s=NODE_TIMEOUT_S)
        cluster.pass_time(0.2)

    without_reads = count_during(cluster, is_append, lambda: cluster.pass_time(0.2))
    with_reads = count_during(cluster, is_append, read_then_wait)
    writer.finish()
    assert with_reads < 1.2 * without_reads


def test_a_read_needs_one_pair_of_messages(cluster):
    cluster.network.delay_s = lambda: 0.0005
    for name in cluster.names:
        client = connect(cluster, name)
        cluster.network.sent.clear()
        for _ in range(50):
            client.refresh(timeout_s=NODE_TIMEOUT_S)
        sent = cluster.network.sent
        assert sent["Heartbeat"] + sent["ReadIndex"] <= 60


def test_read_fails_within_one_sweep_of_its_deadline(cluster):
    name = cluster.followers()[0]
    client = connect(cluster, name)
    cluster.pass_time(3)  # An idle group sweeps less often.
    cluster.network.isolate(name)
    began = cluster.now
    with pytest.raises(ClusterUnavailable, match="could not catch up before the timeout"):
        client.refresh(timeout_s=2)
    assert cluster.now - began < 2 + SWEEP_INTERVAL_S + OVERHEAD_S


@pytest.mark.parametrize("end", ["isolate", "transfer"])
def test_waiting_reads_complete_as_soon_as_there_is_a_new_leader(cluster, end):
    old = cluster.leader()
    readers = cluster.followers() if end == "isolate" else cluster.names
    states = [cluster[name].group().state for name in readers]
    term = states[0].term
    clients = [connect(cluster, name) for name in readers]
    if end == "isolate":
        cluster.network.isolate(old)
    else:
        # The reads are lost, so they still wait when the term ends.
        cluster.network.lose(
            lambda sender, to, item: (
                getattr(item, "term", None) == term and not isinstance(item, TimeoutNow)
            )
        )
        cluster[old].process.run(cluster[old].group().raft.leadership.begin_handover)

    def finished_at(client):
        client.refresh(timeout_s=NODE_TIMEOUT_S)
        return cluster.now

    reads = [cluster.begin(finished_at, client) for client in clients]
    while not any(state.leader == state.node_id and state.term > term for state in states):
        cluster.pass_time(0.001)
    elected_at = cluster.now
    # The new leader commits its first entry, and then has its own reads confirmed.
    assert max(read.result() for read in reads) < elected_at + 2 * ROUND_TRIP_S + OVERHEAD_S


def test_stopping_node_serves_reads_while_it_hands_over(cluster):
    old = cluster.leader()
    client = connect(cluster, old)
    state = cluster[old].group().state
    cluster.network.lose(lambda sender, to, item: isinstance(item, TimeoutNow))
    cluster[old].stop()
    wait_until(lambda: state.stopping, "the handover to begin")
    assert read_s(cluster, client) < ROUND_TRIP_S + OVERHEAD_S
