"""The leader hands over a yielded lock as soon as the key leases are appended, but no sooner."""

from __future__ import annotations

import pytest

from raftdjango.formats.wire.lock_limits import ROW_LOCK_TIMEOUT_S
from raftdjango.formats.wire.peer_pb2 import LockMessage
from raftdjango.node.link.interface import Forward
from raftdjango.node.write_lock.leader import LockManager
from tests.raftdjango.node.write_lock.faults import overhear

pytestmark = pytest.mark.extended

LEASES = [b"a first", b"a second"]


@pytest.mark.parametrize("machine", ["n1", "n2"])
def test_lock_is_handed_over_before_the_holder_has_applied_its_leases(workers, n3, machine):
    holder = workers[machine]
    assert holder.take(b"a")
    assert holder.take(b"a", 1)
    assert not n3.take(b"b")
    holder.stop_applying()
    holder.lease_and_yield(b"a", LEASES)
    assert holder.waits(b"a")
    assert n3.has(b"b")
    assert n3.answered[b"b"].locked_tables == ["note"]
    holder.apply_again()
    assert sorted(holder.leased_keys.values()) == [1, 2]
    holder.end(b"a", keep_rows=True)
    assert n3.keep_alive(b"b").granted


@pytest.mark.parametrize("lost_id", LEASES)
def test_lock_is_kept_until_a_lost_lease_has_been_resent(cluster, n2, n3, lost_id):
    assert n2.take(b"a")
    assert not n3.take(b"b")
    cluster.network.lose(
        lambda sender, to, item: isinstance(item, Forward) and item.proposal_id == lost_id
    )
    n2.lease_and_yield(b"a", LEASES)
    cluster.pass_time(0.5)
    assert not n3.has(b"b")
    cluster.network.heal()
    cluster.pass_time(3)
    assert n3.has(b"b")
    assert sorted(n2.leased_keys) == LEASES


def test_unlock_releases_the_lock_if_the_leader_missed_the_request(cluster, n2, n3):
    assert n2.take(b"a")
    assert not n3.take(b"b")
    cluster.network.lose(
        lambda sender, to, item: isinstance(item, LockMessage) and bool(item.release_after)
    )
    n2.lease_and_yield(b"a", LEASES)
    assert not n3.has(b"b")
    n2.end(b"a", keep_rows=True)
    assert n3.has(b"b")


@pytest.mark.parametrize("yields_promptly", [False, True])
@pytest.mark.parametrize("wait", ["take", "write"])
def test_holder_can_learn_of_a_waiter_without_a_sweep(monkeypatch, n2, n3, wait, yields_promptly):
    monkeypatch.setattr(LockManager, "sweep", lambda self: None)
    assert n2.take(b"a", yields_promptly=yields_promptly)
    assert not n2.keep_alive(b"a").should_yield
    getattr(n3, wait)(b"b")
    assert n2.keep_alive(b"a").should_yield == yields_promptly


def test_row_locks_outlast_the_wait_for_the_write_lock_and_the_replay(cluster, n2, n3):
    limits = {"hold_limit_ms": 60_000, "keep_alive_timeout_ms": 60_000}
    assert n2.take(b"buyer", 1)
    assert n3.take(b"slow", **limits)
    assert not n2.take(b"buyer", **limits)
    assert not n3.take(b"rival", 1)
    cluster.pass_time(ROW_LOCK_TIMEOUT_S + 1)
    assert not n3.has(b"rival")

    n3.end(b"slow")
    cluster.pass_time(1)
    assert n2.has(b"buyer")
    assert not n3.has(b"rival")

    n2.end(b"buyer", keep_rows=True)
    cluster.pass_time(1)
    assert n3.has(b"rival")


def test_stopping_node_lets_the_holder_of_row_locks_finish(cluster, n2, n3):
    assert n2.take(b"buyer", 1)
    assert not n3.take(b"rival", 1)
    cluster["n2"].stop()
    cluster.pass_time(1.5)
    assert not n3.has(b"rival")
    assert n2.take(b"buyer")
    n2.write(b"buyer")
    assert n2.ends[b"buyer"] > 0
    assert n3.has(b"rival")
    assert not cluster.await_end("n2")


def test_holders_of_row_locks_get_every_second_grant(n2):
    assert n2.take(b"buyer 1", 1)
    assert n2.take(b"buyer 2", 2)
    for token in (b"a", b"b", b"c", b"buyer 1", b"buyer 2"):
        n2.take(token)
    for token in (b"a", b"buyer 1", b"b", b"buyer 2", b"c"):
        assert n2.has(token)
        n2.end(token)


def test_confirmations_from_waiters_for_rows_cause_no_further_work(cluster, n2, monkeypatch):
    for number in range(50):
        n2.take(b"%d" % number, 1)
    cluster.pass_time(0.5)
    messages = overhear(cluster)
    searches = []
    monkeypatch.setattr(LockManager, "_advance_once", lambda manager: searches.append(manager))
    cluster.pass_time(1)
    assert {message.kind for message in messages} == {LockMessage.HOLD}
    assert len(searches) < 50
