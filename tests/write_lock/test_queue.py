"""The write lock goes from one holder to the next, and other writes pass between them."""

from __future__ import annotations

import sys

import pytest

from raftdjango.entries import Barrier, KeyLease
from raftdjango.node.proposals import forwarded as forwards
from raftdjango.wire.peer_pb2 import LockMessage
from raftdjango.write_lock import leader, node
from raftdjango.write_lock.leader import HOLD_BACK_S, SILENCE_S
from tests.node.nodes import asking
from tests.write_lock.world import SENT_BACK, deleting


def test_the_lock_is_granted_in_order_of_request(world, n1, n2, n3):
    line = [(n2, b"a"), (n1, b"b"), (n3, b"c"), (n1, b"d"), (n2, b"e")]
    for each, token in line:
        each.take(token)
    world.pass_time(3)
    for place, (each, token) in enumerate(line):
        assert [at.has(other) for at, other in line] == [at <= place for at in range(len(line))]
        assert each.answered[token].index == place, "the grant names the entry of the holder before"
        each.write(token)
    assert (len(world.keeper), world.keeper.granted) == (0, len(line))


def test_a_worker_begins_when_its_machine_shows_all_earlier_writes(world, n1, n2):
    n2.applies = False
    n1.write(b"earlier")
    assert not n2.take(b"t")
    n2.applies = True
    world.settle()
    assert n2.has(b"t")


def test_writes_without_the_lock_are_appended_between_two_holders(world, n1, n2, n3):
    n2.take(b"first")
    n3.take(b"second")
    for each in (n3, n1, n2):
        each.write(each.node_id.encode())
    assert world.log == []
    n2.write(b"first")
    assert world.log == [b"first", b"n3", b"n1", b"n2"]
    assert n3.answered[b"second"].index == 4


def test_what_writes_no_rows_and_the_holders_own_lease_pass_the_holder(world, n2, n3):
    n2.take(b"t")
    n3.write(b"barrier", Barrier())
    n3.write(b"lease", KeyLease("note", 16))
    n2.write(b"t's lease", KeyLease("note", 16))
    assert (world.log, world.keeper.holder) == ([b"barrier", b"t's lease"], b"t")
    n2.end(b"t")
    assert world.log[2:] == [b"lease"]


@pytest.mark.parametrize("name", ["n1", "n3"])
def test_a_write_that_has_waited_is_sent_back_and_never_appended(world, n2, name):
    writer = world.nodes[name]
    n2.take(b"t")
    writer.write(b"w")
    world.pass_time(HOLD_BACK_S - 0.1)
    assert writer.ends == {}
    world.pass_time(0.2)
    assert writer.ends == {b"w": SENT_BACK}
    n2.end(b"t")
    world.pass_time(5)
    assert (world.log, len(world.keeper), len(world.nodes["n1"].forwards)) == ([], 0, 0)


def test_a_write_that_another_leader_may_have_is_not_sent_back(world, n2, n3):
    n2.take(b"t")
    n3.write(b"w")
    world.carry = lambda sender, to, item: None if (sender, to) == ("n1", "n3") else item
    world.elect("n2")
    world.pass_time(10)
    assert n3.ends == {}
    n2.end(b"t")
    world.pass_time(1)
    assert n3.ends == {b"w": 1}


def test_the_holder_is_told_when_others_wait_and_they_are_told_for_whom(world, n2, n3):
    n2.take(b"first", holder="process 7 (gunicorn)")
    world.pass_time(2)
    assert not n2.locks.keep(b"first").wanted
    n3.take(b"second")
    world.pass_time(1)
    assert n2.locks.keep(b"first").wanted
    assert "process 7 (gunicorn) on n2 has had the write lock for 2." in n3.why[b"second"]
    n3.end(b"second")
    world.pass_time(1)
    assert not n2.locks.keep(b"first").wanted


def test_the_limit_of_a_holder_counts_only_if_others_wait(world, n2, n3):
    n2.take(b"first", hold_limit_ms=3000)
    world.pass_time(10)
    assert n2.locks.keep(b"first").granted
    n3.take(b"second", hold_limit_ms=3000)
    world.pass_time(0.1)
    assert (n2.locks.keep(b"first").granted, n3.has(b"second")) == (False, True)
    n2.take(b"first")
    world.pass_time(2.8)
    assert not n2.has(b"first")
    world.pass_time(0.3)
    assert (n2.has(b"first"), world.keeper.timed_out) == (True, 2)


def test_a_worker_that_falls_silent_loses_the_lock_if_others_wait(world, n2, n3):
    n2.take(b"first", silence_ms=1000)
    n3.take(b"second")
    for _ in range(5):
        world.pass_time(0.8)
        assert n2.locks.keep(b"first").granted
    world.pass_time(1.2)
    assert (n2.locks.keep(b"first").granted, n3.has(b"second")) == (False, True)


