"""Tests of the snapshot sender's flow control, rate limit and retries."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftcore.snapshot_stream import Receipt, SnapshotSender, Verdict, Wanted
from tests.raftcore.snapshot_stream.ends import CONTENT, Receiving, Sending, message

WHAT = message()


def said(verdict: Verdict, offset: int = 0) -> Receipt:
    return Receipt("n2", WHAT.term, WHAT.session, WHAT.meta.index, verdict, offset)


@pytest.fixture
def sender() -> SnapshotSender:
    return Sending().sender


def test_sender_queries_offset_and_resumes_from_it(sender: SnapshotSender) -> None:
    assert sender.next(0) == Wanted(0, 0)
    sender.answered(said(Verdict.MORE, 430), 0)
    assert sender.next(0) == Wanted(430, 100)
    assert sender.progress == (430, 1000)


def test_one_chunk_is_in_flight_at_a_time(sender: SnapshotSender) -> None:
    assert sender.next_timer() == 0
    assert sender.next(0) == Wanted(0, 0)
    assert sender.next(0) is None
    assert sender.next_timer() is None
    sender.answered(said(Verdict.MORE, 0), 5)
    assert sender.next_timer() == 0
    assert sender.next(5) == Wanted(0, 100)


def test_last_chunk_holds_the_remaining_bytes(sender: SnapshotSender) -> None:
    sender.next(0)
    sender.answered(said(Verdict.MORE, 950), 0)
    assert sender.next(0) == Wanted(950, 50)
    assert sender.ok is None
    sender.answered(said(Verdict.DONE, 1000), 0)
    assert sender.ok is True
    assert sender.progress == (1000, 1000)
    assert sender.next(0) is None
    assert sender.next_timer() is None


def test_transfer_takes_one_query_and_one_chunk_per_block() -> None:
    sending, receiving = Sending(), Receiving()
    chunks = 0
    while (chunk := sending.next(0)) is not None:
        chunks += 1
        sending.answered(receiving.receive(chunk), 0)
    assert sending.sender.ok
    assert chunks == 11
    assert receiving.content(WHAT) == CONTENT


def test_sender_respects_rate_limit() -> None:
    sending = Sending(bytes_per_s=300, now_ms=7)
    receiving = Receiving()
    now_ms = 7
    sent = []
    while (timer := sending.sender.next_timer()) is not None:
        assert sending.next(timer - 1) is None
        now_ms = max(now_ms, timer)
        chunk = sending.next(now_ms)
        assert chunk is not None
        sent.append((now_ms, len(chunk.data)))
        sending.answered(receiving.receive(chunk), now_ms)
    assert sending.sender.ok
    assert now_ms >= 7 + 900 * 1000 // 300
    for position, (first, _) in enumerate(sent):
        for stop, (last, _) in enumerate(sent[position:], position):
            # The last chunk is excluded, because the limit allows a burst of one chunk.
            assert sum(size for _, size in sent[position:stop]) * 1000 <= 300 * (last - first)


def test_sender_queries_offset_after_loss_and_delay(sender: SnapshotSender) -> None:
    sender.next(0)
    sender.answered(said(Verdict.MORE, 200), 0)
    sender.next(10)
    sender.lost(400)
    assert sender.next_timer() == 1400
    assert sender.next(1399) is None
    assert sender.next(1400) == Wanted(0, 0)
    sender.answered(said(Verdict.MORE, 300), 1410)
    assert sender.next(1410) == Wanted(300, 100)


@pytest.mark.parametrize(
    "other",
    [{"term": WHAT.term - 1}, {"session": WHAT.session + 1}, {"index": WHAT.meta.index - 1}],
)
def test_receipt_of_another_transfer_does_not_end_the_wait(
    sender: SnapshotSender, other: dict[str, int]
) -> None:
    """`answered()` returns False, so that the driver knows to keep its timeout running."""
    sender.next(0)
    assert not sender.answered(replace(said(Verdict.BUSY), **other), 0)
    assert sender.next(0) is None
    assert sender.answered(said(Verdict.MORE, 100), 0)
    assert sender.next(0) == Wanted(100, 100)


@pytest.mark.parametrize("verdict", [Verdict.BUSY, Verdict.MORE])
def test_sender_gives_up_after_attempts_without_progress(
    sender: SnapshotSender, verdict: Verdict
) -> None:
    now_ms = 0
    sender.next(now_ms)
    sender.answered(said(Verdict.MORE, 500), now_ms)
    for attempt in range(5):
        assert sender.ok is None, attempt
        now_ms = sender.next_timer() or now_ms
        assert sender.next(now_ms) is not None
        sender.answered(said(verdict, 500), now_ms)
    assert sender.ok is False


def test_only_consecutive_losses_count_towards_attempt_limit(sender: SnapshotSender) -> None:
    now_ms = 0
    offset = 0
    for _ in range(4):
        for _ in range(4):
            now_ms = sender.next_timer() or 0
            sender.next(now_ms)
            sender.lost(now_ms)
        now_ms = sender.next_timer() or 0
        assert sender.next(now_ms) == Wanted(0, 0)
        sender.answered(said(Verdict.MORE, offset), now_ms)
        sender.next(now_ms)
        offset += 100
        sender.answered(said(Verdict.MORE, offset), now_ms)
    assert sender.ok is None
    for _ in range(5):
        sender.next(sender.next_timer() or 0)
        sender.lost(now_ms)
    assert sender.ok is False
    sender.lost(now_ms)
    assert sender.next(10 * now_ms) is None


def test_sender_restarts_when_receiver_has_lost_its_data(sender: SnapshotSender) -> None:
    sender.next(0)
    sender.answered(said(Verdict.MORE, 800), 0)
    sender.next(0)
    sender.lost(0)
    sender.next(1000)
    sender.answered(said(Verdict.MORE, 0), 1000)
    for offset in range(0, 900, 100):
        assert sender.next(1000) == Wanted(offset, 100)
        sender.answered(said(Verdict.MORE, offset + 100), 1000)
    assert sender.ok is None


@pytest.mark.parametrize(
    "answer",
    [
        said(Verdict.REFUSED),
        said(Verdict.FAILED),
        said(Verdict.MORE, 1000),
        said(Verdict.MORE, 1001),
    ],
)
def test_fatal_receipt_fails_transfer_permanently(sender: SnapshotSender, answer: Receipt) -> None:
    sender.next(0)
    sender.answered(answer, 0)
    assert sender.ok is False
    sender.answered(said(Verdict.DONE, 1000), 0)
    assert sender.ok is False


def test_give_up_fails_only_an_unfinished_transfer(sender: SnapshotSender) -> None:
    sender.next(0)
    sender.give_up()
    assert sender.ok is False
    done = Sending().sender
    done.next(0)
    done.answered(said(Verdict.DONE, 1000), 0)
    done.give_up()
    assert done.ok is True


@pytest.mark.parametrize(("term", "session", "index"), [(4, 1, 50), (5, 2, 50), (5, 1, 49)])
def test_receipts_of_other_transfers_are_ignored(sender, term, session, index) -> None:
    sender.next(0)
    sender.answered(Receipt("n2", term, session, index, Verdict.DONE, 1000), 0)
    assert sender.ok is None
    assert sender.next(0) is None


def test_chunk_data_of_wrong_length_is_rejected(sender: SnapshotSender) -> None:
    with pytest.raises(ValueError, match=r"Expected 100 bytes .* got 99"):
        sender.chunk(Wanted(0, 100), bytes(99))


@pytest.mark.parametrize("wrong", [{"chunk_bytes": 0}, {"bytes_per_s": 0}, {"attempts_max": 0}])
def test_sender_limits_must_be_positive(wrong: dict[str, int]) -> None:
    with pytest.raises(ValueError, match="positive"):
        Sending(**wrong)
