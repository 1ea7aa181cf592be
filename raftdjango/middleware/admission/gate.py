"""Decides when a request may run its view, and rejects requests that would wait too long.

A transaction releases the GIL for every call to SQLite. If another thread is rendering a page, the
transaction then waits for the GIL after each call, while it holds the write lock of the whole
cluster. A view therefore needs one of a few *slots* to start, under these rules:

* A view gives up its slot as soon as it waits for a lock, a commit or current data. `slots.py`
  takes the slot from a view that waits for anything else.
* A view that has started never waits here again. While the holder of a write lock is running, no
  other view starts.
* Each page that has waited for the cluster gets its own *lane*, and the lanes take turns. A rush on
  one page therefore holds up neither the pages that only read nor the login form.
* A request is only ever rejected before its view starts, because a view may charge a card.

The gate never queries a database, and `entering.py` does the waiting.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.callers import current_caller
from raftdjango.backends.node_client.waits import WaitObserver
from raftdjango.middleware.admission import slots
from raftdjango.middleware.admission.lanes import Kind, Lane
from raftdjango.middleware.admission.pace import thread_times
from raftdjango.middleware.admission.slots import Slot

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftdjango.middleware.admission.estimate import WaitEstimate

REQUESTS_MAX = 1000
"""The default number of requests that a process can hold. This is gunicorn's default too."""
# The shares of that number at which the gate rejects one page's writes, all writes, reads, and the
# operator. The rest is left for health checks and for responses that are being sent.
WRITE_LANE_SHARE = 0.45
WRITE_SHARE = 0.5
VISITOR_SHARE = 0.9
OPERATOR_SHARE = 0.95
WAITING_VIEWS_MAX = 64
"""With this many views waiting for the cluster, only lanes without such a view stay open."""
QUEUED_BYTES_MAX = 32 * 1024 * 1024
"""Limit on the memory for the bodies of queued requests."""
SMALL_BODY_BYTES = 16 * 1024
"""A body up to this size is exempt from that limit, so that uploads cannot displace forms."""
PAGES_MAX = 64
"""Number of lanes to keep for each kind of request."""
STALL_CHECK_INTERVAL_S = 0.5
TURNS = (Kind.OPERATOR, *[Kind.READ] * 4, Kind.WRITE)
"""The order in which requests get a free slot. Reads are preferred, but cannot take every slot."""

Page = tuple[str | None, ...]
"""The segments of a path, with None for each segment that contains an argument of the view."""


class Overloaded(Exception):
    """The request has been rejected, and its view will not run."""


@dataclass(eq=False, kw_only=True)
class Ticket(WaitObserver):
    """One request, from its arrival at the gate until its view has returned."""

    gate: RequestGate
    kind: Kind
    path: str
    body_bytes: int
    """The part of the request's body that is kept in memory."""
    thread: threading.Thread
    """The thread that will run the view."""
    wake: Callable[[], object]
    """Makes the request call `RequestGate.poll()` soon. Any thread may call this function."""

    lane: Lane = field(init=False)
    arrived_at: float = field(init=False)
    queued_s: float = field(default=0.0, init=False)
    poll_interval_s: float = field(default=math.inf, init=False)
    has_page: bool = field(default=False, init=False)
    was_granted: bool = field(default=False, init=False)
    was_estimated: bool = field(default=False, init=False)
    wait_count: int = field(default=0, init=False)
    lock_wait_s: float = field(default=0.0, init=False)
    was_served_in: WaitEstimate | None = field(default=None, init=False)

    @contextmanager
    def waiting(self, alias: str) -> Iterator[None]:
        # Middleware may write before Django has resolved the path.
        if not self.has_page and (match := getattr(current_caller.get(), "resolver_match", None)):
            self.has_page = True
            page = page_of(self.path, [*match.args, *match.kwargs.values()])
            self.gate.add_lane(self.kind, page)
        self.gate.begin_wait(self, alias)
        began_at = time.monotonic()
        try:
            yield
        finally:
            if self.was_granted:
                self.lock_wait_s += time.monotonic() - began_at
            self.gate.end_wait(self)

    def on_progress(self, expected_wait_s: float) -> None:
        self.gate.record_progress(self, expected_wait_s)

    def on_granted(self) -> None:
        self.was_granted = True

    def on_released(self) -> None:
        self.gate.end_priority(self)

    def take_queued_s(self) -> float:
        queued_s = self.queued_s
        self.queued_s = 0.0
        return queued_s