def test_a_waiter_that_stops_asking_loses_its_place(world, n2, n3):
    n2.take(b"first")
    n3.locks.take(asking(b"stopped"), deadline=0, answered=lambda state: None)
    n3.take(b"next")
    world.pass_time(SILENCE_S + 0.5)
    n2.end(b"first")
    assert n3.has(b"next")
    assert b"stopped" not in n3.locks


def test_a_grant_that_is_not_used_lapses_and_is_asked_for_again(world, n1, n2, n3):
    n2.applies = False
    n1.write(b"earlier")
    n2.take(b"lagging")
    assert not n3.take(b"other")
    world.pass_time(0.6)
    assert n3.has(b"other")
    n3.end(b"other")
    world.pass_time(2)
    assert world.keeper.granted == 2, "the node does not ask while it lags"
    n2.applies = True
    world.settle()
    assert n2.has(b"lagging")


@pytest.mark.parametrize("why", ["lags", "has just started", "is held up"])
def test_a_node_that_could_not_use_the_lock_does_not_ask(world, n2, why):
    n2.applies = False
    world.log += [b"entry"] * (node.LAG_MAX + 1) * (why == "lags")
    n2.has_caught_up = why != "has just started"
    n2.process = "process 7 (sqlite3)" if why == "is held up" else ""
    n2.take(b"t")
    world.pass_time(1)
    assert world.keeper.granted == 0
    assert (n2.process or "has not caught up") in n2.why[b"t"]
    n2.applies, n2.has_caught_up, n2.process = True, True, ""
    world.pass_time(0.1)
    assert n2.has(b"t")


def test_without_a_leader_a_worker_is_told_so_and_a_reader_at_once(world, n2):
    n2.follow(None)
    n2.take(b"writer", stall_timeout_ms=1000)
    world.pass_time(1.1)
    assert n2.answered[b"writer"].why == node.NO_LEADER
    n2.take(b"reader", stall_timeout_ms=1000, optional=True)
    assert n2.answered[b"reader"].why == node.NO_LEADER
    assert b"writer" not in n2.locks


def test_a_worker_that_must_not_wait_is_refused(world, n2, n3):
    assert n2.take(b"first", wanted=LockMessage.NOWAIT)
    n3.take(b"second", wanted=LockMessage.NOWAIT)
    assert not n3.answered[b"second"].granted
    assert len(world.keeper) == 1


def test_a_node_that_stops_asks_its_holder_to_yield_and_its_waiters_to_come_back(world, n2):
    n2.take(b"first")
    n2.take(b"second")
    n2.locks.drain()
    world.pass_time(0.1)
    assert n2.locks.keep(b"first").wanted
    assert n2.answered[b"second"].stopping


def test_a_node_that_stops_passes_on_no_grant_that_was_under_way(world, n2, n3):
    n3.take(b"first")
    n2.take(b"second")
    n2.locks.drain()
    n3.end(b"first")
    assert n2.answered[b"second"].stopping
    assert world.keeper.holder is None


def test_a_pause_asks_the_holder_to_yield_and_lets_only_writes_pass(world, n2, n3):
    n2.take(b"first")
    world.keeper.pause(2)
    world.pass_time(0.1)
    assert n2.locks.keep(b"first").wanted
    n3.take(b"second")
    n3.write(b"w")
    n2.end(b"first")
    assert (world.log, n3.has(b"second")) == ([b"w"], False)
    world.pass_time(2)
    assert n3.has(b"second")


def test_any_number_of_writes_with_locked_rows_may_wait_for_the_holder(world, n2, n3):
    tokens = [b"%d" % key for key in range(sys.getrecursionlimit() // 2)]
    for key, token in enumerate(tokens):
        n3.take(token, key)
    n2.take(b"t")
    for key, token in enumerate(tokens):
        n3.write(token, deleting(key))
    n2.end(b"t")
    assert world.log == tokens


def test_the_number_of_transactions_is_bounded(world, n2, n3, monkeypatch):
    monkeypatch.setattr(node, "LOCKING_MAX", 1)
    monkeypatch.setattr(leader, "LOCKING_MAX", 1)
    n2.take(b"one")
    n2.take(b"two")
    n3.take(b"three")
    assert (n2.answered[b"two"].granted, n3.answered[b"three"].granted, len(world.keeper)) == (
        False,
        False,
        1,
    )


@pytest.mark.parametrize("limit", ["HELD_FORWARDS_MAX", "HELD_BYTES_MAX"])
def test_what_is_held_back_is_bounded(world, n1, n2, n3, monkeypatch, limit):
    monkeypatch.setattr(forwards, limit, 1)
    n2.take(b"holder")
    n3.write(b"one")
    n3.write(b"two")
    assert len(n1.forwards) == 1
    n2.end(b"holder")
    world.pass_time(0.2)
    assert world.log == [b"one", b"two"]


def test_a_request_without_a_token_holds_up_no_other(n2):
    assert not n2.take(b"")
    assert n2.take(b"t")


def test_the_numbers_of_requests_never_outgrow_their_field(n2):
    n2.locks._last_number = 2**32 - 1
    assert n2.take(b"t")
