"""The table of row locks serves requests in order, and never deadlocks."""

from __future__ import annotations

import sys
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdjango.formats.entries import (
    Barrier,
    BlindUpdate,
    Command,
    LockedRow,
    Pins,
    Statement,
    Table,
    WaitPolicy,
    WriteSet,
    encode_command,
)
from raftdjango.formats.entries.locked_rows import PackedRowId, pack_row_id
from raftdjango.node.write_lock.rows import RowLocks, RowsResult

NOTES = Table("note", ("id", "text"), (0,))
A, B, C, D = (pack_row_id(LockedRow("note", (key,))) for key in range(4))
GRANTED = (RowsResult.GRANTED, ())
WAITING = (RowsResult.WAITING, ())
DENIED = (RowsResult.REJECTED, ())


def update(*keys: int) -> bytes:
    body = WriteSet(1, (BlindUpdate(NOTES, tuple((key,) for key in keys), ((1, "new"),)),))
    return encode_command(Command(b"w", 0, body))


@pytest.fixture
def table() -> RowLocks:
    return RowLocks()


def end(table: RowLocks, token: bytes) -> list[bytes]:
    """End a transaction, and return the transactions whose requests are granted."""
    table.end(token)
    return table.grant_next()


def test_requests_for_disjoint_rows_are_granted_together(table: RowLocks) -> None:
    assert table.request(b"1", [A, B]) == table.request(b"2", [C]) == GRANTED
    assert (len(table), table.requested_row_count) == (3, 0)


def test_requests_are_granted_in_order(table: RowLocks) -> None:
    table.request(b"1", [A])
    assert table.request(b"2", [A, B]) == WAITING
    assert table.request(b"3", [B]) == WAITING, "an earlier request also waits for B"
    assert table.request(b"4", [C]) == GRANTED
    assert end(table, b"1") == [b"2"]
    assert end(table, b"2") == [b"3"]


def test_transaction_overtakes_the_waiters_that_it_blocks(table: RowLocks) -> None:
    table.request(b"1", [A])
    table.request(b"2", [A])
    table.request(b"3", [A, B])
    assert table.request(b"1", [B]) == GRANTED
    assert end(table, b"1") == [b"2"]
    assert end(table, b"2") == [b"3"]


def test_overtaken_request_waits_for_the_transaction_that_overtook_it(table: RowLocks) -> None:
    """The order holds even when the transaction between them is gone."""
    table.request(b"1", [A])
    table.request(b"2", [B])
    table.request(b"2", [A])
    table.request(b"3", [B, C])
    assert table.request(b"1", [C]) == GRANTED
    assert end(table, b"2") == []
    assert end(table, b"1") == [b"3"]


def test_request_that_would_close_a_deadlock_cycle_is_rejected(table: RowLocks) -> None:
    tokens = [bytes([number]) for number in range(4)]
    for token, row in zip(tokens, (A, B, C, D), strict=True):
        assert table.request(token, [row]) == GRANTED
    for token, row in zip(tokens, (B, C, D), strict=False):
        assert table.request(token, [row]) == WAITING
    assert table.request(tokens[3], [A]) == DENIED
    assert table.holds_rows(tokens[3]), "it keeps its locked rows"
    assert end(table, tokens[3]) == [tokens[2]]


def test_transaction_that_gives_up_waiting_keeps_its_rows(table: RowLocks) -> None:
    table.request(b"1", [A])
    table.request(b"2", [B])
    table.request(b"2", [A, C])
    table.request(b"3", [C])
    table.request(b"4", [B])
    table.withdraw_request(b"2")
    assert table.grant_next() == [b"3"]
    assert end(table, b"2") == [b"4"]


def test_nowait_locks_all_rows_or_none_and_skip_locks_the_free_rows(table: RowLocks) -> None:
    table.request(b"1", [A])
    table.request(b"2", [A, B])
    assert table.request(b"3", [A, B, C], WaitPolicy.NOWAIT) == (RowsResult.REJECTED, (0, 1))
    assert len(table) == 1
    assert table.request(b"3", [A, B, C], WaitPolicy.SKIP) == (RowsResult.GRANTED, (0, 1))
    assert table.request(b"4", [C], WaitPolicy.SKIP) == (RowsResult.GRANTED, (0,))
    assert table.request(b"4", [C], WaitPolicy.NOWAIT) == (RowsResult.REJECTED, (0,))
    assert table.request(b"1", [A, B], WaitPolicy.NOWAIT) == GRANTED, (
        "the waiter for B is blocked by this transaction"
    )


