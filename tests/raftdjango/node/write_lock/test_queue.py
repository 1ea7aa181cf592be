"""The write lock passes from holder to holder, and other writes commit between holders."""

from __future__ import annotations

import re
import sys

import pytest

from raftcore.messages import AppendEntries, TimeoutNow
from raftdjango.formats.entries import Barrier, KeyLease, TransferLeadership
from raftdjango.formats.wire.peer_pb2 import ForwardResponse, LockMessage
from raftdjango.node.applier import Locked
from raftdjango.node.limits import DRAIN_TIMEOUT_S, TRANSFER_TIMEOUT_S
from raftdjango.node.link.interface import Forward
from raftdjango.node.raft.proposals import write_path
from raftdjango.node.write_lock import leader, node
from raftdjango.node.write_lock.leader import HOLD_BACK_TIMEOUT_S, SILENCE_TIMEOUT_S
from raftdjango.node.write_lock.node import APPLIER_BLOCKED_S_MAX, RESEND_INTERVAL_S
from tests.raftdjango.node.write_lock.faults import (
    deliver,
    elect,
    hold_back,
    is_lock_message,
    overhear,
)
from tests.raftdjango.node.write_lock.workers import SENT_BACK, applied, is_idle, locks
from tests.support.node.nodes import asking, insert
from tests.support.waiting import wait_until


def test_the_lock_is_granted_in_order_of_request(cluster, n1, n2, n3):
    line = [(n2, b"a"), (n1, b"b"), (n3, b"c"), (n1, b"d"), (n2, b"e")]
    for machine, token in line:
        machine.take(token)
    cluster.pass_time(3)
    index = cluster.status("n1")["last_index"]
    for position, (machine, token) in enumerate(line):
        assert [at.has(other) for at, other in line] == [at <= position for at in range(len(line))]
        assert machine.answered[token].index == index, (
            "the grant names the entry of the holder before"
        )
        machine.write(token)
        index = machine.ends[token]
    assert (is_idle(cluster), locks(cluster)["granted"]) == (True, len(line))


def test_lock_is_granted_only_after_the_machine_has_applied_earlier_writes(n1, n2):
    n2.stop_applying()
    n1.write(b"earlier")
    assert not n2.take(b"t")
    n2.apply_again()
    assert n2.has(b"t")


def test_next_holder_does_not_wait_for_the_previous_holders_applier(cluster, n2, n3):
    n2.take(b"first")
    n3.take(b"second")
    n2.stop_applying()
    n2.write(b"first", insert(cluster.version, 1, "note"))
    assert (n3.has(b"second"), cluster.rows("n3"), n2.ends) == (True, [(1, "note")], {})
    n2.apply_again()
    assert n2.ends[b"first"] == n3.answered[b"second"].index


def test_writes_without_the_lock_are_appended_between_two_holders(cluster, n1, n2, n3):
    n2.take(b"first")
    n3.take(b"second")
    for machine in (n3, n1, n2):
        machine.write(machine.name.encode())
    assert (applied(cluster), locks(cluster)["holder"], locks(cluster)["held"]) == ([], "n2", 3)
    n2.write(b"first")
    assert applied(cluster) == [b"first", b"n3", b"n1", b"n2"]
    assert n3.answered[b"second"].index == n2.ends[b"n2"]
    assert not n2.keep_alive(b"first").granted
    n3.end(b"second")
    assert is_idle(cluster)


def test_barriers_and_the_holders_own_key_lease_bypass_the_lock(cluster, n2, n3):
    n2.take(b"t")
    n3.write(b"barrier", Barrier())
    n3.write(b"lease", KeyLease("note", 16))
    n2.write(b"t's lease", KeyLease("note", 16))
    assert (list(n3.ends), list(n2.ends)) == ([b"barrier"], [b"t's lease"])
    assert locks(cluster)["holder"] == "n2"
    n2.end(b"t")
    assert n3.ends[b"lease"] > n2.ends[b"t's lease"]


