"""Consistent reads use the core's read index, and are retried until their deadline."""

from __future__ import annotations

from typing import Any

import pytest

from raftcore.effects import ReadReady, ReadRefused
from raftcore.messages import ReadIndex, ReadIndexResponse
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.wire.peer_pb2 import Batch
from raftdjango.node.limits import WAITING_READS_MAX
from raftdjango.node.link.batches import (
    BatchAssembler,
    decode_batch,
    encode_batch,
    encode_fragments,
)
from raftdjango.node.link.lanes import CONTROL_ITEM_TYPES
from raftdjango.node.raft.proposals.pending import FailureReason, RequestFailure
from raftdjango.node.raft.reads import IndexReads
from tests.support.node.nodes import NODE_TIMEOUT_S, write
from tests.support.waiting import wait_until


class FakeGroup:
    """A fake group whose core the test controls."""

    def __init__(self) -> None:
        self.node_id = "me"
        self.leader: str | None = "n1"
        self.term = 1
        self.applied_index = self.commit_index = 0
        self.time = 100.0
        self.last_id = 0
        self.asked: list[int] = []
        self.entries: list[Any] = []
        """The callbacks of the reads that wait for a barrier entry."""
        self.holder = ""
        self.reads = IndexReads(self, self, self, self, self)
        self.reads.open()

    def now(self) -> float:
        return self.time

    def sqlite_lock_holder(self) -> str:
        return self.holder

    def read_index(self) -> int:
        self.last_id += 1
        self.asked.append(self.last_id)
        return self.last_id

    def refresh(self, *, deadline: float, on_refreshed: Any) -> None:
        """Stand in for `BarrierReads.refresh()`."""
        self.entries.append(on_refreshed)

    def ask(self, timeout_s: float = 10.0, **how: Any) -> list[Any]:
        got: list[Any] = []
        self.reads.refresh(deadline=self.time + timeout_s, on_refreshed=got.append, **how)
        return got

    def ready(self, index: int) -> None:
        """Answer all pending read index requests with `index`, which has been applied."""
        self.applied_index = max(self.applied_index, index)
        asked, self.asked = self.asked, []
        self.reads.on_outcomes([ReadReady(number, index) for number in asked])

    def reject(self, reason: Any) -> None:
        asked, self.asked = self.asked, []
        self.reads.on_outcomes([ReadRefused(number, reason) for number in asked])

    def pass_time(self, seconds: float) -> None:
        self.time += seconds
        self.reads.sweep()

    def lead(self, leader: str | None, term: int) -> None:
        self.leader = leader
        self.term = term
        self.reads.on_leader()


@pytest.fixture
def view() -> FakeGroup:
    return FakeGroup()


def test_each_read_requests_read_index_and_returns_applied_index(view):
    first, second = view.ask(), view.ask()
    assert len(view.asked) == 2
    assert (first, second) == ([], [])
    view.applied_index = 7
    view.ready(5)
    assert (first, second) == ([7], [7])
    assert len(view.reads) == 0


@pytest.mark.parametrize("reason", ["no leader", "leader lost", "no answer"])
def test_rejected_read_is_retried_at_the_next_sweep(view, reason):
    got = view.ask()
    view.reject(reason)
    assert (got, view.asked) == ([], [])
    view.pass_time(0.05)
    view.ready(3)
    assert got == [3]


def test_a_read_waits_until_there_is_a_leader(view):
    view.lead(None, 2)
    got = view.ask()
    view.pass_time(0.05)
    assert view.asked == []
    view.lead("n2", 2)
    assert len(view.asked) == 1
    view.ready(9)
    assert got == [9]


def test_read_that_is_rejected_after_a_new_leader_is_known_is_retried_at_once(view):
    got = view.ask()
    view.lead("n2", 2)
    view.reject("leader lost")
    view.ready(9)
    assert got == [9]


def test_a_read_waits_until_the_cluster_has_formed(view):
    reads = view.reads = IndexReads(view, view, view, view, view)
    got = view.ask()
    view.pass_time(0.05)
    assert view.asked == []
    reads.open()
    view.ready(1)
    assert got == [1]


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        ({}, "The leader, n1, did not respond"),
        ({"leader": None}, "No leader is known"),
        ({"leader": "me"}, "a majority has not confirmed"),
        ({"commit_index": 3}, "not yet applied 3 committed entries"),
        ({"holder": "process 7"}, "write lock is held by process 7"),
    ],
)
def test_timed_out_read_reports_the_cause(view, state, reason):
    got = view.ask(timeout_s=1.0)
    for name, value in state.items():
        setattr(view, name, value)
    view.pass_time(0.9)
    assert got == []
    view.pass_time(0.2)
    assert got[0].reason is FailureReason.UNAVAILABLE
    assert got[0].message.startswith("Node me could not catch up before the timeout")
    assert reason in got[0].message
    view.ready(5)
    assert len(got) == 1, "an outcome that comes later is ignored"


