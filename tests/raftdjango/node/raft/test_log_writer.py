"""The log is written in order, on the loop or on a thread, and pending writes share a sync."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from itertools import count

import pytest

from raftcore.effects import Persist
from raftcore.storage import LogFailed, MemoryLog
from raftcore.types import Entry, EntryKind, HardState
from raftdjango.node.limits import (
    LOG_INLINE_AVERAGE_S_MAX,
    LOG_INLINE_BYTES_MAX,
    LOG_INLINE_ENTRIES_MAX,
)
from raftdjango.node.raft import log_writer
from raftdjango.node.raft.log_writer import LogWriter
from tests.support.node.loops import Clock, Loop
from tests.support.node.nodes import NODE_TIMEOUT_S
from tests.support.waiting import wait_until

LARGE = b"x" * (LOG_INLINE_BYTES_MAX + 1)


class GatedLog(MemoryLog):
    """A log whose syncs block on a thread until the gate opens, but never block on the loop."""

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self.clock = clock
        self.gate = threading.Event()
        self.took_s = 0.0
        self.syncs = 0
        self.here = 0
        """The number of syncs on the test's own thread, which runs the event loop."""
        self.failure: Exception | None = None
        self.room = LOG_INLINE_BYTES_MAX

    def has_room(self, data_bytes: int) -> bool:
        return data_bytes <= self.room

    def sync(self) -> None:
        self.syncs += 1
        if threading.current_thread() is threading.main_thread():
            self.here += 1
        else:
            assert self.gate.wait(NODE_TIMEOUT_S)
        self.clock.time += self.took_s
        if self.failure:
            raise self.failure


class Logged:
    def __init__(self) -> None:
        self.loop = Loop()
        self.clock = Clock()
        self.store = GatedLog(self.clock)
        self.tickets: list[int] = []
        self.failures: list = []
        self.writer = LogWriter(
            self.store,
            self.loop,
            on_persisted=self.tickets.append,
            on_failure=self.failures.append,
            name="log",
        )
        self.writer.start()

    def put(self, ticket: int, data: bytes = b"x") -> None:
        entry = Entry(ticket, 1, EntryKind.COMMAND, 7, data)
        self.writer.put(Persist(HardState(1, "a"), (entry,), ticket))

    def occupy(self, ticket: int = 1) -> None:
        """Start a write on the thread. The write blocks until the gate is opened."""
        self.put(ticket, LARGE)
        self.loop.run()
        wait_until(lambda: self.store.syncs == 1, "the thread's sync")

    def hear(self, ticket: int) -> None:
        """Run the loop until this ticket has been reported."""
        wait_until(lambda: self.loop.run() or self.tickets[-1:] == [ticket], f"ticket {ticket}")

    def end(self) -> bool:
        self.writer.stop()
        return self.writer.join(NODE_TIMEOUT_S)


@pytest.fixture
def logged(monkeypatch) -> Iterator[Logged]:
    logged = Logged()
    monkeypatch.setattr(log_writer, "time", logged.clock)
    yield logged
    logged.store.gate.set()
    logged.end()


# -- on the event loop ---------------------------------------------------------------------------


def test_small_write_is_synced_inline_and_reported_immediately(logged):
    logged.put(1)
    assert (logged.store.syncs, logged.store.here, logged.writer.syncs) == (1, 1, 1)
    assert logged.tickets == [1]
    assert logged.store.last_index == 1
    assert (logged.writer.pending_bytes, logged.writer.stalled_s) == (0, 0)


def test_failed_inline_write_stops_the_writer(logged):
    logged.store.failure = LogFailed("disk full")
    logged.put(1)
    logged.loop.run()
    assert [str(failure) for failure in logged.failures] == ["disk full"]
    logged.store.failure = None
    logged.store.gate.set()
    logged.put(2)
    logged.put(3, LARGE)
    logged.loop.run()
    assert logged.end()
    logged.loop.run()
    assert logged.tickets == []
    assert logged.store.syncs == 1
    assert logged.store.last_index == 1, "nothing more is written, by neither way"


def test_writes_submitted_after_stop_are_ignored(logged):
    logged.occupy()
    logged.put(2)
    logged.writer.stop()
    logged.put(3)
    logged.store.gate.set()
    assert logged.end()
    assert (logged.store.last_index, logged.store.here) == (2, 0)