@pytest.mark.parametrize("name", ["n1", "n3"])
def test_locked_out_write_is_not_applied_but_can_be_retried_under_the_lock(
    cluster, workers, n2, name
):
    writer = workers[name]
    n2.take(b"t")
    cluster.pass_time(RESEND_INTERVAL_S)
    writer.write(b"w", insert(cluster.version, 1, "note"))
    cluster.pass_time(HOLD_BACK_TIMEOUT_S - 0.1)
    assert writer.ends == {}
    cluster.pass_time(0.2)
    assert writer.ends == {b"w": SENT_BACK}
    n2.end(b"t")
    cluster.pass_time(5)
    assert is_idle(cluster)
    elect(cluster, "n1")  # A new term retries whatever is still held back.
    assert applied(cluster) == []
    assert writer.take(b"w")
    writer.write(b"w", insert(cluster.version, 2, "note"))
    assert cluster.rows(name) == [(2, "note")]


def test_a_write_that_another_leader_may_have_is_not_sent_back(cluster, n2, n3):
    n2.take(b"t")
    cluster.network.lose(lambda sender, to, item: type(item) is ForwardResponse)
    n3.write(b"w")
    cluster.pass_time(HOLD_BACK_TIMEOUT_S + RESEND_INTERVAL_S)
    elect(cluster, "n2")
    cluster.pass_time(10)
    assert n3.ends == {}
    n2.end(b"t")
    cluster.pass_time(1)
    assert (applied(cluster), n3.ends) == ([b"w"], {b"w": cluster.status("n2")["last_index"]})


def test_holder_learns_of_waiters_and_waiters_learn_who_holds_the_lock(cluster, n2, n3):
    n2.take(b"first", holder="process 7 (gunicorn)")
    cluster.pass_time(1.8)
    assert not n2.keep_alive(b"first").should_yield
    n3.take(b"second")
    cluster.pass_time(1)
    assert n2.keep_alive(b"first").should_yield
    told = r"process 7 \(gunicorn\) on n2 has held the write lock for 2\.\d s"
    assert re.search(told, n3.reason[b"second"])
    n3.end(b"second")
    cluster.pass_time(1)
    assert not n2.keep_alive(b"first").should_yield


def test_lock_is_wanted_when_its_holder_blocks_the_local_applier(cluster, n2, n3):
    assert n2.take(b"t")
    n2.stop_applying()
    n3.write(b"barrier", Barrier())
    assert not n2.keep_alive(b"t").should_yield
    cluster.pass_time(APPLIER_BLOCKED_S_MAX + RESEND_INTERVAL_S)
    assert n2.keep_alive(b"t").should_yield


def test_hold_limit_applies_only_if_others_wait(cluster, n2, n3):
    n2.take(b"first", hold_limit_ms=3000)
    cluster.pass_time(10)
    assert n2.keep_alive(b"first").granted
    n3.take(b"second", hold_limit_ms=3000)
    cluster.pass_time(0.05)
    assert (n2.keep_alive(b"first").granted, n3.has(b"second")) == (False, True)
    n2.take(b"first")
    cluster.pass_time(2.75)
    assert not n2.has(b"first")
    cluster.pass_time(0.4)
    assert (n2.has(b"first"), locks(cluster)["timed_out"]) == (True, 2)


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_silent_holder_loses_the_lock_if_others_wait(cluster, workers, n3, name):
    holder = workers[name]
    holder.take(b"first", keep_alive_timeout_ms=1000)
    n3.take(b"second")
    for _ in range(5):
        cluster.pass_time(0.8)
        assert holder.keep_alive(b"first").granted
    cluster.pass_time(1.2)
    assert (holder.keep_alive(b"first").granted, n3.has(b"second")) == (False, True)


def test_waiter_that_stops_polling_is_removed_from_the_queue(cluster, n2, n3):
    n2.take(b"first")
    stopped = cluster.client("n3")
    assert stopped.lock(asking(b"stopped"), timeout_s=1).waiting
    n3.take(b"next")
    cluster.pass_time(SILENCE_TIMEOUT_S + 0.1)
    assert locks(cluster)["waiting"] == 2
    n2.end(b"first")
    assert n3.has(b"next")
    said = overhear(cluster)
    cluster.pass_time(1)
    assert {item.token for item in said} == {b"next"}


