"""Decides when a request may run its view, and rejects requests that would wait too long.

A transaction releases the GIL for every call to SQLite. If another thread is rendering a page, the
transaction then waits for the GIL after each call, while it holds the write lock of the whole
cluster. A view therefore needs one of a few *slots* to start, under these rules:

* A view gives up its slot as soon as it waits for a lock or a commit. `slots.py` takes the slot
  from a view that waits for anything else.
* A view that has started never waits here again. While the holder of a write lock is running, no
  other view starts.
* Reads and writes queue in separate lanes, by their HTTP method. A write starts only while few
  other writes are waiting for the cluster. The others stay in their lane, where they need no
  database connection, and where nothing has happened yet if their visitors leave.
* A request is only ever rejected before its view starts, because a view may charge a card.

Nothing here blocks or queries a database. `entering.py` does the waiting.
"""

from __future__ import annotations

import math
import threading
import time
from collections import Counter, deque
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING

from raftdjango.admission import slots
from raftdjango.admission.estimate import WaitEstimate
from raftdjango.admission.slots import Slot
from raftdjango.client.waits import WaitObserver

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

ESTIMATED_WAIT_S_MAX = 15.0
EXPECTED_WAIT_LIFETIME_S = 3.0
OVERLOAD_MEMORY_S = 5.0
"""A stall suspends the rejections, unless a request has been rejected within this time."""
WAITING_WRITES_MAX = 6
"""Number of waiting views at which a write stays in its lane. They fit the connection pools."""
STALLED_WRITES_MAX = 24
"""The same limit during a stall, because the next request may not need the stalled database."""
WAITING_READS_MAX = 100
"""The same limit for reads. Such a view waits if it saves a session, for example."""
REQUESTS_MAX = 1000
"""The default number of requests that a process can hold. This is gunicorn's default too."""
# The shares of that number at which the gate rejects writes, then reads, and then the operator.
# The rest is left for health checks and for responses that are being sent.
WRITE_SHARE = 0.5
VISITOR_SHARE = 0.9
OPERATOR_SHARE = 0.95
QUEUED_BYTES_MAX = 32 * 1024 * 1024
"""Limit on the memory for the bodies of queued requests."""
SMALL_BODY_BYTES = 16 * 1024
"""A body up to this size is exempt from that limit, so that uploads cannot displace forms."""
STALL_CHECK_INTERVAL_S = 0.5


class Lane(Enum):
    """A queue in front of the views."""

    OPERATOR = auto()
    """The admin's cluster page and its actions."""
    READ = auto()
    WRITE = auto()


TURNS = (Lane.OPERATOR, *[Lane.READ] * 4, Lane.WRITE)
"""The order in which the lanes get a free slot. Reads are preferred, but no lane can starve."""
TIMEOUT_S = {Lane.OPERATOR: 35.0, Lane.READ: 25.0, Lane.WRITE: 35.0}
"""Maximum time in a lane. A write waits as long as it would for the lock. A read has no estimate
to keep its lane short, and must be served before a typical client gives up after 30 seconds."""


class Overloaded(Exception):
    """The request has been rejected, and its view will not run."""


@dataclass(eq=False, kw_only=True)
class Ticket(WaitObserver):
    """One request, from its arrival at the gate until its view has returned."""

    gate: RequestGate
    lane: Lane
    path: str
    body_bytes: int
    """The part of the request's body that is kept in memory."""
    thread: threading.Thread
    """The thread that will run the view."""
    wake: Callable[[], object]
    """Makes the request call `RequestGate.poll()` soon. Any thread may call this function."""

    arrived_at: float = field(default=0.0, init=False)
    queued_s: float = field(default=0.0, init=False)
    poll_interval_s: float = field(default=math.inf, init=False)
    was_served_in: WaitEstimate | None = field(default=None, init=False)

    @contextmanager
    def waiting(self, alias: str) -> Iterator[None]:
        self.gate.begin_wait(self, alias)
        try:
            yield
        finally:
            self.gate.end_wait(self)

    def on_progress(self, expected_wait_s: float) -> None:
        self.gate.record_progress(self)
        self.gate.record_expected_wait(expected_wait_s)

    def on_granted(self) -> None:
        self.gate.prioritize(self)

    def take_queued_s(self) -> float:
        queued_s = self.queued_s
        self.queued_s = 0.0
        return queued_s


