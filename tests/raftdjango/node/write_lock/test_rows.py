"""Row locks between nodes, and how they interact with the write lock."""

from __future__ import annotations

import pytest

from raftdjango.formats.wire.lock_limits import ROW_LOCK_TIMEOUT_S
from raftdjango.formats.wire.peer_pb2 import LockMessage
from raftdjango.node.write_lock import leader, node
from raftdjango.node.write_lock.node import RESEND_INTERVAL_S
from tests.raftdjango.node.write_lock.faults import deliver, hold_back, is_lock_message, overhear
from tests.raftdjango.node.write_lock.workers import SENT_BACK, applied, is_idle, locks

pytestmark = pytest.mark.extended


def test_only_writes_of_locked_rows_wait(cluster, n1, n2, n3):
    assert n2.take(b"one", 1)
    assert n1.take(b"two", 2)
    n3.write(b"held")
    n3.write(b"free", 5)
    assert applied(cluster) == [b"free"]
    n2.write(b"one")
    assert applied(cluster) == [b"free", b"one", b"held"]


def test_the_next_holder_of_a_row_sees_the_writes_before_it(n2, n3):
    n2.take(b"first", 1)
    n3.take(b"second", 1)
    n3.write(b"w")
    n3.stop_applying()
    n2.write(b"first")
    assert not n3.has(b"second")
    assert n3.take(b"writing", 2, skip_apply_wait=True), (
        "its own transaction keeps the applier waiting"
    )
    n3.apply_again()
    assert n3.answered[b"second"].index == n3.ends[b"w"] > n2.ends[b"first"]


def test_nowait_and_skip_report_locked_rows_at_once(cluster, n2, n3):
    n2.take(b"one", 1)
    assert not n3.take(b"two", 3, 1, wait_policy=LockMessage.NOWAIT)
    assert (n3.answered[b"two"].unavailable_positions, locks(cluster)["waiting"]) == ([1], 1)
    assert n3.take(b"two", 3, 1, wait_policy=LockMessage.SKIP)
    assert n3.answered[b"two"].unavailable_positions == [1]


def test_request_that_would_deadlock_is_rejected(n2, n3):
    n2.take(b"one", 1)
    n3.take(b"two", 2)
    n2.take(b"one", 2)
    n3.take(b"two", 1)
    assert (n2.answered, n3.answered[b"two"].granted) == ({}, False)
    n3.end(b"two")
    assert n2.has(b"one")


def test_waiter_learns_whether_the_holder_waits_for_rows_elsewhere(cluster, n2, n3):
    assert n2.take(b"holder", hold_limit_ms=30_000)
    n3.take(b"waiter", stall_timeout_ms=30_000)
    for waits_for_rows in (False, True, False):
        assert n2.keep_alive(b"holder", waits_for_rows=waits_for_rows).granted
        cluster.pass_time(3 * RESEND_INTERVAL_S)
        assert n3.holder_waits_for_rows == waits_for_rows


def test_new_grant_forgets_the_waiters_of_the_previous_grant(cluster, n2, n3):
    def signs_of_deadlock():
        state = n2.keep_alive(b"holder")
        return [state.waiter_holds_other_write_lock, state.waiter_holds_yielded_rows]

    assert n2.take(b"holder", 1)
    assert n2.take(b"holder")
    n3.take(b"waiter", holds_other_write_lock=True, holds_yielded_rows=True)
    cluster.pass_time(0.2)
    assert all(signs_of_deadlock())
    n2.end(b"holder", keep_rows=True)
    n3.end(b"waiter")
    assert n2.take(b"holder")
    assert not any(signs_of_deadlock())


def test_transaction_that_times_out_keeps_its_locked_rows(cluster, n2, n3):
    n2.take(b"one", 1)
    n3.take(b"two", 2)
    n3.take(b"two", 1, timeout_s=0.5)
    cluster.pass_time(0.6)
    assert not n3.answered[b"two"].granted
    n2.end(b"one")
    assert (n2.take(b"three", 1), n2.take(b"four", 2)) == (True, False)


def test_row_locks_without_heartbeats_expire_counting_from_the_latest_lock(cluster, n2, n3):
    n2.take(b"one", 1)
    cluster.pass_time(2)
    n2.take(b"one", 2)
    n3.take(b"two", 1)
    cluster.pass_time(ROW_LOCK_TIMEOUT_S - 0.3)  # A machine's clock may be off by 2%.
    assert not n3.has(b"two")
    cluster.pass_time(0.5)
    assert (n3.has(b"two"), locks(cluster)["timed_out"]) == (True, 1)


def test_waiting_request_sends_its_rows_only_once(cluster, n2, n3):
    n2.take(b"one", 1)
    n3.take(b"two", *range(100))
    said = overhear(cluster)
    cluster.pass_time(3)
    # The leader acknowledges the request in one sweep, which may already have happened.
    assert [item.kind for item in said if item.kind != LockMessage.HOLD] in (
        [],
        [LockMessage.WAITING],
    )
    assert said[-1].kind == LockMessage.HOLD