def test_read_awaiting_retry_times_out_at_its_deadline(view):
    got = view.ask(timeout_s=1.0)
    view.lead(None, 2)
    view.reject("leader lost")
    view.pass_time(1.1)
    assert "No leader is known" in got[0].message
    assert len(view.reads) == 0


def test_stopping_node_fails_all_reads(view):
    rejection = RequestFailure(FailureReason.STOPPING, "bye")
    asked = view.ask()
    view.lead(None, 2)
    parked = view.ask()
    view.reads.close(rejection)
    assert asked == parked == view.ask() == [rejection]


def test_read_over_the_limit_is_rejected_as_busy(view):
    for _ in range(WAITING_READS_MAX):
        view.ask()
    assert view.ask()[0].reason is FailureReason.BUSY
    view.ready(1)
    assert view.ask() == []
    view.reject("busy")
    assert len(view.reads) == 0


def test_failing_callback_does_not_affect_other_reads(view, caplog):
    view.reads.refresh(deadline=view.time + 1, on_refreshed=lambda end: 1 / 0)
    got = view.ask()
    view.ready(2)
    assert got == [2]
    assert "Could not deliver the result" in caplog.text


def test_read_by_entry_uses_a_barrier(view):
    view.ask(by_entry=True)
    assert (view.asked, len(view.entries)) == ([], 1)


# -- between peers ---------------------------------------------------------------------------------

QUESTION = ReadIndex(term=3, follower="n2", request=5)
ANSWER = ReadIndexResponse(term=3, leader="n1", request=5, granted=True, index=9)


def test_read_index_messages_survive_batching_and_use_control_lane():
    items = [QUESTION, ANSWER]
    assert decode_batch(Batch.FromString(encode_batch(items))) == items
    (piece,) = encode_fragments(items)
    assert BatchAssembler(1000).add(Batch.FromString(piece).fragment) == items
    assert all(type(item) in CONTROL_ITEM_TYPES for item in items)


def test_read_index_messages_use_the_newer_raft_field():
    batch = Batch.FromString(encode_batch([QUESTION, ANSWER]))
    batch.ClearField("newer_raft")
    assert batch == Batch()


# -- three nodes -----------------------------------------------------------------------------------


def test_a_refresh_shows_what_was_committed_elsewhere_and_writes_nothing(cluster):
    reader = cluster.followers()[0]
    writer = cluster.client(cluster.leader())
    client = cluster.client(reader)
    for key in range(1, 20):
        written = write(cluster, writer, key)
        assert client.refresh(timeout_s=NODE_TIMEOUT_S) == written.log_index
        assert len(cluster.rows(reader)) == key
    for name in cluster.names:
        assert cluster.client(name).refresh(timeout_s=NODE_TIMEOUT_S) == written.log_index
    assert cluster.status(cluster.leader())["last_index"] == written.log_index


def test_partitioned_leader_serves_no_stale_consistent_read(cluster):
    isolated = cluster.leader()
    client = cluster.client(isolated)
    rest = [name for name in cluster.names if name != isolated]
    cluster.network.isolate(isolated)
    cluster.leader(*rest)
    write(cluster, cluster.client(rest[0]), 1)
    with pytest.raises(ClusterUnavailable, match="could not catch up before the timeout"):
        client.refresh(timeout_s=0.2)
    assert cluster.rows(isolated) == []
    cluster.network.heal()
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    assert cluster.rows(isolated) == [(1, "note 1")]


def test_status_counts_waiting_reads(cluster):
    alone = cluster.followers()[0]
    for name in [name for name in cluster.names if name != alone]:
        cluster.kill(name)
    client = cluster.client(alone)
    asking = cluster.begin(client.refresh, timeout_s=2)
    wait_until(lambda: cluster.status(alone)["queues"]["reads"] == 1, "the read to wait")
    with pytest.raises(ClusterUnavailable):
        asking.result()
    assert cluster.status(alone)["queues"]["reads"] == 0


def test_a_refresh_outlives_the_loss_of_the_leader(cluster):
    lost = cluster.leader()
    client = cluster.client(cluster.followers()[0])
    cluster.kill(lost)
    assert client.refresh(timeout_s=NODE_TIMEOUT_S)
