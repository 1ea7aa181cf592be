"""A commit leaves no lock behind, although an ordinary one is not followed by an END message."""

from __future__ import annotations

import pytest

from raftdjango.formats.entries import Command, KeyLease, encode_command
from raftdjango.formats.wire.peer_pb2 import LockMessage
from raftdjango.node.write_lock.leader import SILENCE_TIMEOUT_S
from tests.raftdjango.node.write_lock.faults import (
    deliver,
    elect,
    hold_back,
    is_lock_message,
    overhear,
)
from tests.raftdjango.node.write_lock.workers import MOMENT_S, applied, is_idle, locks
from tests.support.node.nodes import insert, lock

pytestmark = pytest.mark.extended


@pytest.fixture
def holder(cluster):
    """A client on a follower whose transaction holds the write lock and a row lock."""
    client = cluster.client("n2")
    assert lock(client, b"t").granted
    assert lock(client, b"t", 1).granted
    return client


def commit(cluster, client, token: bytes = b"t", key: int = 1) -> None:
    expires_at_ms = client.cluster_time_ms() + 60_000
    body = insert(cluster.version, key, "a note")
    client.propose(token, encode_command(Command(token, expires_at_ms, body)), timeout_s=60)
    cluster.pass_time(MOMENT_S)


def test_ordinary_commit_needs_no_end_message(cluster, holder):
    said = overhear(cluster)
    commit(cluster, holder)
    assert LockMessage.END not in [item.kind for item in said]
    assert is_idle(cluster)


def test_row_that_is_reported_after_the_commit_does_not_stay_locked(cluster):
    # A batch delivers its proposals before its lock messages, whichever was sent first.
    client = cluster.client("n2")
    assert lock(client, b"t").granted
    late = hold_back(cluster, lambda sender, to, item: is_lock_message(item, LockMessage.RECLAIM))
    assert lock(client, b"t", 1).granted
    commit(cluster, client)
    cluster.network.heal()
    deliver(cluster, late)
    assert late
    assert is_idle(cluster)


def test_row_that_is_reported_after_two_commits_is_released_before_it_expires(cluster):
    # The leader remembers only the last commit, so it has to ask the node about this row.
    client = cluster.client("n2")
    assert lock(client, b"t").granted
    late = hold_back(cluster, lambda sender, to, item: is_lock_message(item, LockMessage.RECLAIM))
    assert lock(client, b"t", 1).granted
    commit(cluster, client)
    assert lock(client, b"u").granted
    commit(cluster, client, b"u", 2)
    cluster.network.heal()
    deliver(cluster, late)
    assert not is_idle(cluster)
    cluster.pass_time(2 * SILENCE_TIMEOUT_S)
    assert is_idle(cluster)


def test_commit_after_a_key_lease_releases_its_row(cluster, holder):
    lease = Command(b"t-lease", holder.cluster_time_ms() + 60_000, KeyLease("note", 1))
    assert holder.propose_leases({b"t-lease": encode_command(lease)}, timeout_s=60)
    commit(cluster, holder)
    assert is_idle(cluster)


def test_commit_after_a_yield_releases_its_row(cluster, holder):
    holder.unlock(b"t", keep_rows=True)
    commit(cluster, holder)
    assert is_idle(cluster)


def test_commit_releases_the_lock_that_was_reported_to_a_new_leader(cluster, n2):
    assert n2.take(b"t")
    cluster.network.lose(lambda sender, to, item: is_lock_message(item, LockMessage.LOST))
    n2.stop_applying()
    n2.write(b"t")
    assert applied(cluster) == [b"t"]
    elect(cluster, "n3")
    assert locks(cluster, "n3")["holder"]
    n2.apply_again()
    assert is_idle(cluster, "n3")


def test_row_of_a_holder_survives_an_immediate_crash_of_its_raftnode(cluster, holder, n3):
    cluster.pass_time(2 * cluster.network.latency_s)
    cluster.kill("n2")
    cluster.pass_time(2)
    assert not n3.take(b"rival", 1, wait_policy=LockMessage.NOWAIT)