def test_unused_grant_expires_and_is_requested_again(cluster, n1, n2, n3):
    n2.stop_applying()
    n1.write(b"earlier")
    n2.take(b"lagging")
    assert not n3.take(b"other")
    cluster.pass_time(0.6)
    assert n3.has(b"other")
    n3.end(b"other")
    cluster.pass_time(2)
    assert locks(cluster)["granted"] == 2, "the node does not ask while it lags"
    n2.apply_again()
    assert n2.has(b"lagging")


def test_waiter_does_not_time_out_while_a_large_entry_is_replicated(cluster, n1, n2):
    cluster.network.lose(lambda sender, to, item: type(item) is AppendEntries and item.entries)
    n1.write(b"large")
    assert not n2.take(b"t", stall_timeout_ms=1000)
    cluster.pass_time(5)
    assert (n1.ends, n2.answered) == ({}, {})
    cluster.network.heal()
    wait_until(lambda: n2.answered, "an answer")
    assert n2.has(b"t")


@pytest.mark.parametrize("reason", ["lags", "has just started", "is held up"])
def test_a_node_that_could_not_use_the_lock_does_not_ask(cluster, n1, n2, monkeypatch, reason):
    def find_the_database_locked() -> None:
        cluster.pass_time(0.02)
        raise Locked("database is locked")

    monkeypatch.setattr(node, "LAG_MAX", 2)
    if reason == "has just started":
        cluster.kill("n2")
    if reason == "is held up":
        cluster["n2"].before_applying = find_the_database_locked
    else:
        n2.stop_applying()
    for key in range(node.LAG_MAX + 1 if reason == "lags" else 1):
        n1.write(b"%d" % key)
    cluster.start("n2")
    cluster.pass_time(2)
    n2.take(b"t")
    cluster.pass_time(1)
    assert locks(cluster)["granted"] == 0
    assert ("lock is held by" if reason == "is held up" else "has not caught up") in n2.reason[b"t"]
    n2.apply_again()
    cluster.pass_time(0.1)
    assert n2.has(b"t")


def test_without_a_leader_requests_fail_and_optional_requests_fail_at_once(cluster, n2):
    cluster.network.isolate("n2")
    wait_until(lambda: cluster.status("n2")["leader"] is None, "the loss of the leader")
    n2.take(b"writer", stall_timeout_ms=1000)
    cluster.pass_time(1.1)
    assert n2.answered[b"writer"].reason == node.NO_LEADER
    n2.take(b"reader", stall_timeout_ms=1000, optional=True)
    assert n2.answered[b"reader"].reason == node.NO_LEADER
    cluster.network.heal()
    cluster.settle()
    assert (is_idle(cluster), locks(cluster)["granted"]) == (True, 0)


def test_nowait_request_is_denied_while_the_lock_is_held(cluster, n2, n3):
    assert n2.take(b"first", wait_policy=LockMessage.NOWAIT)
    n3.take(b"second", wait_policy=LockMessage.NOWAIT)
    assert not n3.answered[b"second"].granted
    assert locks(cluster)["waiting"] == 1


def test_stopping_node_lets_its_holder_commit_and_its_waiters_reconnect(cluster, n2):
    n2.take(b"first")
    n2.take(b"second")
    cluster["n2"].stop()
    cluster.pass_time(1)
    assert (n2.keep_alive(b"first").should_yield, locks(cluster)["waiting"]) == (True, 1)
    n2.write(b"first")
    assert (list(n2.ends), cluster.await_end("n2"), n2.waits(b"second")) == ([b"first"], "", True)
    cluster.start("n2")
    wait_until(lambda: n2.has(b"second"), "the restarted node to pass the lock on")


def test_stopping_node_returns_a_grant_that_was_in_flight(cluster, n2, n3):
    def is_late(sender, to, item) -> bool:
        return type(item) is Forward or is_lock_message(item, LockMessage.GRANTED)

    n3.take(b"first")
    n2.take(b"second")
    late = hold_back(cluster, is_late)
    n3.end(b"first")
    grants = late[:]
    n2.write(b"the stop waits for this")
    assert locks(cluster)["holder"] == "n2"
    cluster.network.lose(lambda sender, to, item: type(item) is Forward)
    cluster["n2"].stop()
    deliver(cluster, grants)
    assert (n2.waits(b"second"), locks(cluster)["holder"]) == (True, None)