class RequestGate:
    """Admits the requests of one process to the project's views."""

    def __init__(self, slot_count: int, requests_max: int = REQUESTS_MAX) -> None:
        self._slot_count = slot_count
        self._requests_max = requests_max
        self._changed = threading.Condition()
        self._lanes: dict[Lane, deque[Ticket]] = {lane: deque() for lane in Lane}
        self._turns = deque(TURNS)
        self._queued_bytes = 0
        self._started_at: dict[Ticket, float] = {}
        """The requests whose views have started."""
        self._slots: dict[Ticket, Slot] = {}
        self._waits: Counter[Ticket] = Counter()
        """The views that wait for the cluster, oldest first. A view's waits may be nested."""
        self._waiting_counts: Counter[Lane] = Counter()
        self._backlog: set[Ticket] = set()
        """The writes that are queued or have a slot, and all views that wait for the cluster."""
        self._estimate = WaitEstimate(time.monotonic())
        self._overloaded_at = -math.inf
        self._lock_overloaded_until = -math.inf
        self.awaited_alias: str | None = None
        """The database for which a view has most recently waited."""

    # -- A request's own calls --------------------------------------------------------------------

    def enter(self, ticket: Ticket) -> None:
        """Queue a request, or raise `Overloaded`. Then call `poll()`, and finally `leave()`."""
        with self._changed:
            now = time.monotonic()
            if self._would_wait_too_long(ticket, now):
                self._overloaded_at = now
                raise Overloaded
            if self._is_full(ticket):
                raise Overloaded
            ticket.arrived_at = now
            self._lanes[ticket.lane].append(ticket)
            self._queued_bytes += ticket.body_bytes
            if ticket.lane is Lane.WRITE:
                self._join_backlog(ticket)
            self._start_views()

    def poll(self, ticket: Ticket) -> float | None:
        """Return the time until the next call is due, or None if the view may start.

        Only the first request of a lane polls regularly. Raise `Overloaded` after the timeout.
        """
        if ticket not in self._started_at:
            self._release_expired_slots()
        with self._changed:
            self._start_views()
            if ticket in self._started_at:
                return None
            remaining_s = ticket.arrived_at + TIMEOUT_S[ticket.lane] - time.monotonic()
            if remaining_s <= 0:
                raise Overloaded
            return min(ticket.poll_interval_s, remaining_s)

    def leave(self, ticket: Ticket) -> None:
        """Remove a request whose view has returned, or will never start."""
        with self._changed:
            if self._started_at.pop(ticket, None) is None:
                self._dequeue(ticket)
                self._backlog.discard(ticket)
            if self._waits.pop(ticket, 0):  # Under ASGI, a thread can outlive its request.
                self._waiting_counts[ticket.lane] -= 1
            self._slots.pop(ticket, None)
            self._leave_backlog(ticket)
            self._start_views()

    # -- Notifications from the database backend --------------------------------------------------

    def begin_wait(self, ticket: Ticket, alias: str) -> None:
        """Give the slot of a view that waits for the cluster to the next request."""
        with self._changed:
            if ticket not in self._started_at:
                return
            self.awaited_alias = alias
            if ticket not in self._waits:
                self._waiting_counts[ticket.lane] += 1
            self._waits[ticket] += 1
            self._slots.pop(ticket, None)
            self._join_backlog(ticket)
            self._start_views()

    def end_wait(self, ticket: Ticket) -> None:
        """Let a view continue. It takes a slot if one is free, and otherwise runs without one."""
        with self._changed:
            if ticket not in self._waits:
                return
            self._waits[ticket] -= 1
            if self._waits[ticket]:
                return
            self.record_progress(ticket)
            del self._waits[ticket]
            self._waiting_counts[ticket.lane] -= 1
            if self._has_free_slot():
                self._slots[ticket] = Slot(threading.current_thread())
            else:
                self._leave_backlog(ticket)
            # Start no view yet, because this view may be about to report a write lock.
            self._schedule_polls()

    def prioritize(self, ticket: Ticket) -> None:
        """Start no other view while this holder of a write lock is running."""
        with self._changed:
            if ticket in self._started_at and ticket not in self._waits:
                self._slots[ticket] = Slot(threading.current_thread(), is_exclusive=True)

    def record_progress(self, ticket: Ticket) -> None:
        """Record progress, unless another view has been waiting for longer.

        Commits in one database must not hide a stall in another.
        """
        with self._changed:
            if next(iter(self._waits), ticket) is ticket:
                self._estimate.record_progress(time.monotonic())

    def record_expected_wait(self, wait_s: float) -> None:
        """Record the raftnode's estimate, which covers the waiting views of all machines.

        If each transaction takes a second, one process sees too few of them to notice a rush.
        """
        if wait_s > ESTIMATED_WAIT_S_MAX:
            self._lock_overloaded_until = time.monotonic() + EXPECTED_WAIT_LIFETIME_S

    # -- The server's questions -------------------------------------------------------------------

    @property
    def backlog(self) -> int:
        """The number of requests that are writing or waiting to write."""
        return len(self._backlog)

    def wait_until_free(self, timeout_s: float) -> bool:
        """Wait until a read could start immediately. Return False if the timeout expires first."""
        with self._changed:
            return self._changed.wait_for(self._has_free_slot, timeout_s)

    def running_longer_than(self, duration_s: float) -> set[int]:
        """Return the ids of the threads whose views have run for more than `duration_s`."""
        cutoff = time.monotonic() - duration_s
        with self._changed:
            overdue = [ticket for ticket, start in self._started_at.items() if start < cutoff]
        return {ticket.thread.ident or 0 for ticket in overdue}

    # -- Rejecting requests -----------------------------------------------------------------------

    def _would_wait_too_long(self, ticket: Ticket, now: float) -> bool:
        if ticket.lane is Lane.WRITE and now < self._lock_overloaded_until:
            return True
        if self._estimate.is_stalled(now) and now - self._overloaded_at > OVERLOAD_MEMORY_S:
            return False
        return self._estimate.wait_s(self._count_ahead(ticket)) > ESTIMATED_WAIT_S_MAX

    def _count_ahead(self, ticket: Ticket) -> int:
        """Return the number of writes for which a new request would have to wait."""
        if ticket.lane is Lane.WRITE:
            return len(self._backlog)
        if ticket.lane is Lane.OPERATOR or self._waiting_counts[Lane.READ] < WAITING_WRITES_MAX:
            return 0
        # A page that many visitors are waiting for evidently writes, despite its safe method.
        same_page = sum(
            other.lane is Lane.READ and other.path == ticket.path for other in self._waits
        )
        return len(self._waits) if same_page >= WAITING_WRITES_MAX else 0

    def _is_full(self, ticket: Ticket) -> bool:
        if ticket.body_bytes > SMALL_BODY_BYTES and self._queued_bytes >= QUEUED_BYTES_MAX:
            return True
        count = sum(map(len, self._lanes.values())) + len(self._waits)
        if ticket.lane is Lane.OPERATOR:
            return count >= OPERATOR_SHARE * self._requests_max
        if ticket.lane is Lane.WRITE and len(self._backlog) >= WRITE_SHARE * self._requests_max:
            return True
        return count >= VISITOR_SHARE * self._requests_max

    def _join_backlog(self, ticket: Ticket) -> None:
        if not self._backlog:
            self._estimate = WaitEstimate(time.monotonic())
        if ticket.was_served_in is self._estimate:
            self._estimate.served -= 1
        ticket.was_served_in = None
        self._backlog.add(ticket)

    def _leave_backlog(self, ticket: Ticket) -> None:
        if ticket in self._backlog:
            self._backlog.remove(ticket)
            self._estimate.served += 1
            ticket.was_served_in = self._estimate
            self.record_progress(ticket)

    # -- Starting views ---------------------------------------------------------------------------

    def _start_views(self) -> None:
        while self._has_free_slot() and (ticket := self._next_ticket()):
            now = time.monotonic()
            self._dequeue(ticket)
            self._started_at[ticket] = now
            self._slots[ticket] = Slot(ticket.thread)
            ticket.queued_s = now - ticket.arrived_at
            ticket.wake()
        self._schedule_polls()
        if self._has_free_slot():
            self._changed.notify_all()

    def _schedule_polls(self) -> None:
        """Make the first request of each lane watch for a sleeping view, or for a stall."""
        for lane, tickets in self._lanes.items():
            if tickets:
                first = tickets[0]
                previous_s = first.poll_interval_s
                is_open = self._is_open(lane)
                first.poll_interval_s = (
                    slots.CHECK_INTERVAL_S if is_open else STALL_CHECK_INTERVAL_S
                )
                if first.poll_interval_s < previous_s:
                    first.wake()

    def _next_ticket(self) -> Ticket | None:
        if not any(self._lanes.values()):
            return None
        for position, lane in enumerate(self._turns):
            if self._lanes[lane] and self._is_open(lane):
                self._turns.rotate(-position - 1)
                return self._lanes[lane][0]
        return None

    def _is_open(self, lane: Lane) -> bool:
        if lane is not Lane.WRITE:
            limit = WAITING_READS_MAX
        elif self._estimate.is_stalled(time.monotonic()):
            limit = STALLED_WRITES_MAX
        else:
            limit = WAITING_WRITES_MAX
        return self._waiting_counts[lane] < limit

    def _dequeue(self, ticket: Ticket) -> None:
        self._lanes[ticket.lane].remove(ticket)
        self._queued_bytes -= ticket.body_bytes

    def _has_free_slot(self) -> bool:
        taken = self._slots.values()
        return len(taken) < self._slot_count and not any(slot.is_exclusive for slot in taken)

    def _release_expired_slots(self) -> None:
        # Checking a slot releases the GIL, so the mutex would delay the holder of the write lock.
        for ticket, slot in self._slots.copy().items():
            if slot.has_expired():
                with self._changed:
                    if self._slots.get(ticket) is slot:
                        del self._slots[ticket]
                        self._leave_backlog(ticket)
