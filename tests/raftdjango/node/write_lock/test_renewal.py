"""Row locks last for as long as their process sends heartbeats, and it learns of their loss."""

from __future__ import annotations

import pytest

from raftdjango.formats.entries import TransferLeadership
from raftdjango.formats.wire.lock_limits import LOCK_DRAIN_TIMEOUT_S, ROW_LOCK_TIMEOUT_S
from raftdjango.formats.wire.peer_pb2 import LockMessage
from raftdjango.node.write_lock import leader
from tests.raftdjango.node.write_lock.faults import is_lock_message
from tests.raftdjango.node.write_lock.workers import Workers, locks
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

JOB_S = ROW_LOCK_TIMEOUT_S + 2


def work(machine: Workers, seconds: float = JOB_S, **options) -> None:
    """Let time pass while the job's process sends heartbeats, and its locks stay intact."""
    for _ in range(int(seconds)):
        machine.cluster.pass_time(1)
        assert machine.keep_alive(b"job", **options).row_grant_count


def machine_named(cluster, name: str) -> Workers:
    if name == "r1":
        cluster.add_replica("r1", "n2")
        cluster.await_ready("r1")
    return Workers(cluster, name)


@pytest.mark.parametrize("home", ["n1", "n2", "r1"])
def test_row_locks_last_until_the_heartbeats_stop(cluster, n3, home):
    machine = machine_named(cluster, home)
    assert machine.take(b"job", 1, wait_policy=LockMessage.SKIP)
    assert machine.take(b"job", 2)
    n3.take(b"rival", 1, 2)
    work(machine)
    assert n3.waits(b"rival")
    cluster.pass_time(JOB_S)
    assert n3.has(b"rival")
    state = machine.keep_alive(b"job")
    assert (state.HasField("row_grant_count"), state.row_grant_count) == (True, 0)


@pytest.mark.parametrize("holds_write_lock", [False, True])
def test_row_locks_outlast_a_stall_of_their_node(cluster, n1, n2, n3, holds_write_lock):
    if holds_write_lock:
        assert n2.take(b"job")
    assert n2.take(b"job", 1)
    n3.take(b"rival", 1)
    cluster["n2"].process.paused = True
    n1.take(b"writer")
    cluster.pass_time(ROW_LOCK_TIMEOUT_S / 2)
    assert n1.has(b"writer")
    cluster["n2"].process.resume()
    work(n2)
    assert n3.waits(b"rival")

    cluster["n2"].process.paused = True
    cluster.pass_time(JOB_S)
    assert n3.has(b"rival")


@pytest.mark.parametrize("event", ["transfer", "crash"])
def test_row_locks_outlast_a_change_of_leader(cluster, n2, n3, event):
    assert n2.take(b"job", 1)
    n3.take(b"rival", 1)
    work(n2)
    if event == "transfer":
        n3.write(b"transfer", TransferLeadership("n3"))
    else:
        cluster.kill("n1")
    work(n2)
    assert cluster.leader() != "n1"
    assert n3.waits(b"rival")
    assert locks(cluster, cluster.leader())["longest_s"] > 1.5 * JOB_S
    n2.end(b"job")
    assert n3.has(b"rival")


def test_revoking_the_write_lock_leaves_the_row_locks(cluster, n2, n3):
    assert n2.take(b"job", hold_limit_ms=1000)
    assert n2.take(b"job", 1)
    work(n2, 2)
    cluster.network.lose(lambda sender, to, item: is_lock_message(item, LockMessage.LOST))
    n3.take(b"writer")
    work(n2, 1)
    cluster.network.heal()
    work(n2, 1)
    assert n3.has(b"writer")
    assert not n2.keep_alive(b"job").granted
    assert not n3.take(b"writer", 1, wait_policy=LockMessage.NOWAIT)
    n3.end(b"writer")
    assert n2.take(b"job")
    assert n2.keep_alive(b"job").granted


@pytest.mark.parametrize("is_taken", [False, True])
def test_renewal_repairs_a_lost_report_or_reveals_the_loss(cluster, n2, n3, is_taken):
    assert n2.take(b"job")
    cluster.network.lose(lambda sender, to, item: is_lock_message(item, LockMessage.RECLAIM))
    assert n2.take(b"job", 1)
    n2.end(b"job", keep_rows=True)
    cluster.network.heal()
    assert n3.take(b"rival", 1 if is_taken else 2)
    work(n2, 1)
    cluster.pass_time(0.2)
    assert n2.keep_alive(b"job").row_grant_count == (0 if is_taken else 1)
    assert locks(cluster)["rows"] == (1 if is_taken else 2)


@pytest.mark.parametrize("waits_elsewhere", [False, True])
def test_wait_out_of_order_is_denied_only_if_the_holder_waits_too(n2, n3, waits_elsewhere):
    assert n2.take(b"job", 1)
    n3.take(b"in order", 1)
    n3.take(b"out of order", 1, holds_later_rows=True)
    work(n2, waits_for_rows=waits_elsewhere)
    assert n3.waits(b"in order")
    assert [state.denied for state in n3.answered.values()] == [True] * waits_elsewhere


@pytest.mark.parametrize("home", ["n2", "r1"])
def test_stop_waits_for_a_long_job_but_not_forever(cluster, home):
    machine = machine_named(cluster, home)
    assert machine.take(b"job", 1)
    work(machine)
    cluster[home].stop()
    work(machine, LOCK_DRAIN_TIMEOUT_S - 2)
    cluster.pass_time(4)
    assert not cluster[home].is_up


def test_every_member_names_a_long_holder_until_its_process_is_stopped(cluster, n2, monkeypatch):
    def descriptions() -> list[str]:
        return [cluster.status(name)["long_row_lock"] for name in cluster.names]

    monkeypatch.setattr(leader, "LONG_ROW_LOCK_S", 4)
    assert n2.take(b"job", 1, holder="process 7 (task report)")
    work(n2, 3)
    assert not any(descriptions())
    work(n2, 3)
    for description in descriptions():
        assert "process 7 (task report) on n2 has held row locks in the table note" in description
    n2.kill(b"job")
    wait_until(lambda: not any(descriptions()), "the release of the rows")