def test_keep_restores_row_locks_unless_another_transaction_holds_them(table: RowLocks) -> None:
    table.request(b"2", [A])
    table.request(b"3", [A, B])
    table.reclaim(b"1", [A, B])
    assert end(table, b"2") == []
    assert end(table, b"1") == [b"3"]


def test_rows_locked_by_others_block_row_writes_but_not_statements(
    table: RowLocks,
) -> None:
    table.request(b"1", [A])
    table.request(b"2", [B, C])
    assert table.blocking_rows(b"1", update(5, 0, 2)) == [C]
    assert table.blocking_rows(b"w", encode_command(Command(b"w", 0, Barrier()))) == []
    pins = Pins(b"\0" * 16, "2026-01-01 00:00:00.000")
    ddl = WriteSet(1, (Statement("CREATE TABLE x (y)", (), pins),))
    assert table.blocking_rows(b"w", encode_command(Command(b"w", 0, ddl))) == []


# -- all sequences ---------------------------------------------------------------------------------

TOKENS = st.sampled_from([b"1", b"2", b"3", b"4", b"5"])
ROWS = st.lists(st.sampled_from([A, B, C, D]), max_size=3, unique=True)
STEPS = st.lists(
    st.tuples(st.just("ask"), TOKENS, ROWS, st.sampled_from(WaitPolicy))
    | st.tuples(st.sampled_from(["end", "give up"]), TOKENS),
    max_size=40,
)


class Model:
    """A model that records the table's answers, and fails if they contradict each other."""

    def __init__(self) -> None:
        self.table = RowLocks()
        self.has: dict[bytes, set[PackedRowId]] = {}
        self.asked: dict[bytes, list[PackedRowId]] = {}

    def step(self, what: str, token: bytes, *arguments: Any) -> None:
        if what == "ask" and token not in self.asked:
            self.request(token, *arguments)
        elif what == "end":
            self.table.end(token)
            self.has.pop(token, None)
            self.asked.pop(token, None)
        elif what == "give up":
            self.table.withdraw_request(token)
            self.asked.pop(token, None)
        for other in self.table.grant_next():
            self.granted(other, self.asked.pop(other))

    def request(self, token: bytes, rows: list[PackedRowId], wanted: WaitPolicy) -> None:
        answer, taken = self.table.request(token, rows, wanted)
        if answer is RowsResult.WAITING:
            assert wanted is WaitPolicy.WAIT
            self.asked[token] = rows
        elif answer is RowsResult.GRANTED:
            left = [row for position, row in enumerate(rows) if position not in taken]
            self.granted(token, left)

    def granted(self, token: bytes, rows: Any) -> None:
        assert all(theirs.isdisjoint(rows) for other, theirs in self.has.items() if other != token)
        self.has.setdefault(token, set()).update(rows)


@settings(max_examples=500)
@given(STEPS)
def test_row_locks_are_exclusive_and_never_deadlock(steps: list[Any]) -> None:
    model = Model()
    for step in steps:
        model.step(*step)
    while model.asked:
        able = [token for token in model.has if token not in model.asked and model.has[token]]
        assert able, "deadlock: every holder is waiting"
        model.step("end", able[0])
    for token in list(model.has):
        model.step("end", token)
    assert vars(model.table) == vars(RowLocks())


def count_lines(function) -> int:
    """Return the number of Python lines that a function executes."""
    count = 0

    def trace(frame, event, argument):
        nonlocal count
        count += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(previous)
    return count


def test_work_for_one_buyer_does_not_depend_on_the_number_of_waiters() -> None:
    def work_with(waiter_count: int) -> int:
        table = RowLocks()
        for number in range(waiter_count):
            table.request(b"%d" % number, [A])

        def buy() -> None:
            assert table.request(b"new", [A]) == WAITING
            assert table.requested_row_count == waiter_count
            assert table.request(b"0", [A, B], WaitPolicy.NOWAIT) == GRANTED
            assert end(table, b"0") == [b"1"]

        return count_lines(buy)

    assert work_with(1000) < 2 * work_with(3)
