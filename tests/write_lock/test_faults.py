"""Locks while messages are lost or late, nodes fall silent or restart, and leaders change."""

from __future__ import annotations

import random
import sys

import pytest

from raftdjango.wire.peer_pb2 import LockMessage
from raftdjango.write_lock.leader import GATHER_S, SILENCE_S
from raftdjango.write_lock.node import APPLIER_WAIT_S, REPEAT_S
from tests.write_lock.world import SENT_BACK, Node, deleting


@pytest.mark.parametrize("kind", ["TAKE", "WAITING", "HOLD", "GRANTED", "END"])
def test_a_lost_message_only_delays(world, n2, n3, kind):
    n2.take(b"first")
    to_lose = [LockMessage.Kind.Value(kind)]

    def carry(sender, to, item):
        return item if item.kind not in to_lose else to_lose.clear()

    world.carry = carry
    n3.take(b"second")
    world.pass_time(3 * REPEAT_S)
    assert (n2.locks.keep(b"first").granted, n3.has(b"second")) == (True, False)
    n2.end(b"first")
    world.pass_time(SILENCE_S + REPEAT_S)
    assert (to_lose, n3.has(b"second")) == ([], True)


def test_a_request_that_was_overtaken_by_its_end_is_given_back(world, n2):
    n2.send("n1", LockMessage(token=b"late", kind=LockMessage.TAKE, request=1, holder="a test"))
    world.settle()
    assert (world.keeper.granted, len(world.keeper)) == (1, 0)


def test_a_late_unlock_does_not_end_the_next_hold(world, n2):
    n2.take(b"t", 1)
    n2.take(b"t")
    n2.locks.unlock(b"t")
    late = world.mail.pop()
    assert n2.take(b"t")
    world.mail.append(late)
    world.settle()
    assert world.keeper.holder == b"t"


def test_a_node_that_believes_a_late_loss_gives_the_lock_back(world, n1, n2):
    n2.take(b"t")
    n1.send("n2", LockMessage(token=b"t", kind=LockMessage.LOST))
    world.settle()
    assert (n2.locks.keep(b"t").granted, world.keeper.holder) == (False, None)


def test_a_silent_node_loses_lock_and_places_and_queues_again(world, n2, n3):
    n2.take(b"first")
    n2.take(b"second")
    n3.take(b"third")
    world.silence("n2")
    world.pass_time(SILENCE_S - 0.1)
    assert not n3.has(b"third")
    world.pass_time(0.2)
    assert (n3.has(b"third"), len(world.keeper), world.keeper.timed_out) == (True, 1, 1)
    world.silence()
    world.pass_time(2 * REPEAT_S)
    assert not n2.locks.keep(b"first").granted
    n3.end(b"third")
    assert n2.has(b"second")


def test_the_locks_of_a_node_that_is_gone_end_at_once(world, n2, n3):
    n2.take(b"first", 1)
    n2.take(b"first")
    n3.take(b"second")
    world.silence("n2")
    world.keeper.forget_node("n2")
    world.settle()
    assert (n3.has(b"second"), len(world.keeper.rows)) == (True, 0)


@pytest.mark.parametrize("has_caught_up", [True, False])
def test_a_worker_that_outlives_its_raftnode_keeps_no_lock_idle(world, n2, n3, has_caught_up):
    """The restarted node numbers its requests from 1, and the leader has not noticed."""
    for _ in range(20):
        n2.take(b"t")
    n3.take(b"other")
    n2 = world.nodes["n2"] = Node(world, "n2")
    n2.has_caught_up = has_caught_up
    n2.follow("n1")
    n2.take(b"t")
    world.pass_time(2 * REPEAT_S)
    assert n3.has(b"other")
    n3.end(b"other")
    assert n2.has(b"t") == has_caught_up


# -- a new leader ----------------------------------------------------------------------------------


@pytest.mark.parametrize("leader", ["n1", "n2", "n3"])
def test_a_holder_keeps_the_lock_under_a_new_leader(world, n2, n3, leader):
    n2.take(b"first")
    n3.take(b"second")
    world.elect(leader)
    n3.write(b"w")
    world.pass_time(GATHER_S + 0.1)
    assert (world.log, n3.has(b"second"), n2.locks.keep(b"first").granted) == ([], False, True)
    n2.write(b"first")
    assert (world.log, n3.has(b"second")) == ([b"first", b"w"], True)


def test_rows_stay_locked_under_a_new_leader(world, n1, n2, n3):
    n2.take(b"first", 1, 2)
    n1.take(b"second", 1, 2, 3, wanted=LockMessage.SKIP)
    n3.take(b"third", 3)
    world.elect("n3", unaware="n2")
    n1.write(b"w", deleting(2))
    n2.follow("n3")
    world.pass_time(GATHER_S + 0.1)
    assert (len(world.keeper.rows), world.log) == (3, [])
    n2.end(b"first")
    assert world.log == [b"w"]


