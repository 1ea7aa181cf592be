"""Tests that each committed entry is applied once and in order, on the loop or in a thread."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from itertools import count
from types import SimpleNamespace
from unittest import mock

import pytest

from raftcore.types import Entry, EntryKind
from raftdjango.formats.system_tables.schema import AppliedState
from raftdjango.node.applier import Applied, EnvironmentFault, Locked
from raftdjango.node.database import applier_runner
from raftdjango.node.database.applier_runner import ApplierRunner
from raftdjango.node.limits import (
    APPLY_BATCH_BYTES_MAX,
    APPLY_BATCH_ENTRIES_MAX,
    APPLY_INLINE_BYTES_MAX,
    APPLY_INLINE_CONSECUTIVE_MAX,
    APPLY_INLINE_ENTRIES_MAX,
)
from tests.support.node.loops import Clock, Loop
from tests.support.node.nodes import NODE_TIMEOUT_S
from tests.support.waiting import wait_until

LARGE = b"x" * (APPLY_INLINE_BYTES_MAX + 1)


def entry(index: int, data: bytes = b"x") -> Entry:
    return Entry(index, 1, EntryKind.COMMAND, 7, data)


class Applier:
    """A fake applier that records batches, and fails, blocks or declines on request."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.took_s = 0.0
        self.batches: list[list[int]] = []
        """The batches that the thread was given."""
        self.here: list[list[int]] = []
        """The batches that the event loop was given."""
        self.state = AppliedState()
        self.members_changed = False
        self.hand_over_to = ""
        self.take_changed_tables = set
        self.gate = threading.Event()
        self.faults: list[EnvironmentFault] = []
        self.locked = False

    def apply_batch(self, entries):
        self.batches.append([entry.index for entry in entries])
        assert self.gate.wait(NODE_TIMEOUT_S)
        return self._apply(entries)

    def apply_inline(self, entries):
        assert threading.current_thread() is threading.main_thread()
        if self.locked:
            return None
        self.here.append([entry.index for entry in entries])
        return self._apply(entries)

    def _apply(self, entries):
        self.clock.time += self.took_s
        if self.faults:
            raise self.faults.pop(0)
        return [Applied(entry.index, None, None, entry.time_ms) for entry in entries]


class Applying:
    def __init__(self) -> None:
        self.loop = Loop()
        self.clock = Clock()
        self.applier = Applier(self.clock)
        self.reported: list[int] = []
        self.faults: list = []
        self.owner = SimpleNamespace(
            on_applied=self.on_applied, on_applier_fault=self.faults.append
        )
        self.runner = ApplierRunner(
            self.applier,
            self.loop,
            self.owner,
            members=lambda: (),
            name="apply",
        )
        self.runner.start()

    def on_applied(self, batch) -> None:
        self.reported += [applied.index for applied in batch.applied]
        assert batch.last_index == self.reported[-1]

    def put(self, *indexes: int, data: bytes = b"x") -> None:
        self.runner.put(tuple(entry(index, data) for index in indexes))

    def occupy(self, index: int = 1) -> None:
        """Start a batch on the thread. The batch blocks until the gate is opened."""
        self.put(index, data=LARGE)
        self.loop.run()
        wait_until(lambda: self.applier.batches, "the thread's batch")

    def hear(self, index: int) -> None:
        """Run the loop until this index has been reported."""
        wait_until(lambda: self.loop.run() or self.reported[-1:] == [index], f"index {index}")

    def end(self) -> bool:
        self.applier.gate.set()
        self.runner.stop()
        return self.runner.join(NODE_TIMEOUT_S)


@pytest.fixture
def applying(monkeypatch) -> Iterator[Applying]:
    applying = Applying()
    monkeypatch.setattr(applier_runner, "time", applying.clock)
    yield applying
    assert applying.end()


# -- on the event loop ---------------------------------------------------------------------------


def test_small_batches_are_applied_inline_and_reported_immediately(applying):
    applying.put(1)
    applying.put(2, 3)
    assert applying.applier.here == [[1], [2, 3]]
    assert applying.reported == [1, 2, 3]
    assert applying.runner.pending_bytes == 0