# -- loop or thread ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("count", "data", "here"),
    [
        (LOG_INLINE_ENTRIES_MAX, b"x", 1),
        (LOG_INLINE_ENTRIES_MAX + 1, b"x", 0),
        (2, LARGE[: LOG_INLINE_BYTES_MAX // 2], 1),
        (2, LARGE, 0),
    ],
)
def test_large_write_goes_to_the_thread(logged, count, data, here):
    logged.store.gate.set()
    entries = tuple(Entry(index, 1, EntryKind.COMMAND, 7, data) for index in range(1, count + 1))
    logged.writer.put(Persist(None, entries, 1))
    logged.hear(1)
    assert logged.store.here == here
    assert logged.store.last_index == count


def test_write_that_needs_a_new_file_goes_to_the_thread(logged):
    """Creating a log file takes many times as long as a sync."""
    logged.store.gate.set()
    logged.store.room = 2
    logged.put(1, b"xxx")
    logged.hear(1)
    assert logged.store.here == 0
    logged.put(2, b"xx")
    logged.hear(2)
    assert logged.store.here == 1


def test_inline_write_never_overtakes_the_thread(logged):
    logged.occupy()
    logged.put(2)
    logged.loop.run()
    logged.store.gate.set()
    wait_until(lambda: not logged.writer.pending_bytes, "both writes")
    # These writes are durable but not yet reported, so a later ticket must not overtake them.
    logged.put(3)
    assert logged.tickets == []
    logged.hear(3)
    assert logged.store.here == 0
    logged.put(4)
    logged.loop.run()
    assert logged.store.here == 1, "all is reported, so the loop writes again"
    assert logged.tickets == sorted(logged.tickets)
    assert logged.tickets[-1] == logged.store.last_index == 4


def test_a_slow_disk_goes_to_the_thread_and_comes_back_when_it_is_fast(logged):
    logged.store.gate.set()
    logged.store.took_s = 1.0
    logged.put(1)
    logged.loop.run()
    assert logged.store.here == 1
    for ticket in (2, 3):
        logged.put(ticket)
        logged.hear(ticket)
    assert logged.store.here == 1
    logged.store.took_s = 0.0
    tickets = count(4)

    def is_back() -> bool:
        logged.put(ticket := next(tickets))
        logged.hear(ticket)
        return logged.store.here == 2

    wait_until(is_back, "the loop's next sync")
    assert next(tickets) > 10, "several fast syncs are required first"


def test_consistently_slow_disk_is_mostly_written_on_the_thread(logged):
    logged.store.gate.set()
    logged.store.took_s = LOG_INLINE_AVERAGE_S_MAX * 2
    for ticket in range(1, 101):
        logged.put(ticket)
        logged.hear(ticket)
    assert 0 < logged.store.here < 20


def test_slow_large_batch_does_not_mark_the_disk_as_slow(logged):
    logged.store.gate.set()
    logged.store.took_s = 1.0
    logged.put(1, LARGE)
    logged.hear(1)
    logged.put(2)
    logged.loop.run()
    assert logged.store.here == 1


# -- on the thread ---------------------------------------------------------------------------------


def test_pending_writes_share_one_sync(logged):
    logged.occupy()
    for ticket in range(2, 50):
        logged.put(ticket)
    logged.clock.time += 7
    logged.loop.run()
    assert logged.tickets == [], "no ticket is told before its sync"
    assert logged.writer.stalled_s == 7
    logged.store.gate.set()
    wait_until(lambda: logged.writer.pending_bytes == 0, "the writes")
    logged.hear(49)
    assert logged.store.syncs == logged.writer.syncs == 2
    assert logged.store.last_index == 49
    assert logged.writer.stalled_s == 0


def test_ticket_persisted_during_reporting_is_reported(logged):
    logged.store.gate.set()
    logged.occupy()
    wait_until(lambda: logged.loop.posted, "the first ticket")
    logged.writer._queued_ticket = 2  # Makes the next write go to the thread, too.

    def more(ticket: int) -> None:
        logged.tickets.append(ticket)
        if ticket == 1:
            logged.put(2)
            wait_until(lambda: logged.writer._persisted_ticket == 2, "the second write")
            wait_until(lambda: logged.loop.posted, "the second post")

    logged.writer._on_persisted = more
    logged.loop.run()
    logged.loop.run()
    assert logged.tickets == [1, 2]


def test_failed_write_on_the_thread_stops_the_writer(logged):
    logged.store.failure = LogFailed("disk full")
    logged.store.gate.set()
    logged.occupy()
    wait_until(lambda: logged.loop.posted, "the failure")
    logged.put(2)
    logged.loop.run()
    logged.store.failure = None
    logged.put(3)
    logged.loop.run()
    assert logged.end()
    logged.loop.run()
    assert [str(failure) for failure in logged.failures] == ["disk full"]
    assert logged.tickets == []
    assert logged.store.syncs == 1


def test_stop_flushes_queued_writes(logged):
    logged.occupy()
    for ticket in (2, 3):
        logged.put(ticket)
    logged.store.gate.set()
    assert logged.end()
    assert logged.store.last_index == 3