def test_a_new_leader_waits_for_a_node_that_is_late_but_not_for_ever(world, n2, n3):
    world.elect("n3", unaware="n2")
    assert not n3.take(b"t")
    world.pass_time(GATHER_S + 0.1)
    assert n3.has(b"t")


def test_a_new_leader_does_not_wait_for_the_last_one(world, n3):
    world.elect("n3", unaware="n1")
    assert n3.take(b"t")


def test_a_holder_whose_node_speaks_too_late_is_told_of_its_loss(world, n2, n3):
    """Otherwise the worker would keep SQLite's own lock, and its machine would apply nothing."""
    n2.take(b"first", 1)
    n2.take(b"first")
    world.elect("n3", unaware="n2")
    n3.take(b"second")
    world.pass_time(GATHER_S + 0.1)
    n2.follow("n3")
    world.settle()
    assert (world.keeper.holder, n2.locks.keep(b"first").granted) == (b"second", False)


@pytest.mark.parametrize("last", ["n2", "n3"])
def test_of_two_that_claim_the_lock_the_later_holder_keeps_it(world, n1, n2, n3, last):
    n2.take(b"first")
    n3.take(b"second")
    n2.applies = False
    n2.write(b"first")
    assert (n2.locks.is_held_here, n3.locks.is_held_here) == (True, True)
    world.elect("n1", unaware=last)
    world.nodes[last].follow("n1")
    world.settle()
    assert (world.keeper.holder, n2.locks.is_held_here) == (b"second", False)


def test_any_number_of_workers_may_wait_for_a_new_leader(world, n2, n3):
    tokens = [b"%d" % number for number in range(sys.getrecursionlimit() // 2)]
    world.elect("n3", unaware="n2")
    for token in tokens:
        n3.take(token)
    n2.follow("n3")
    world.settle()
    for token in tokens:
        assert n3.has(token)
        n3.end(token)


def test_a_follower_grants_nothing(world, n2, n3):
    n2.send("n3", LockMessage(token=b"t", kind=LockMessage.TAKE, request=1))
    world.settle()
    assert len(n3.locks.keeper) == 0


# -- all of it at random ---------------------------------------------------------------------------


def do_something(world, rng, token, home):
    step = rng.choice(["lock", "rows", "write", "unlock", "end", "time", "time", "elect"])
    is_waiting = token in home.locks and token not in home.answered
    home.applies = rng.random() < 0.9
    if step == "time":
        world.pass_time(rng.choice((0.05, 0.3, 1.2)))
    elif step == "elect" and rng.random() < 0.2:
        world.elect(home.node_id)
    elif step == "write":
        home.write(rng.randbytes(8), deleting(rng.randrange(3)))
    elif step == "end" or (step == "unlock" and not is_waiting):
        home.end(token, keep_rows=step == "unlock")
    elif not is_waiting:
        home.take(token, *rng.sample(range(3), 2 * (step == "rows")), wanted=rng.randrange(3))


@pytest.mark.parametrize("seed", range(20))
def test_after_any_disorder_all_are_served_and_nothing_is_left(world, seed):
    rng, late, nodes = random.Random(seed), [], list(world.nodes.values())
    world.carry = lambda *mail: mail[2] if rng.random() < 0.8 else late.append(mail)
    homes = [(b"%d" % number, rng.choice(nodes)) for number in range(6)]
    for _ in range(300):
        if late and rng.random() < 0.3:
            world.mail.append(late.pop(rng.randrange(len(late))))
        do_something(world, rng, *rng.choice(homes))
    world.silence()
    for token, home in homes:
        home.applies = True
        home.end(token)
    world.mail += late
    world.pass_time(5)
    for each in nodes:
        assert (len(each.locks.keeper), len(each.locks.keeper.rows)) == (0, 0)
        assert (len(each.forwards), each.locks._transactions) == (0, {})
        assert each.take(b"last")
        each.end(b"last")
        assert all(each.ends.get(proposal_id) is not SENT_BACK for proposal_id in world.log)


def test_a_holder_that_keeps_its_own_applier_waiting_is_wanted(n2, world):
    assert n2.take(b"t")
    n2.applies = False
    world.log.append(b"a barrier")
    assert not n2.locks.keep(b"t").wanted
    world.pass_time(APPLIER_WAIT_S + REPEAT_S)
    assert n2.locks.keep(b"t").wanted


def test_a_waiter_stays_patient_while_a_large_entry_travels(n2, world, monkeypatch):
    world.log.append(b"large")
    n2.applies = False
    monkeypatch.setattr(Node, "commit_index", property(lambda node: node.applied_index))
    assert not n2.take(b"t", stall_timeout_ms=1000)
    world.pass_time(5)
    assert b"t" not in n2.answered
    n2.applies = True
    world.pass_time(2 * REPEAT_S)
    assert n2.has(b"t")
