"""Workers and peers of releases without the write lock are served until they are upgraded."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import pytest

from raftcore.messages import TimeoutNow
from raftdjango.applier import Applied
from raftdjango.entries import (
    MEMBERS_LEVEL,
    HandOver,
    KeyLease,
    Verdict,
    VerdictKind,
    decode_command,
)
from raftdjango.node import legacy_workers
from raftdjango.node.legacy_workers import KEYS_MAX, SHARED_FILE, SPARE_KEYS, Leases, applier_waits
from raftdjango.node.proposals.pending import NodeRefusal, Reason
from raftdjango.node.raft.leadership_transfer import LeadershipTransfer, until
from raftdjango.wire.peer_pb2 import LockMessage
from raftdjango.wire.worker_pb2 import LeaseKeys
from raftdjango.write_lock.leader import GATHER_S
from raftdjango.write_lock.limits import LIMIT_S
from raftdjango.write_lock.node import WELCOME_S
from tests.node.nodes import NODE_TIMEOUT_S
from tests.write_lock.world import deleting

TURN = {"stall_timeout_ms": 0, "hold_limit_ms": 0, "holder": ""}
"""How an earlier worker asks for its exclusive turn."""


def make_earlier(world, name, last_kind):
    """Let the node neither say nor understand more than a release whose kinds end with this one."""
    fields = ["token", "kind", "index", "hold_limit_ms"]
    fields += ["rows", "request", "wanted", "taken"] * (last_kind > LockMessage.END)

    def carry(sender, to, item):
        if not isinstance(item, LockMessage) or name not in (sender, to):
            return item
        known = LockMessage(**{field: getattr(item, field) for field in fields})
        return known if item.kind <= last_kind else None

    world.carry = carry


def test_a_turn_holds_writes_back_for_its_time_and_they_are_sent_again(world, n2, n3):
    assert n2.take(b"turn", **TURN)
    n3.write(b"w", may_send_back=False)
    world.pass_time(LIMIT_S - 0.1)
    assert n3.ends == {}
    world.pass_time(0.3)
    assert n3.ends == {b"w": 1}


def test_keys_are_leased_during_a_turn(world, n2):
    """Its worker may be the one that waits for them."""
    n2.take(b"turn", **TURN)
    n2.write(b"lease", KeyLease("note", 16), may_send_back=False)
    assert world.log == [b"lease"]


def test_a_turn_has_all_rows(world, n2, n3):
    """Its worker would neither yield the lock to a holder of rows nor understand being sent back."""
    n3.take(b"before", 1)
    assert not n2.take(b"turn", **TURN)
    n3.write(b"before", may_send_back=False)
    assert n2.has(b"turn")
    assert not n3.take(b"after", 1)
    n2.write(b"turn", may_send_back=False)
    assert (world.log, n3.has(b"after")) == ([b"before", b"turn"], True)


def test_an_idle_turn_keeps_rows_no_longer_than_its_time(world, n2, n3):
    n2.take(b"turn", **TURN)
    n3.take(b"row", 1)
    world.pass_time(LIMIT_S + 0.1)
    assert n3.has(b"row")


@pytest.mark.parametrize("in_a_turn", [False, True])
def test_two_workers_that_have_rows_do_not_wait_for_each_others_commit(world, n2, n3, in_a_turn):
    n2.take(b"one", 1)
    n3.take(b"two", 2)
    assert not in_a_turn or n2.take(b"one", **TURN)
    n2.write(b"one", deleting(2), may_send_back=False)
    assert world.log == [b"one"]


@pytest.mark.parametrize("last_kind", [LockMessage.END, LockMessage.LOST])
def test_an_earlier_node_stands_in_the_same_queue(world, n1, n2, n3, last_kind):
    make_earlier(world, "n2", last_kind)
    world.elect("n3")
    n1.take(b"first")
    world.pass_time(GATHER_S + 0.1)
    n2.take(b"turn", **TURN)
    n3.take(b"last")
    world.pass_time(3)
    n1.write(b"first")
    assert (n2.has(b"turn"), n3.has(b"last")) == (True, False)
    n2.write(b"turn", may_send_back=False)
    assert n3.has(b"last")


@pytest.mark.parametrize("last_kind", [LockMessage.END, LockMessage.LOST])
def test_under_an_earlier_leader_a_worker_waits_and_then_makes_do_with_a_turn(world, n2, last_kind):
    make_earlier(world, "n3", last_kind)
    world.elect("n3")
    n2.take(b"t", stall_timeout_ms=1000)
    world.pass_time(WELCOME_S - 0.1)
    assert n2.answered == {}
    world.pass_time(0.3)
    assert n2.has(b"t")
    assert n2.locks.keep(b"t").wanted, "that leader would not say so"
    n2.end(b"t", keep_rows=True)
    assert world.keeper.holder is None


def test_an_upgraded_voter_asks_to_lead():
    group = mock.Mock(node_id="n2", leader="n1", term=7, level=MEMBERS_LEVEL)
    group.proposals.closed, group.core.membership.voters = None, {"n1"}
    transfer = LeadershipTransfer(group, group.raft_loop, group.proposals, group.locks)
    transfer.take_over_from_legacy_leader()
    assert group.mock_calls == []
    group.core.membership.voters.add("n2")
    transfer.take_over_from_legacy_leader()
    assert group.mock_calls == [mock.call.proposals.submit_own(HandOver("n2"))]


def test_against_the_first_release_it_campaigns_only_with_the_whole_log(world, n2, n3):
    make_earlier(world, "n1", LockMessage.END)
    n2.level = 1
    n2.raft_loop, n2.applies = mock.Mock(), False
    transfer = LeadershipTransfer(n2, n2.raft_loop, n2.proposals, n2.locks)
    n3.write(b"before")

    async def scenario():
        transfer.take_over_from_legacy_leader()
        transfer.take_over_from_legacy_leader()
        await asyncio.sleep(0.05)
        world.settle()
        n3.write(b"held back")
        await asyncio.sleep(0.05)
        assert (world.log, len(world.keeper), n2.raft_loop.mock_calls) == ([b"before"], 2, [])
        n2.applies = True
        world.settle()
        assert await until(lambda: n2.raft_loop.mock_calls, NODE_TIMEOUT_S)
        assert n2.raft_loop.mock_calls == [mock.call.receive(TimeoutNow(n2.term, "n1"))]
        n2.follow(None)
        assert await until(lambda: not n2.locks.is_held_here, NODE_TIMEOUT_S)

    asyncio.run(scenario())


# -- leases of keys --------------------------------------------------------------------------------


class Log:
    """It stands for a node's proposals, and applies each lease at once unless it is told another end."""

    def __init__(self) -> None:
        self.index, self.next_key, self.end = 0, 1, None
        self._leases = Leases(SimpleNamespace(submit=self._submit), cluster_time_ms=lambda: 0)

    def _submit(self, proposal_id, command, *, deadline, settled):
        self.index += 1
        verdict = Verdict(VerdictKind.APPLIED, first_key=self.next_key)
        self.next_key += decode_command(command).body.count
        settled(self.end or Applied(self.index, proposal_id, verdict, 0))

    def lease(self, count, table="t", *, holds_lock=False, **options):
        got = []
        asked = LeaseKeys(table=table, count=count, **options)
        self._leases.lease(
            asked, timeout_ms=1000, deadline=0, leased=got.append, holds_lock=holds_lock
        )
        return got.pop()