def test_a_locked_database_goes_to_the_thread_and_nothing_is_lost_or_doubled(applying):
    applying.applier.gate.set()
    applying.applier.locked = True
    applying.put(1, 2)
    applying.loop.run()
    applying.put(3)
    applying.hear(3)
    assert applying.applier.here == []
    assert [index for batch in applying.applier.batches for index in batch] == [1, 2, 3]
    applying.applier.locked = False
    applying.put(4)
    applying.loop.run()
    assert applying.applier.here == [[4]]
    assert applying.reported == [1, 2, 3, 4]


def test_inline_fault_stops_the_runner_permanently(applying):
    applying.applier.faults = [EnvironmentFault("disk full")]
    applying.applier.gate.set()
    applying.put(1)
    applying.loop.run()
    applying.put(2)
    applying.put(3, data=LARGE)
    applying.loop.run()
    assert applying.end()
    applying.loop.run()
    assert [str(fault) for fault in applying.faults] == ["disk full"]
    assert applying.reported == []
    assert (applying.applier.here, applying.applier.batches) == ([[1]], []), "nothing is skipped"


@pytest.mark.parametrize("data", [b"x", LARGE], ids=["here", "on the thread"])
@pytest.mark.filterwarnings("ignore")
def test_error_in_on_applied_stops_the_runner_permanently(applying, data):
    """Otherwise an application process would wait forever for its result, without an error."""

    def broken(batch) -> None:
        raise OSError("no room for the identity")

    applying.owner.on_applied = broken
    applying.applier.gate.set()
    applying.put(1, data=data)
    wait_until(lambda: applying.loop.run() or applying.faults, "the fault")
    assert [str(fault) for fault in applying.faults] == ["no room for the identity"]
    applying.put(2)
    applying.loop.run()
    assert sum(map(len, applying.applier.here + applying.applier.batches)) == 1


def test_nothing_is_applied_after_a_stop(applying):
    assert applying.end()
    applying.put(1)
    applying.loop.run()
    assert applying.reported == []
    assert (applying.applier.here, applying.applier.batches) == ([], [])