def test_a_handover_waits_for_the_holder(cluster, n2, n3):
    n2.take(b"t")
    n3.write(b"transfer", TransferLeadership("n3"))
    cluster.pass_time(1)
    assert (n2.keep_alive(b"t").should_yield, cluster.leader()) == (True, "n1")
    n2.write(b"t")
    cluster.pass_time(0.1)
    assert (list(n2.ends), cluster.status("n3")["role"]) == ([b"t"], "leader")


def test_handover_admits_writes_but_delays_grants_until_it_fails(cluster, n2, n3):
    cluster.network.lose(lambda sender, to, item: type(item) is TimeoutNow)
    n2.take(b"first")
    n3.write(b"transfer", TransferLeadership("n3"))
    n3.take(b"second")
    n3.write(b"w")
    n2.end(b"first")
    assert (b"w" in n3.ends, n3.has(b"second")) == (True, False)
    cluster.pass_time(DRAIN_TIMEOUT_S + TRANSFER_TIMEOUT_S)
    assert (n3.has(b"second"), locks(cluster)["holder"]) == (True, "n3")


@pytest.mark.extended
def test_any_number_of_writes_with_locked_rows_may_wait_for_the_holder(cluster, n2, n3):
    tokens = [b"%d" % key for key in range(sys.getrecursionlimit() // 2)]
    for key, token in enumerate(tokens):
        n3.begin_taking(token, key)
    wait_until(lambda: all(map(n3.has, tokens)), "the rows")
    n2.take(b"t")
    for key, token in enumerate(tokens):
        n3.begin_writing(token, key)
    wait_until(lambda: locks(cluster)["held"] == len(tokens), "the writes to be held back")
    n2.end(b"t")
    assert sorted(applied(cluster)) == sorted(tokens)


def test_the_number_of_transactions_is_bounded(cluster, n2, n3, monkeypatch):
    monkeypatch.setattr(node, "LOCKING_TRANSACTIONS_MAX", 1)
    monkeypatch.setattr(leader, "LOCKING_TRANSACTIONS_MAX", 1)
    n2.take(b"one")
    n2.take(b"two")
    n3.take(b"three")
    assert (n2.answered[b"two"].granted, n3.answered[b"three"].granted) == (False, False)
    assert "Too many transactions" in n2.answered[b"two"].reason
    assert locks(cluster)["waiting"] == 1


@pytest.mark.parametrize("limit", ["HELD_FORWARDS_MAX", "HELD_BYTES_MAX"])
def test_held_back_writes_are_bounded(cluster, n2, n3, monkeypatch, limit):
    monkeypatch.setattr(write_path, limit, 1)
    n2.take(b"holder")
    said = overhear(cluster, ForwardResponse)
    n3.write(b"one")
    n3.write(b"two")
    assert {(response.proposal_id, response.result) for response in said} == {
        (b"two", ForwardResponse.BUSY)
    }
    n2.end(b"holder")
    cluster.pass_time(0.2)
    assert applied(cluster) == [b"one", b"two"]


def test_a_request_without_a_token_holds_up_no_other(n2):
    assert not n2.take(b"")
    assert n2.take(b"t")


def test_request_numbers_wrap_around_at_32_bits(cluster, n2, n3):
    """A node continues counting from the highest request number that its leader has answered."""
    n3.take(b"first")
    n2.take(b"last")
    said = overhear(cluster)
    waiting = LockMessage(token=b"last", kind=LockMessage.WAITING, request_number=2**32 - 2)
    cluster.network.send("n1", "n2", waiting)
    cluster.pass_time(RESEND_INTERVAL_S)
    n3.end(b"first")
    assert n2.has(b"last")
    n2.end(b"last")
    assert n2.take(b"t")
    assert [item.request_number for item in said if item.kind == LockMessage.ACQUIRE] == [
        2**32 - 1,
        1,
    ]