class RequestGate:
    """Admits the requests of one process to the project's views."""

    def __init__(self, slot_count: int, timeout_s: float, requests_max: int = REQUESTS_MAX) -> None:
        self._slot_count = slot_count
        self._timeout_s = timeout_s
        self._requests_max = requests_max
        self._changed = threading.Condition()
        self._common_lanes = {kind: Lane(kind) for kind in Kind}
        self._page_lanes: dict[Kind, dict[Page, Lane]] = {kind: {} for kind in Kind}
        """The least recently used lane comes first."""
        self._busy_lanes: list[Lane] = []
        """The lanes with queued requests, in the order of their next turns."""
        self._turns = deque(TURNS)
        self._queued_bytes = 0
        self._requests: dict[Kind, set[Ticket]] = {kind: set() for kind in Kind}
        """The requests that count toward `requests_max`."""
        self._started_at: dict[Ticket, float] = {}
        """The requests whose views have started."""
        self._slots: dict[Ticket, Slot] = {}
        self._waiting: set[Ticket] = set()
        self.awaited_alias: str | None = None
        """The database for which a view has most recently waited."""

    # -- A request's own calls --------------------------------------------------------------------

    def enter(self, ticket: Ticket) -> None:
        """Queue a request, or raise `Overloaded`. Then call `poll()`, and finally `leave()`."""
        with self._changed:
            now = time.monotonic()
            lane = self.lane_for(ticket.kind, ticket.path)
            if not lane.accepts_request(now) or self._is_full(ticket, lane):
                raise Overloaded
            ticket.lane = lane
            ticket.arrived_at = now
            if not lane.queue:
                self._busy_lanes.append(lane)
            lane.queue.append(ticket)
            lane.join_backlog(ticket, now)
            ticket.was_estimated = lane.has_estimate(now)
            self._requests[ticket.kind].add(ticket)
            self._queued_bytes += ticket.body_bytes
            self._start_views()

    def rejects_page(self, kind: Kind, path: str) -> bool:
        """Decide early whether to reject a request for a page that has its own lane."""
        with self._changed:
            lane = self._page_lane(kind, path)
            return lane is not None and not lane.accepts_request(time.monotonic())

    def lane_for(self, kind: Kind, path: str) -> Lane:
        """Return the lane that a request would join now."""
        with self._changed:
            return self._page_lane(kind, path) or self._common_lanes[kind]

    def _page_lane(self, kind: Kind, path: str) -> Lane | None:
        page = find_page(path, self._page_lanes[kind])
        return self._page_lanes[kind][page] if page else None

    def _is_full(self, ticket: Ticket, lane: Lane) -> bool:
        if ticket.kind is Kind.WRITE and len(lane.queue) >= WRITE_LANE_SHARE * self._requests_max:
            return True
        if ticket.body_bytes > SMALL_BODY_BYTES and self._queued_bytes >= QUEUED_BYTES_MAX:
            return True
        if ticket.kind is Kind.WRITE and self.write_count >= WRITE_SHARE * self._requests_max:
            return True
        share = OPERATOR_SHARE if ticket.kind is Kind.OPERATOR else VISITOR_SHARE
        return sum(map(len, self._requests.values())) >= share * self._requests_max

    def poll(self, ticket: Ticket) -> float | None:
        """Return the time until the next call is due, or None if the view may start.

        Only the first request of a lane polls regularly. Raise `Overloaded` after the timeout.
        """
        if self.is_running(ticket):
            return None
        self._release_expired_slots()
        with self._changed:
            # The pause may end just after `_start_views()` has respected it.
            pause_s = ticket.lane.pause_s(time.monotonic())
            self._start_views()
            if self.is_running(ticket):
                return None
            now = time.monotonic()
            remaining_s = ticket.arrived_at + self._timeout_s - now
            if remaining_s <= 0 or ticket.lane.is_overdue(ticket, now):
                raise Overloaded
            if ticket is ticket.lane.queue[0] and (pause_s := ticket.lane.pause_s(now) or pause_s):
                remaining_s = min(remaining_s, pause_s)
            return min(ticket.poll_interval_s, remaining_s)

    @contextmanager
    def measuring(self, ticket: Ticket) -> Iterator[None]:
        """Surround a view, so that its lane learns whether the machine is short of CPU time."""
        before = thread_times(ticket.thread) if ticket.lane.measures_views else None
        yield
        if before and (after := thread_times(ticket.thread)):
            with self._changed:
                ticket.lane.pace.record_times(before, after, ticket.lock_wait_s)

    def on_async_view(self, ticket: Ticket) -> None:
        """Let a coroutine run without a slot. A process may serve thousands of long polls."""
        with self._changed:
            self._requests[ticket.kind].discard(ticket)
            self._release_slot(ticket)
            self._start_views()

    def leave(self, ticket: Ticket) -> None:
        """Remove a request whose view has returned, or will never start."""
        with self._changed:
            if self._started_at.pop(ticket, None) is None:
                self._dequeue(ticket)
                ticket.lane.abandon(ticket)
            self._requests[ticket.kind].discard(ticket)
            self._stop_waiting(ticket)  # Under ASGI, a thread can outlive its request.
            self._release_slot(ticket)
            self._start_views()

    # -- Notifications from the database backend --------------------------------------------------

    def add_lane(self, kind: Kind, page: Page) -> None:
        """Give the later requests for a page their own lane, unless they already have one."""
        with self._changed:
            lanes = self._page_lanes[kind]
            lanes[page] = lanes.pop(page) if page in lanes else Lane(kind)
            if len(lanes) > PAGES_MAX:
                del lanes[next(iter(lanes))]

    def begin_wait(self, ticket: Ticket, alias: str) -> None:
        """Give the slot of a view that waits for the cluster to the next request."""
        with self._changed:
            ticket.wait_count += 1
            ticket.was_granted = False
            if self.is_running(ticket):
                self.awaited_alias = alias
                self._waiting.add(ticket)
                self._slots.pop(ticket, None)
                ticket.lane.waits[ticket] += 1
                ticket.lane.join_backlog(ticket, time.monotonic())
                self._start_views()

    def end_wait(self, ticket: Ticket) -> None:
        """Let a view continue. It takes a slot if one is free, and otherwise runs without one."""
        with self._changed:
            if ticket not in self._waiting:
                return
            ticket.lane.waits[ticket] -= 1
            if ticket.lane.waits[ticket]:
                return
            ticket.lane.record_progress(ticket, time.monotonic())
            self._stop_waiting(ticket)
            if ticket.was_granted:
                # Wake no other request, which would only compete with the holder for the GIL.
                self._slots[ticket] = Slot(threading.current_thread(), is_exclusive=True)
                return
            is_async_view = ticket not in self._requests[ticket.kind]
            if self._has_free_slot() and not is_async_view:
                self._slots[ticket] = Slot(threading.current_thread())
            else:
                self._release_slot(ticket)
            self._start_views()

    def _stop_waiting(self, ticket: Ticket) -> None:
        self._waiting.discard(ticket)
        del ticket.lane.waits[ticket]

    def end_priority(self, ticket: Ticket) -> None:
        """Let other views use the remaining slots again."""
        with self._changed:
            if slot := self._slots.get(ticket):
                slot.is_exclusive = False
                self._start_views()

    def record_progress(self, ticket: Ticket, expected_wait_s: float) -> None:
        """Record that other writes are being committed while a view waits for the write lock."""
        with self._changed:
            if ticket in self._waiting:
                now = time.monotonic()
                ticket.lane.record_progress(ticket, now)
                ticket.lane.record_expected_wait(expected_wait_s, now)

    # -- The server's questions -------------------------------------------------------------------

    @property
    def write_count(self) -> int:
        """The number of queued or running requests that have an unsafe method."""
        return len(self._requests[Kind.WRITE])

    def is_running(self, ticket: Ticket) -> bool:
        """Return whether a request's view has started and has not returned."""
        return ticket in self._started_at

    def wait_until_free(self, timeout_s: float) -> None:
        """Wait until a read could start immediately, or until the timeout expires."""
        with self._changed:
            self._changed.wait_for(self._has_free_slot, timeout_s)

    def running_longer_than(self, duration_s: float) -> set[int]:
        """Return the ids of the threads whose views have run for more than `duration_s`."""
        cutoff = time.monotonic() - duration_s
        with self._changed:
            overdue = [ticket for ticket, start in self._started_at.items() if start < cutoff]
        return {ticket.thread.ident or 0 for ticket in overdue}

    # -- Starting views ---------------------------------------------------------------------------

    def _start_views(self) -> None:
        while self._busy_lanes and self._has_free_slot() and (ticket := self._next_ticket()):
            now = time.monotonic()
            self._dequeue(ticket)
            self._slots[ticket] = Slot(ticket.thread)
            ticket.queued_s = now - ticket.arrived_at
            self._started_at[ticket] = now
            ticket.lane.pace.record_start(now)
            ticket.wake()
        self._schedule_polls()
        if self._has_free_slot():
            self._changed.notify_all()

    def _schedule_polls(self) -> None:
        """Make the first request of each lane watch for a sleeping view, or for a stall."""
        for lane in self._busy_lanes:
            first = lane.queue[0]
            previous_s = first.poll_interval_s
            is_open = self._is_open(lane)
            first.poll_interval_s = slots.CHECK_INTERVAL_S if is_open else STALL_CHECK_INTERVAL_S
            if first.poll_interval_s < previous_s:
                first.wake()

    def _next_ticket(self) -> Ticket | None:
        open_lanes = list(filter(self._is_open, self._busy_lanes))
        for position, kind in enumerate(self._turns):
            for lane in open_lanes:
                if lane.kind is kind:
                    self._turns.rotate(-position - 1)
                    return lane.queue[0]
        return None

    def _is_open(self, lane: Lane) -> bool:
        has_room = len(self._waiting) < WAITING_VIEWS_MAX or not lane.waits
        return has_room and lane.is_open(time.monotonic())

    def _dequeue(self, ticket: Ticket) -> None:
        lane = ticket.lane
        lane.queue.remove(ticket)
        self._queued_bytes -= ticket.body_bytes
        self._busy_lanes.remove(lane)
        if lane.queue:
            self._busy_lanes.append(lane)

    def _has_free_slot(self) -> bool:
        taken = self._slots.values()
        return len(taken) < self._slot_count and not any(slot.is_exclusive for slot in taken)

    def _release_slot(self, ticket: Ticket) -> None:
        self._slots.pop(ticket, None)
        ticket.lane.leave_backlog(ticket, time.monotonic())

    def _release_expired_slots(self) -> None:
        # Checking a slot releases the GIL, so the mutex would delay the holder of the write lock.
        for ticket, slot in self._slots.copy().items():
            if slot.has_expired():
                with self._changed:
                    if self._slots.get(ticket) is slot:
                        self._release_slot(ticket)


def page_of(path: str, arguments: Iterable[object]) -> Page:
    """Return the page of a path whose view has received these arguments.

    The gate cannot resolve every path, because middleware may select the URLconf and a path
    converter may query the database. It learns from the requests that Django has resolved instead.
    A wrong match only puts a request into another lane.
    """
    # Converting any other object to text could run a query. Most of them have a digit in the path.
    texts = [value for value in arguments if isinstance(value, str)]
    parts = {part for text in texts for part in text.split("/") if part}
    return tuple(None if _is_variable(segment, parts) else segment for segment in path.split("/"))


def _is_variable(segment: str, arguments: set[str]) -> bool:
    return (
        segment.partition(".")[0] in arguments
        or segment in arguments
        or any(map(str.isdigit, segment))
    )


def find_page(path: str, pages: Iterable[Page]) -> Page | None:
    """Return the most specific of the pages that match a path."""
    segments = path.split("/")
    matches = [page for page in pages if len(page) == len(segments) and _matches(page, segments)]
    return min(matches, key=lambda page: page.count(None), default=None)


def _matches(page: Page, segments: list[str]) -> bool:
    for expected, segment in zip(page, segments, strict=True):
        if expected != segment and (expected is not None or not segment):
            return False
    return True