def test_a_holder_that_yields_keeps_its_rows(n2, n3):
    n2.take(b"first")
    n2.take(b"first", 1)
    n3.take(b"second")
    n2.end(b"first", keep_rows=True)
    assert (n3.has(b"second"), n3.take(b"second", 1, wait_policy=LockMessage.NOWAIT)) == (
        True,
        False,
    )


def test_a_writer_of_a_locked_row_waits_without_the_write_lock(cluster, n2, n3):
    n2.take(b"row", 1)
    n3.take(b"writer")
    n3.write(b"writer")
    assert n3.ends == {b"writer": SENT_BACK}
    assert not n3.take(b"writer")
    assert n2.take(b"row")
    n2.write(b"row")
    assert n3.has(b"writer")
    n3.write(b"writer")
    assert (applied(cluster), is_idle(cluster)) == ([b"row", b"writer"], True)


def test_second_writer_proceeds_if_two_write_each_others_locked_rows(cluster, n2, n3):
    n2.take(b"one", 1)
    n3.take(b"two", 2)
    n2.take(b"one")
    n2.write(b"one", 2)
    n2.take(b"one")
    n3.take(b"two")
    n3.write(b"two", 1)
    assert (applied(cluster), n2.has(b"one")) == ([b"two"], True)


def test_write_lock_holder_locks_uncontended_rows_without_a_round_trip(cluster, n2):
    n2.take(b"t")
    cluster.network.lose(lambda sender, to, item: to == "n2" and is_lock_message(item))
    assert n2.take(b"t", 1)
    assert locks(cluster)["rows"] == 1


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_a_holder_is_not_given_a_row_that_another_has_locked_since_its_grant(workers, n3, name):
    holder = workers[name]
    holder.take(b"holder")
    assert n3.take(b"other", 1, wait_policy=LockMessage.SKIP)
    holder.take(b"holder", 1, 2, wait_policy=LockMessage.SKIP)
    assert (
        n3.answered[b"other"].unavailable_positions,
        holder.answered[b"holder"].unavailable_positions,
    ) == ([], [0])
    assert not holder.keep_alive(b"holder").should_yield


@pytest.mark.parametrize("lost", [None, LockMessage.WANTED, LockMessage.READY])
def test_row_is_not_granted_while_the_holders_claim_is_in_flight(cluster, n2, n3, lost):
    n2.take(b"holder")
    late = hold_back(cluster, lambda *mail: "n2" in mail[:2] and is_lock_message(mail[2]))
    assert not n3.take(b"other", 1, wait_policy=LockMessage.SKIP)
    assert n2.take(b"holder", 1, wait_policy=LockMessage.SKIP)
    cluster.network.lose(lambda sender, to, item: is_lock_message(item, lost))
    deliver(cluster, late)
    cluster.network.heal()
    cluster.pass_time(2 * RESEND_INTERVAL_S)
    assert (
        n2.answered[b"holder"].unavailable_positions,
        n3.answered[b"other"].unavailable_positions,
    ) == ([], [0])


def test_oversized_and_malformed_row_requests_are_denied(cluster, n2, n3, monkeypatch):
    monkeypatch.setattr(leader, "LOCKED_ROWS_MAX", 3)
    monkeypatch.setattr(leader, "LOCKED_ROWS_TOTAL_MAX", 5)
    n3.take(b"holder")
    n3.take(b"holder", *range(10, 20))
    assert not n2.take(b"one", 1, 2, 3, 4)
    assert n2.take(b"two", 1, 2, 3)
    assert not n2.take(b"three", 4, 5, 6)
    assert not n2.take(b"four", 7, rows=b"\xc1 no rows")
    monkeypatch.setattr(node, "LOCK_BYTES_MAX", 5)
    assert not n2.take(b"five", 8)
    assert "Lock fewer rows" in n2.answered[b"five"].reason
    assert (len(n2.answered), locks(cluster)["waiting"], locks(cluster)["rows"]) == (5, 2, 3)


def test_holder_of_other_rows_does_not_override_a_row_lock(cluster, n2, n3):
    n2.take(b"one", 1)
    n3.take(b"two", 2)
    n2.write(b"one", 2)
    assert applied(cluster) == []


def test_commit_waits_for_a_locked_row_for_as_long_as_it_is_held(cluster, n2, n3):
    n2.take(b"job", 1)
    n3.take(b"writer")
    n3.write(b"writer")
    n3.take(b"writer", timeout_s=60)
    for _ in range(2 * int(ROW_LOCK_TIMEOUT_S)):
        cluster.pass_time(1)
        n2.keep_alive(b"job")
    assert not n3.has(b"writer")
    n2.end(b"job")
    assert n3.has(b"writer")