def test_keys_are_given_once_and_in_order_from_few_leases():
    log = Log()
    given = [key for number in range(SPARE_KEYS) for key in log.lease(1 + number % 3)]
    assert (given, log.index) == (sorted(set(given)), 2)


def test_a_worker_in_its_turn_gets_spare_keys_but_no_new_lease():
    log = Log()
    log.lease(1)
    assert log.lease(1, holds_lock=True) == range(2, 3)
    assert isinstance(log.lease(2 * SPARE_KEYS, holds_lock=True), NodeRefusal)
    assert log.index == 1


def test_migrations_leave_no_gaps():
    log = Log()
    assert [log.lease(1, exact=True) for _ in range(3)] == [range(1, 2), range(2, 3), range(3, 4)]


def test_keys_lie_above_a_given_one_and_come_from_behind_a_given_entry():
    log = Log()
    log.lease(1)
    assert log.lease(2, above=5) == range(6, 8)
    assert log.lease(1, after=1).start == SPARE_KEYS + 2


@pytest.mark.parametrize(("count", "table"), [(0, "t"), (KEYS_MAX + 1, "t"), (5, "")])
def test_a_request_out_of_bounds_never_reaches_the_log(count, table):
    log = Log()
    assert isinstance(log.lease(count, table), NodeRefusal)
    assert log.index == 0


@pytest.mark.parametrize(
    ("end", "reason", "words"),
    [
        (NodeRefusal(Reason.STOPPING, "being stopped"), Reason.STOPPING, "being stopped"),
        (NodeRefusal(Reason.UNCERTAIN, "?"), Reason.UNAVAILABLE, "in time"),
        (Verdict(VerdictKind.CONFLICT, message="no such table"), Reason.UNAVAILABLE, "no such"),
        (
            Verdict(VerdictKind.OPERATIONAL_ERROR, message="table t has no keys left"),
            Reason.NOT_POSSIBLE,
            "keys of your own",
        ),
    ],
)
def test_a_worker_is_told_why_it_gets_no_keys(end, reason, words):
    log = Log()
    log.end = end if isinstance(end, NodeRefusal) else Applied(1, b"id", end, 0)
    refusal = log.lease(5)
    assert refusal.reason is reason
    assert words in refusal.message


# -- SQLite's own lock -----------------------------------------------------------------------------

LOOK = """
import fcntl, sys
file = open(sys.argv[1], "r+b")
try:
    fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 0)
except OSError:
    print("locked", end=" ")
print(int.from_bytes(file.read(8), sys.byteorder))
"""


def test_workers_can_read_that_the_applier_waits_and_give_way_at_once_for_a_lease(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(legacy_workers, "_leasing", {})

    def look():
        return subprocess.check_output([sys.executable, "-c", LOOK, shared], text=True).strip()

    shared = tmp_path / SHARED_FILE
    with applier_waits(tmp_path, 77):
        assert not shared.exists()
    shared.write_bytes(bytes(64))
    with applier_waits(tmp_path, 77):
        assert look() == "locked 77"
    assert look() == "0"
    proposals = mock.Mock()
    leases, asked = Leases(proposals, cluster_time_ms=lambda: 0), LeaseKeys(table="t", count=1)
    leases.lease(asked, timeout_ms=1000, deadline=float("inf"), leased=lambda keys: None)
    with applier_waits(tmp_path, 77):
        assert look() == "locked 1"
    proposals.submit.call_args.kwargs["settled"](NodeRefusal(Reason.BUSY, ""))
    with applier_waits(tmp_path, 77):
        assert look() == "locked 77"