# -- loop or thread ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("count", "data", "here"),
    [
        (APPLY_INLINE_ENTRIES_MAX, b"x", 1),
        (APPLY_INLINE_ENTRIES_MAX + 1, b"x", 0),
        (2, LARGE[: APPLY_INLINE_BYTES_MAX // 2], 1),
        (2, LARGE, 0),
    ],
)
def test_large_batch_is_applied_on_the_thread(applying, count, data, here):
    applying.applier.gate.set()
    applying.put(*range(1, count + 1), data=data)
    applying.hear(count)
    assert len(applying.applier.here) == here
    assert applying.reported == list(range(1, count + 1))


def test_inline_batch_never_overtakes_the_thread(applying):
    applying.occupy()
    applying.put(2)
    applying.loop.run()
    applying.applier.gate.set()
    wait_until(lambda: not applying.runner.pending_bytes, "both batches")
    # These entries are applied but not yet reported, so a later batch must not overtake them.
    applying.put(3)
    assert applying.reported == []
    applying.hear(3)
    assert applying.applier.here == []
    applying.put(4)
    applying.loop.run()
    assert applying.applier.here == [[4]], "all is reported, so the loop applies again"
    assert applying.reported == [1, 2, 3, 4]


def test_slow_work_goes_to_the_thread_and_comes_back_when_it_is_fast(applying):
    applying.applier.gate.set()
    applying.applier.took_s = 1.0
    applying.put(1)
    applying.loop.run()
    assert applying.applier.here == [[1]]
    for index in (2, 3):
        applying.put(index)
        applying.hear(index)
    assert applying.applier.here == [[1]]
    applying.applier.took_s = 0.0
    indexes = count(4)

    def is_back() -> bool:
        applying.put(index := next(indexes))
        applying.hear(index)
        return applying.applier.here == [[1], [index]]

    wait_until(is_back, "the loop's next batch")
    assert next(indexes) > 10, "several fast batches are required first"


def test_thread_applies_periodically_for_the_checkpoint(applying):
    applying.applier.gate.set()
    last = 2 * APPLY_INLINE_CONSECUTIVE_MAX
    for index in range(1, last + 1):
        applying.put(index)
        applying.hear(index)
    assert applying.reported == list(range(1, last + 1))
    on_thread = [index for batch in applying.applier.batches for index in batch]
    assert len(on_thread) == 4
    assert on_thread[1] == on_thread[0] + 1, "so is the batch that restarts the WAL"
    assert on_thread[2] == on_thread[0] + APPLY_INLINE_CONSECUTIVE_MAX


# -- on the thread ---------------------------------------------------------------------------------


def test_entries_are_applied_in_order_and_reported_once(applying):
    applying.occupy()
    for index in range(2, 101, 2):
        applying.put(index, index + 1)
    applying.applier.gate.set()
    applying.hear(101)
    assert applying.reported == list(range(1, 102))
    assert [len(batch) for batch in applying.applier.batches] == [1, 100]
    assert applying.runner.pending_bytes == 0


def test_batches_are_bounded_by_count_and_bytes(applying):
    applying.applier.gate.set()
    count = APPLY_BATCH_ENTRIES_MAX * 2 + 1
    applying.put(*range(1, count + 1))
    applying.put(*range(count + 1, count + 6), data=b"x" * (APPLY_BATCH_BYTES_MAX // 2))
    applying.hear(count + 5)
    assert applying.reported == list(range(1, count + 6))
    sizes = [len(batch) for batch in applying.applier.batches]
    assert max(sizes) == APPLY_BATCH_ENTRIES_MAX
    assert sizes[-2:] == [2, 1]


def test_batch_that_finishes_during_reporting_is_reported(applying):
    applying.applier.gate.set()
    applying.occupy()
    wait_until(lambda: applying.loop.posted, "the first")

    def more(batch) -> None:
        applying.on_applied(batch)
        if applying.reported == [1]:
            # The loop has made its last check of the queue when this batch finishes.
            done = applying.runner._finished_batches
            applying.runner._finished_batches = Late(applying)
            assert not done

    applying.owner.on_applied = more
    applying.loop.run()
    applying.loop.run()
    assert applying.reported == [1, 2]
    assert applying.applier.batches == [[1], [2]]


class Late(list):
    """A queue that appears empty once, and receives a batch right after that check."""

    def __init__(self, applying: Applying) -> None:
        super().__init__()
        self.applying = applying
        self.looked = False

    def __bool__(self) -> bool:
        if not self.looked:
            self.looked = True
            # The loop does not know yet that the thread is idle.
            self.applying.runner._queued_index = 2
            self.applying.put(2)
            wait_until(lambda: len(self), "the second")
            wait_until(lambda: self.applying.loop.posted, "its post")
            return False
        return len(self) > 0

    def popleft(self):
        return self.pop(0)


def test_a_locked_database_is_tried_again_from_where_it_stopped(applying):
    fault = Locked("another process holds the write lock")
    fault.applied = [Applied(1, None, None, 7)]
    applying.applier.faults = [fault]
    applying.applier.gate.set()
    applying.applier.locked = True
    applying.put(1, 2, 3)
    applying.hear(3)
    assert applying.applier.batches == [[1, 2, 3], [2, 3]]
    assert applying.reported == [1, 2, 3]
    assert applying.faults == []


def test_fault_on_thread_reports_applied_entries_and_stops_the_runner(applying):
    fault = EnvironmentFault("disk full")
    fault.applied = [Applied(1, None, None, 7)]
    applying.applier.faults = [fault]
    applying.applier.gate.set()
    applying.applier.locked = True
    applying.put(1, 2)
    wait_until(lambda: applying.loop.run() or applying.faults, "the fault")
    applying.put(3)
    applying.loop.run()
    assert applying.end()
    applying.loop.run()
    assert applying.reported == [1]
    assert applying.applier.batches == [[1, 2]], "the entry was not skipped"


def test_stop_finishes_only_the_current_batch(applying):
    applying.occupy()
    applying.put(*range(2, 10))
    applying.runner.stop()
    assert applying.end()
    assert applying.applier.batches == [[1]]


def test_runner_tolerates_a_closed_event_loop(applying):
    applying.loop.closed = True
    applying.applier.gate.set()
    applying.put(1, data=LARGE)
    applying.loop.run()
    wait_until(lambda: applying.runner.pending_bytes == 0, "the batch")
    assert applying.end()


def test_job_is_retried_while_the_database_is_locked_and_is_not_replaced(applying):
    """A job rebuilds stale indexes, so dropping the job would leave queries with wrong results."""
    job = mock.Mock(side_effect=[Locked("locked"), None])
    applying.occupy()
    assert applying.runner.schedule_job(job)
    assert not applying.runner.schedule_job(mock.Mock())
    applying.put(2)
    applying.applier.gate.set()
    applying.hear(2)
    assert job.call_count == 2
