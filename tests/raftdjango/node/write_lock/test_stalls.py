"""A holder keeps its lock if a raftnode stalls for well under the election timeout."""

from __future__ import annotations

import pytest

from raftdjango.formats.wire.peer_pb2 import LockMessage
from raftdjango.node.write_lock.leader import LockManager
from tests.support.node.nodes import asking, write
from tests.support.waiting import wait_until


class Leader:
    """A leader that has granted the write lock to a process on n2."""

    last_index = 0

    def __init__(self, election_timeout_s: float) -> None:
        self.time = 0.0
        self.manager = LockManager(self, lambda to, message: None, election_timeout_s)
        self.grant()

    def grant(self) -> None:
        take = LockMessage(token=b"t", kind=LockMessage.ACQUIRE, request_number=1, holder="a test")
        self.manager.on_message("n2", take)

    def now(self) -> float:
        return self.time

    def may_be_deposed(self) -> bool:
        return False

    def holds_after(self, *sweeps_s: float) -> bool:
        """Sweep after each interval, and return whether the process still holds the lock."""
        for seconds in sweeps_s:
            self.time += seconds
            self.manager.sweep()
        return self.manager.holder == b"t"


@pytest.mark.parametrize(("election_timeout_s", "sweeps"), [(0.3, 8), (1, 8), (5, 40)])
def test_node_may_be_silent_for_the_election_timeout_but_at_least_a_second(
    election_timeout_s, sweeps
):
    leader = Leader(election_timeout_s)
    assert leader.holds_after(*[0.125] * (sweeps - 1))
    assert not leader.holds_after(0.125)


def test_stalled_leader_reads_confirmations_before_expiring_locks():
    leader = Leader(1)
    assert leader.holds_after(0.125, 0.875)
    leader.manager.on_message("n2", LockMessage(token=b"t", kind=LockMessage.HOLD))
    assert leader.holds_after(0.125)


def test_a_leader_that_is_always_late_still_ends_the_locks_of_a_silent_node():
    assert not Leader(1).holds_after(1, 1)


@pytest.mark.parametrize(("earlier_s", "sweeps_s"), [((), (0.05, 0.96)), ((0.5,), (1.01,))])
def test_a_time_without_locks_does_not_count_as_a_stall(earlier_s, sweeps_s):
    """The node does not sweep its lock manager while there are no locks."""
    leader = Leader(1)
    assert leader.holds_after(*earlier_s)
    leader.manager.on_message("n2", LockMessage(token=b"t", kind=LockMessage.END))
    leader.time += 60
    leader.grant()
    assert leader.holds_after(*sweeps_s)


def test_a_deposed_leader_that_resumes_does_not_grant_the_write_lock(cluster, n1):
    """The lock would let a request skip its wait, and miss the new leader's write."""
    cluster.network.isolate("n1")
    cluster["n1"].process.paused = True
    cluster.leader("n2", "n3")
    write(cluster, cluster.client("n2"), 1)
    cluster["n1"].process.resume()
    assert cluster.status("n1")["role"] == "leader"
    assert not n1.take(b"reader")
    cluster.network.heal()
    wait_until(lambda: n1.has(b"reader"), "the new leader's grant")
    assert cluster.rows("n1") == cluster.rows("n2") != []


def test_a_repeated_request_survives_the_end_of_its_first_connection(cluster, n2, n3):
    """A client reconnects if its raftnode is paused, and the node then sees both connections."""
    assert n3.take(b"holder")
    abandoned = cluster.client("n2")
    assert abandoned.lock(asking(b"waiter"), timeout_s=1).waiting
    assert not n2.take(b"waiter")
    abandoned.close()
    n3.end(b"holder")
    cluster.pass_time(1)
    assert n2.has(b"waiter")
