"""Key leases: every key once, in order, at once where there are some, sizes that adapt."""

from __future__ import annotations

import pytest

from raftdjango.applier import Applied
from raftdjango.backends.sqlite3.statements.keys import LEASED_MAX
from raftdjango.node.limits import KEY_BLOCK_COUNT_MAX, KEY_LEASE_COUNT_MIN
from raftdjango.node.writes.leases import Leases
from raftdjango.node.writes.proposals import Reason, Refusal
from raftdjango.writeset import Verdict, VerdictKind, decode_command


class Log:
    """Stands for proposals: leases are granted when the test says so."""

    def __init__(self, pipes=None) -> None:
        self.asked: list[tuple] = []
        self.next_key = 1
        self.time = 100.0
        self.leases = Leases(self, cluster_time_ms=lambda: 0, now=lambda: self.time, pipes=pipes)

    def submit(self, proposal_id, command, *, deadline, settled):
        self.asked.append((decode_command(command).body, settled))

    def grant(self, index: int = 1) -> int:
        """Apply the oldest lease; its size."""
        lease, settled = self.asked.pop(0)
        verdict = Verdict(VerdictKind.APPLIED, first_key=self.next_key)
        self.next_key += lease.count
        settled(Applied(index, b"id", verdict, 0))
        return lease.count

    def refuse(self, end) -> None:
        self.asked.pop(0)[1](end)

    def lease(self, count: int, table: str = "t", **where: int):
        got = []
        self.leases.lease(table, count, deadline=self.time + 10, given=got.append, **where)
        return got


@pytest.fixture
def log() -> Log:
    return Log()


def test_nothing_at_hand_is_leased(log):
    got = log.lease(5)
    assert not got
    assert log.grant() == 5 + KEY_LEASE_COUNT_MIN
    assert got == [range(1, 6)]
    assert log.lease(2) == [range(6, 8)]


def test_keys_are_given_once_and_in_order(log):
    given = []
    for number in range(300):
        got = log.lease(1 + number % 5)
        while not got:
            log.grant()
        given += got[0]
    assert given == sorted(set(given))


def test_who_waits_gets_keys_in_that_order(log):
    first, second, third = log.lease(10), log.lease(10), log.lease(1)
    assert len(log.asked) == 1
    log.grant()
    assert first == [range(1, 11)]
    assert second == [range(11, 21)]
    assert third == [range(21, 22)]


def test_migrations_leave_no_gaps(log):
    for first in (1, 2, 3):
        got = log.lease(1, exact=True)
        assert log.grant() == 1
        assert got == [range(first, first + 1)]


def test_tables_have_their_own(log):
    log.lease(1, "a")
    log.lease(1, "b")
    assert [lease.table for lease, _ in log.asked] == ["a", "b"]


def test_more_than_a_lease_is_leased_in_one_piece(log):
    got = log.lease(KEY_BLOCK_COUNT_MAX)
    log.grant()
    assert got == [range(1, KEY_BLOCK_COUNT_MAX + 1)]


@pytest.mark.parametrize(("count", "table"), [(0, "t"), (KEY_BLOCK_COUNT_MAX + 1, "t"), (5, "")])
def test_out_of_bounds(log, count, table):
    """Of a table without a name, no node could apply the lease: the cluster would stand still."""
    (refusal,) = log.lease(count, table)
    assert isinstance(refusal, Refusal)
    assert not log.asked


def test_leases_used_up_quickly_grow_and_lasting_ones_shrink(log):
    def use_up() -> int:
        while log.lease(8):
            pass
        return log.grant()

    sizes = [use_up() for _ in range(4)]
    assert sizes == sorted(set(sizes)), "each is larger"
    log.time += 1000
    assert use_up() < sizes[-1]


def test_a_refusal_reaches_who_waits_and_the_next_asks_again(log):
    got = log.lease(5)
    log.refuse(Refusal(Reason.UNAVAILABLE, "no leader"))
    assert got[0].reason is Reason.UNAVAILABLE
    again = log.lease(5)
    log.grant()
    assert again == [range(1, 6)]


def test_doubt_about_a_lease_is_no_doubt(log):
    """A lease that was made all the same is a gap in the keys and nothing worse."""
    got = log.lease(5)
    log.refuse(Refusal(Reason.UNCERTAIN, "?"))
    assert got[0].reason is Reason.UNAVAILABLE


def test_a_verdict_other_than_applied_is_told(log):
    got = log.lease(5)
    log.refuse(Applied(1, b"id", Verdict(VerdictKind.CONFLICT, message="no such table: t"), 0))
    assert "no such table" in got[0].message


def test_who_has_seen_statements_gets_no_older_keys(log):
    """They may have reset the sequence, and then the same keys are leased anew, perhaps to another."""
    log.lease(5)
    log.grant(6)
    assert log.lease(2, after=5) == [range(6, 8)]
    got = log.lease(2, after=7)
    assert not got
    log.grant(8)
    assert got == [range(22, 24)]


def test_what_can_never_be_is_said_so(log):
    """Waiting for the cluster would not help."""
    got = log.lease(5)
    message = "table t has no keys left"
    log.refuse(Applied(1, b"id", Verdict(VerdictKind.OPERATIONAL_ERROR, message=message), 0))
    assert got[0].reason is Reason.NOT_POSSIBLE
    assert message in got[0].message
    assert "keys of your own" in got[0].message


def test_a_single_row_that_came_since_has_overtaken_the_lease(log):
    log.lease(1)
    log.grant(6)
    log.leases.overtaken({"t": 5, "other": 9})
    assert log.lease(1) == [range(2, 3)], "that row lies below"
    log.leases.overtaken({"t": 7})
    got = log.lease(1)
    assert log.grant(8) == 1 + KEY_LEASE_COUNT_MIN, "there was no lack of keys"
    assert got == [range(18, 19)]


def test_of_a_lease_foretold_only_certain_keys_are_given(log):
    got = log.lease(3)
    (_, settled) = log.asked.pop()
    settled(Applied(5, b"id", Verdict(VerdictKind.APPLIED, first_key=10, row_count=4), 0))
    assert got == [range(10, 13)]
    assert log.lease(1) == [range(13, 14)]
    assert not log.lease(1)


def test_keys_above_others(log):
    log.lease(1)
    log.grant()
    assert log.lease(2, above=5) == [range(6, 8)]
    log.next_key = 1000
    got = log.lease(4, above=500)
    log.grant()
    assert got == [range(1000, 1004)]


def test_who_wants_keys_above_all_that_can_be_leased_gets_others_at_once(log):
    log.lease(1)
    got = log.lease(4, above=10**9)
    log.grant()
    assert not got, "that lease was under way already"
    log.grant()
    assert [len(block) for block in got] == [4]
    assert not log.asked


def test_a_lease_that_fails_refuses_who_wants_keys_above(log):
    log.lease(1)
    log.grant()
    got = log.lease(4, above=500)
    log.refuse(Refusal(Reason.UNAVAILABLE, "no leader"))
    assert [end.reason for end in got] == [Reason.UNAVAILABLE]


def test_a_worker_asks_for_no_more_than_a_node_gives():
    """It would be given less, and have leased them in vain."""
    assert LEASED_MAX == KEY_BLOCK_COUNT_MAX
