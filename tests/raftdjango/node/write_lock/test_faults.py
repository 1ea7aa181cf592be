"""Tests of locks with lost or late messages, unresponsive or restarted nodes, and new leaders."""

from __future__ import annotations

import random
import sys

import pytest

from raftcore.messages import AppendEntries, ReadIndex
from raftdjango.formats.entries import WaitPolicy
from raftdjango.formats.wire.lock_limits import ROW_LOCK_TIMEOUT_S
from raftdjango.formats.wire.peer_pb2 import ForwardResponse, LockMessage
from raftdjango.node.link.interface import Forward
from raftdjango.node.write_lock.leader import REPORTS_TIMEOUT_S, SILENCE_TIMEOUT_S
from raftdjango.node.write_lock.node import RESEND_INTERVAL_S
from tests.raftdjango.node.write_lock.faults import (
    deliver,
    elect,
    hold_back,
    is_lock_message,
    overhear,
    silence,
)
from tests.raftdjango.node.write_lock.workers import SENT_BACK, applied, is_idle, locks
from tests.support.node.nodes import asking, command, insert, lock
from tests.support.sweeps import sweep_seeds
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

HEARTBEAT_S = 0.1
"""Long enough for a node that was unaware of the new leader to hear from it and respond."""


@pytest.mark.parametrize("kind", ["ACQUIRE", "WAITING", "HOLD", "GRANTED", "END"])
def test_a_lost_message_only_delays(cluster, n2, n3, kind):
    n2.take(b"first")
    kind = LockMessage.Kind.Value(kind)
    lost = []
    lost = hold_back(cluster, lambda sender, to, item: not lost and is_lock_message(item, kind))
    n3.take(b"second")
    cluster.pass_time(3 * RESEND_INTERVAL_S)
    assert (n2.keep_alive(b"first").granted, n3.has(b"second")) == (True, False)
    n2.end(b"first")
    cluster.pass_time(SILENCE_TIMEOUT_S + RESEND_INTERVAL_S)
    assert (len(lost), n3.has(b"second")) == (1, True)


def test_a_short_wait_needs_no_message(cluster, n2, n3):
    said = overhear(cluster)
    for number in range(10):
        first, second = b"first %d" % number, b"second %d" % number
        n2.take(first)
        n3.begin_taking(second)
        cluster.pass_time(0.005)
        n2.write(first)
        n3.write(second)
    kinds = [LockMessage.Kind.Name(item.kind) for item in said]
    assert (kinds.count("GRANTED"), is_idle(cluster)) == (20, True)
    assert kinds.count("WAITING") < 10


def test_lock_is_released_if_the_request_arrives_after_its_end(cluster, n2):
    late = hold_back(cluster, lambda sender, to, item: is_lock_message(item, LockMessage.ACQUIRE))
    n2.take(b"t")
    n2.end(b"t")
    cluster.network.heal()
    deliver(cluster, late)
    assert (locks(cluster)["granted"], is_idle(cluster)) == (1, True)


def test_a_late_unlock_does_not_end_the_next_hold(cluster, n2):
    n2.take(b"t", 1)
    n2.take(b"t")
    late = hold_back(cluster, lambda sender, to, item: is_lock_message(item))
    n2.end(b"t", keep_rows=True)
    cluster.network.heal()
    assert n2.take(b"t")
    deliver(cluster, late)
    assert (any(item.released_up_to for *_, item in late), locks(cluster)["holder"]) == (True, "n2")


def test_node_releases_the_lock_after_a_delayed_lost_message(cluster, n2):
    n2.take(b"t")
    deliver(cluster, [("n1", "n2", LockMessage(token=b"t", kind=LockMessage.LOST))])
    assert (n2.keep_alive(b"t").granted, locks(cluster)["holder"]) == (False, None)


