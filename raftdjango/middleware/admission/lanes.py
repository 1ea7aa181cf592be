"""A queue of similar requests, which decides whether its next view may start and when it is full.

Only a few views of a lane wait for the cluster at once. The other requests stay in the lane, where
they need no database connection, and where they can still be rejected without any effect.

The gate's mutex protects all lanes, and all times are monotonic.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from enum import Enum, auto
from typing import TYPE_CHECKING

from raftdjango.middleware.admission.estimate import WaitEstimate
from raftdjango.middleware.admission.pace import Pace

if TYPE_CHECKING:
    from raftdjango.middleware.admission.gate import Ticket

ESTIMATED_WAIT_S_MAX = 15.0
ACTUAL_WAIT_S_MAX = 20.0
"""Time after which a queued request is rejected after all, because its estimate was too low."""
LOCK_REPORT_LIFETIME_S = 3.0
"""How long the lane relies on what a waiter has learned about the write lock's queue."""
OVERLOAD_MEMORY_S = 5.0
"""A stall suspends the rejections, unless a request has been rejected within this time."""
WAITING_WRITES_MAX = 6
"""Number of waiting views at which a write stays in its lane. They fit the connection pools."""
SLOW_WAIT_S = 1.0
SLOW_WRITES_MAX = 2
"""The same limit if the write lock takes `SLOW_WAIT_S`. Further views would commit no sooner."""
STALLED_WRITES_MAX = 24
"""The same limit during a stall, because the next request may not need the stalled database."""
WAITING_READS_MAX = 40
"""The same limit for reads, of which often only a few write, for example to save a session."""
RUSH_BACKLOG_MIN = 8
"""Number of unfinished writes from which a lane keeps to its pace."""
PACED_BURST_S_MAX = 10.0
"""Time after which the requests of a burst or a stall run unpaced, because all must be served."""
BATCH_WAITS_MIN = 20
"""A view that has waited this often is a batch job. A new request need not wait for its end."""


class Kind(Enum):
    """The kind of a request, according to its path and its HTTP method."""

    OPERATOR = auto()
    """The admin's cluster page and its actions."""
    READ = auto()
    WRITE = auto()


class Lane:
    """The requests for one page, or for all pages that have never waited for the cluster."""

    def __init__(self, kind: Kind) -> None:
        self.kind = kind
        self.queue: deque[Ticket] = deque()
        self.waits: Counter[Ticket] = Counter()
        """The views that wait for the cluster, oldest first. A view's waits may be nested."""
        self.pace = Pace()
        self._backlog: set[Ticket] = set()
        """The requests that are queued, have a slot, or wait for the cluster."""
        self._estimate = WaitEstimate(0.0)
        self._rejected_at = -math.inf
        self._lock_slow_until = -math.inf
        self._lock_overloaded_until = -math.inf

    @property
    def backlog_size(self) -> int:
        """The number of requests that are queued, have a slot, or wait for the cluster."""
        return len(self._backlog)

    @property
    def measures_views(self) -> bool:
        """Whether the pace needs samples. A calm site is spared their cost."""
        return self.kind is Kind.WRITE and len(self._backlog) > 1

    def pause_s(self, now: float) -> float:
        """Return how long the next view must wait in order to leave CPU time for other requests."""
        if not self.queue or len(self._backlog) < RUSH_BACKLOG_MIN:
            return 0.0
        first = self.queue[0]
        if not first.was_estimated and now - first.arrived_at > PACED_BURST_S_MAX:
            return 0.0
        return self.pace.remaining_s(now)

    def is_open(self, now: float) -> bool:
        """Return whether the lane's pace and its waiting views allow another view to start."""
        if self.kind is not Kind.WRITE:
            limit = WAITING_READS_MAX
        elif now < self._lock_slow_until:
            limit = SLOW_WRITES_MAX
        elif self._estimate.is_stalled(now) and not self._is_rejecting(now):
            limit = STALLED_WRITES_MAX
        else:
            limit = WAITING_WRITES_MAX
        return len(self.waits) < limit and not self.pause_s(now)

    def accepts_request(self, now: float) -> bool:
        """Decide whether a new request would be served soon enough."""
        if self.kind is Kind.OPERATOR or not self._is_overloaded(now):
            return True
        self._rejected_at = now
        return False

    def has_estimate(self, now: float) -> bool:
        """Return whether a new request is judged by an estimate, unlike in a stall or a burst."""
        return self._is_rejecting(now) or (
            self._estimate.is_known and not self._estimate.is_stalled(now)
        )

    def is_overdue(self, ticket: Ticket, now: float) -> bool:
        """Return whether to reject a queued request, whose visitor may soon give up."""
        waited_s = now - ticket.arrived_at
        return ticket.was_estimated and waited_s > ACTUAL_WAIT_S_MAX and self._is_rejecting(now)

    def _is_rejecting(self, now: float) -> bool:
        return now - self._rejected_at <= OVERLOAD_MEMORY_S

    def _is_overloaded(self, now: float) -> bool:
        if self.kind is Kind.WRITE and now < self._lock_overloaded_until:
            return True
        if self.kind is Kind.READ and not self.queue:
            return False  # Unlike the waiting views, this request may only read.
        if not self.has_estimate(now):
            return False
        return self._estimate.wait_s(len(self._backlog)) > ESTIMATED_WAIT_S_MAX

    def join_backlog(self, ticket: Ticket, now: float) -> None:
        """Record that a request has arrived, or has begun to wait for the cluster."""
        if ticket.wait_count >= BATCH_WAITS_MIN:
            self.leave_backlog(ticket, now)
            return
        if not self._backlog:
            self._estimate = WaitEstimate(now)
            self.pace = Pace()
        if ticket.was_served_in is self._estimate:
            self._estimate.served -= 1
        ticket.was_served_in = None
        self._backlog.add(ticket)

    def leave_backlog(self, ticket: Ticket, now: float) -> None:
        """Record that a request's view has returned, or is running without a slot."""
        if ticket in self._backlog:
            self._backlog.remove(ticket)
            self._estimate.served += 1
            ticket.was_served_in = self._estimate
            self.record_progress(ticket, now)

    def abandon(self, ticket: Ticket) -> None:
        """Record that a request's view will never start."""
        self._backlog.discard(ticket)

    def record_progress(self, ticket: Ticket, now: float) -> None:
        """Record progress, unless another view has been waiting for longer.

        Commits in one database must not hide a stall in another.
        """
        if next(iter(self.waits), ticket) is ticket:
            self._estimate.record_progress(now)

    def record_expected_wait(self, wait_s: float, now: float) -> None:
        """Record the raftnode's estimate, which covers the waiting views of all machines.

        If each transaction takes a second, one process sees too few of them to notice a rush.
        """
        if wait_s > SLOW_WAIT_S:
            self._lock_slow_until = now + LOCK_REPORT_LIFETIME_S
        if wait_s > ESTIMATED_WAIT_S_MAX:
            self._lock_overloaded_until = now + LOCK_REPORT_LIFETIME_S
