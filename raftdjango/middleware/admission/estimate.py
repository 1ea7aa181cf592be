"""Estimates how long a lane needs to work off its backlog.

The estimate divides the backlog by the rate at which it has recently been served. That rate covers
every bottleneck, whether it is the write lock, a popular row, the disk or the CPU.

Only time in which commits proceed counts. A *stall*, such as an election or one long transaction,
says nothing about the site's capacity, and its backlog disappears by itself. If long pauses repeat,
however, they are the site's normal pace, and they count too.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

STALL_S = 1.0
"""A longer pause between two signs of progress is a stall."""
STALL_ALLOWANCE_S_MAX = 8.0
"""Up to this much of a recent stall is deducted from the estimate, to allow for its backlog."""
BURST_S = 2.0
"""No estimate exists until a backlog has been served for this long.

The requests that the proxy releases all at once after a cutover are therefore never rejected.
"""
SERVED_MIN = 2
"""An early estimate assumes this many served requests, because the first may be nearly done."""
SAMPLE_INTERVAL_S = 0.5
SAMPLE_COUNT = 20


class _Sample(NamedTuple):
    working_s: float
    served: int


class WaitEstimate:
    """Measures one period during which the backlog is not empty. All times are monotonic."""

    def __init__(self, now: float) -> None:
        self.served = 0
        """The number of requests that have left the backlog and have not returned to it."""
        self._working_s = 0.0
        """The length of the period, without its stalls."""
        self._samples = deque([_Sample(0.0, 0)], maxlen=SAMPLE_COUNT)
        self._progress_at = now
        self._last_pause_s = 0.0
        self._last_pause_ended_at = now

    def record_progress(self, now: float) -> None:
        """Record that a write has been committed, or that a request has been served."""
        pause_s = now - self._progress_at
        self._progress_at = now
        if pause_s > STALL_S:
            self._working_s += min(pause_s, self._last_pause_s)
            self._last_pause_s = pause_s
            self._last_pause_ended_at = now
        else:
            self._working_s += pause_s
            if now - self._last_pause_ended_at > SAMPLE_COUNT * SAMPLE_INTERVAL_S:
                self._last_pause_s = 0.0
        if self._working_s - self._samples[-1].working_s >= SAMPLE_INTERVAL_S:
            self._samples.append(_Sample(self._working_s, self.served))

    def is_stalled(self, now: float) -> bool:
        """Return whether the backlog has made no progress for unusually long."""
        return now - self._progress_at > STALL_S + self._last_pause_s

    @property
    def is_known(self) -> bool:
        """Whether the backlog has been served for long enough to estimate a wait."""
        return self._working_s >= BURST_S

    def wait_s(self, backlog: int) -> float:
        """Return the time needed to serve this many requests, or 0 if that is not known yet."""
        if not self.is_known:
            return 0.0
        oldest = self._samples[0]
        served = max(self.served - oldest.served + 1, SERVED_MIN)
        wait_s = backlog * (self._working_s - oldest.working_s) / served
        return wait_s - min(self._last_pause_s, STALL_ALLOWANCE_S_MAX)