def test_silent_node_loses_its_lock_and_queue_positions_and_queues_again(cluster, n2, n3):
    n2.take(b"first")
    n2.take(b"second")
    n3.take(b"third")
    # Let the waiter expire first. Otherwise it might get the lock and cause a second timeout.
    cluster.network.lose(lambda sender, to, item: is_lock_message(item) and item.token == b"second")
    cluster.pass_time(2 * RESEND_INTERVAL_S)
    silence(cluster, "n2")
    cluster.pass_time(SILENCE_TIMEOUT_S - RESEND_INTERVAL_S - 0.1)
    assert not n3.has(b"third")
    cluster.pass_time(RESEND_INTERVAL_S + 0.2)
    assert n3.has(b"third")
    assert (locks(cluster)["waiting"], locks(cluster)["timed_out"]) == (1, 1)
    cluster.network.heal()
    cluster.pass_time(3 * RESEND_INTERVAL_S)
    assert not n2.keep_alive(b"first").granted
    n3.end(b"third")
    assert n2.has(b"second")


def test_node_that_is_gone_loses_the_write_lock_at_once_but_keeps_its_rows(cluster, n2, n3):
    n2.take(b"first", 1)
    n2.take(b"first")
    n3.take(b"second")
    cluster.kill("n2")
    cluster.pass_time(HEARTBEAT_S)
    assert (n3.has(b"second"), locks(cluster)["rows"]) == (True, 1)


@pytest.mark.parametrize("name", ["n2", "n1"], ids=["on a follower", "on the leader"])
@pytest.mark.parametrize("fate", ["worker killed", "machine killed", "machine silent"])
def test_a_holder_that_is_gone_loses_the_lock(cluster, workers, n3, name, fate):
    assert workers[name].take(b"lost")
    n3.write(b"single", fail_if_locked=False)
    n3.take(b"block")
    began = cluster.now
    if fate == "worker killed":
        workers[name].kill(b"lost")
    elif fate == "machine killed":
        cluster.kill(name)
    else:
        cluster[name].process.paused = True
    wait_until(lambda: n3.has(b"block"), "the next holder")
    assert cluster.now - began < (0.1 if fate == "worker killed" else 3 * SILENCE_TIMEOUT_S)
    n3.write(b"block")
    wait_until(lambda: len(n3.ends) == 2, "both writes")
    assert sorted(applied(cluster)) == [b"block", b"single"]


@pytest.mark.parametrize("has_caught_up", [True, False])
def test_process_that_outlives_its_raftnode_does_not_leave_the_lock_idle(
    cluster, n2, n3, has_caught_up
):
    """The restarted node numbers its requests from 1, and the leader has not noticed."""
    for _ in range(20):
        n2.take(b"t")
    n3.take(b"other")
    cluster.network.lose(lambda sender, to, item: to == "n2")
    cluster.pass_time(0.01)
    cluster.kill("n2")
    cluster.start("n2")
    cluster.network.lose(lambda sender, to, item: type(item) is ReadIndex and not has_caught_up)
    cluster.pass_time(2 * HEARTBEAT_S)
    assert (cluster.status("n2")["ready"], n3.has(b"other")) == (has_caught_up, False)
    n2.take(b"t")
    cluster.pass_time(2 * RESEND_INTERVAL_S)
    assert (n3.has(b"other"), locks(cluster)["timed_out"]) == (True, 0)
    n3.end(b"other")
    assert n2.has(b"t") == has_caught_up


# -- a new leader ----------------------------------------------------------------------------------


@pytest.mark.parametrize("leader", ["n1", "n2", "n3"])
def test_a_holder_keeps_the_lock_under_a_new_leader(cluster, n2, n3, leader):
    n2.take(b"first")
    n3.take(b"second")
    elect(cluster, leader)
    n3.write(b"w")
    cluster.pass_time(REPORTS_TIMEOUT_S + 0.1)
    assert (applied(cluster), n3.has(b"second"), n2.keep_alive(b"first").granted) == (
        [],
        False,
        True,
    )
    n2.write(b"first")
    assert (applied(cluster), n3.has(b"second")) == ([b"first", b"w"], True)


@pytest.mark.parametrize("keys", [(), (1,)], ids=["write lock", "rows"])
def test_locks_outlive_the_leader_that_granted_them(cluster, n2, n3, keys):
    assert n2.take(b"t", *keys)
    cluster.kill("n1")
    n3.write(b"w", 1, fail_if_locked=False)
    leader = cluster.leader()
    wait_until(lambda: locks(cluster, leader)["held"], "the write to be held back")
    n2.write(b"t", 2)
    wait_until(lambda: n3.ends, "the write that was held back")
    assert applied(cluster) == [b"t", b"w"]


def test_new_leader_learns_that_a_write_of_the_previous_term_released_the_lock(cluster, n2, n3):
    n2.take(b"first")
    n2.stop_applying()
    n2.write(b"first")
    cluster.kill("n1")
    cluster.leader()
    cluster.pass_time(REPORTS_TIMEOUT_S)
    assert not n3.take(b"second")
    n2.apply_again()
    assert n3.has(b"second")


def test_rows_stay_locked_under_a_new_leader(cluster, n1, n2, n3):
    n2.take(b"first", 1, 2)
    n1.take(b"second", 1, 2, 3, wait_policy=LockMessage.SKIP)
    n3.take(b"third", 3)
    elect(cluster, "n3", unaware="n2")
    n1.write(b"w", 2)
    cluster.network.heal()
    cluster.pass_time(REPORTS_TIMEOUT_S + 0.1)
    assert (locks(cluster, "n3")["rows"], applied(cluster)) == (3, [])
    n2.end(b"first")
    assert applied(cluster) == [b"w"]


def test_new_leader_waits_a_limited_time_for_lock_reports(cluster, n3):
    elect(cluster, "n3", unaware="n2")
    assert not n3.take(b"t")
    cluster.pass_time(REPORTS_TIMEOUT_S)
    assert n3.has(b"t")


def test_new_leader_does_not_wait_for_the_previous_leader(cluster, n3):
    elect(cluster, "n3", unaware="n1")
    assert n3.take(b"t")


def test_holder_whose_node_reports_too_late_learns_that_it_lost_the_lock(cluster, n2, n3):
    """Otherwise the process would keep SQLite's own lock and block its machine's applier."""
    n2.take(b"first", 1)
    n2.take(b"first")
    elect(cluster, "n3", unaware="n2")
    n3.take(b"second")
    cluster.pass_time(REPORTS_TIMEOUT_S + 0.1)
    assert n2.keep_alive(b"first").granted
    cluster.network.heal()
    cluster.pass_time(HEARTBEAT_S)
    assert (locks(cluster, "n3")["holder"], n2.keep_alive(b"first").granted) == ("n3", False)


@pytest.mark.parametrize("last", ["n2", "n3"])
def test_later_holder_keeps_the_lock_if_two_claim_it(cluster, n2, n3, last):
    n2.take(b"first")
    n3.take(b"second")
    n2.stop_applying()
    cluster.network.lose(lambda sender, to, item: is_lock_message(item, LockMessage.LOST))
    n2.write(b"first")
    elect(cluster, "n1", unaware=last)
    assert (n2.keep_alive(b"first").granted, n3.keep_alive(b"second").granted) == (True, True)
    cluster.network.heal()
    cluster.pass_time(HEARTBEAT_S)
    assert (locks(cluster)["holder"], n2.keep_alive(b"first").granted) == ("n3", False)


def test_any_number_of_requests_can_wait_for_a_new_leader(cluster):
    def take_a_turn(token: bytes) -> None:
        client = cluster.client("n3")
        assert lock(client, token).granted
        client.unlock(token)

    count = sys.getrecursionlimit() // 2
    elect(cluster, "n3", unaware="n2")
    turns = [cluster.begin(take_a_turn, b"%d" % number) for number in range(count)]
    cluster.pass_time(0.05)
    assert locks(cluster, "n3")["granted"] == 0
    cluster.network.heal()
    for turn in turns:
        turn.result()
    assert locks(cluster, "n3")["granted"] == count


def test_a_follower_grants_nothing(cluster):
    said = overhear(cluster)
    take = LockMessage(token=b"t", kind=LockMessage.ACQUIRE, request_number=1, holder="a test")
    deliver(cluster, [("n2", "n3", take)])
    assert (said, cluster.status("n3")["turns"]["waiting"]) == ([take], 0)


# -- random combinations of faults -----------------------------------------------------------------


def do_something(cluster, rng, token, home):
    step = rng.choice(["lock", "rows", "write", "unlock", "end", "time", "time", "elect"])
    (home.apply_again if rng.random() < 0.9 else home.stop_applying)()
    if step == "time":
        cluster.pass_time(rng.choice((0.05, 0.3, 1.2)))
    elif step == "elect":
        if rng.random() < 0.2:
            carry = cluster.network.carry
            elect(cluster, *cluster.names)
            cluster.network.carry = carry
    elif step == "write":
        home.write(rng.randbytes(8), rng.randrange(3))
    elif step == "end" or (step == "unlock" and not home.waits(token)):
        home.end(token, keep_rows=step == "unlock")
    elif not home.waits(token):
        home.take(token, *rng.sample(range(3), 2 * (step == "rows")), wait_policy=rng.randrange(3))


@sweep_seeds(20, quick=2)
def test_after_random_faults_all_writes_finish_and_no_lock_remains(cluster, workers, seed):
    rng = random.Random(seed)
    kinds = (LockMessage, Forward, ForwardResponse)
    late = hold_back(cluster, lambda sender, to, item: type(item) in kinds and rng.random() < 0.2)
    homes = [(b"%d" % number, workers[rng.choice(cluster.names)]) for number in range(6)]
    for _ in range(300):
        if late and rng.random() < 0.3:
            cluster.network.send(*late.pop(rng.randrange(len(late))))
        do_something(cluster, rng, *rng.choice(homes))
    cluster.network.heal()
    for token, home in homes:
        home.apply_again()
        home.end(token)
    deliver(cluster, late)
    cluster.pass_time(ROW_LOCK_TIMEOUT_S + 1)  # A late message can lock a finished job's rows.
    said = overhear(cluster)
    cluster.pass_time(1)
    assert (said, is_idle(cluster, cluster.leader())) == ([], True)
    for machine in workers.values():
        assert machine.take(b"last")
        machine.end(b"last")
    ends = {token: end for machine in workers.values() for token, end in machine.ends.items()}
    assert set(ends) == cluster.proposed
    assert set(applied(cluster)) == {token for token in ends if ends[token] != SENT_BACK}


def test_a_request_does_not_wait_for_entries_that_were_lost_with_their_leader(cluster, n1, n2):
    cluster.network.lose(lambda sender, to, item: type(item) is AppendEntries)
    client = cluster.client("n1")
    for key in range(5):
        proposal = command(insert(cluster.version, key, "lost"), client=client)
        cluster.begin(cluster.client("n1").propose, *proposal, timeout_s=1)
        cluster.pass_time(0.1)
    n2.begin_taking(b"a")
    cluster.pass_time(1)
    cluster.kill("n1")
    cluster.network.heal()
    cluster.leader()
    cluster.pass_time(1)
    assert n2.has(b"a")


def test_request_changed_from_nowait_to_wait_is_not_rejected(cluster, n2):
    """A process uses NOWAIT while it holds another database's lock.

    If its node is slow to forward the request, the process releases that lock and asks to wait.
    """
    n2.take(b"holder")
    cluster.network.lose(lambda sender, to, item: is_lock_message(item, LockMessage.ACQUIRE))
    client = cluster.client("n3")
    take = asking(b"a", wait_policy=WaitPolicy.NOWAIT.value)
    assert client.lock(take, timeout_s=10).waiting
    cluster.network.heal()
    take.wait_policy = WaitPolicy.WAIT.value
    for _ in range(3):
        assert client.lock(take, timeout_s=10).waiting
    n2.end(b"holder")
    assert client.lock(take, timeout_s=10).granted
