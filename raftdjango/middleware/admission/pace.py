"""Spaces out the views of a lane while the machine is short of CPU time.

In a rush of transactions, the write lock keeps most views waiting. Writes that need no lock, such
as `cache.set()`, `delay()` or `create()`, have no such limit. They keep every web process busy, so
that reads and rejections wait for a CPU too, and the competing threads finish fewer requests than a
calm site would.

Linux reports how long a thread was *delayed*, which means that it was ready to run but had no CPU.
The more a lane's views are delayed, the longer the lane waits between two of them. The processes
need no coordination, because they all see the same shortage. The interval is limited, because
another program may be causing the shortage. On other systems, views are never paced.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    import threading

TOLERATED_DELAY_RATIO = 2.0
"""A view may be delayed this many times as long as it runs. A few threads per CPU are harmless."""
INTERVAL_PER_DELAY = 15.0
"""The interval between two views, as a multiple of the delay that exceeds that tolerance."""
CPU_SHARE_MIN = 1 / 30
"""The interval always lets the lane's views use this share of a CPU."""
INTERVAL_S_MAX = 0.5
"""A longer interval could be mistaken for a stall."""
SAMPLE_WEIGHT = 0.25


class ThreadTimes(NamedTuple):
    """How long a thread has run, and how long it has waited for a CPU."""

    running_s: float
    delayed_s: float


def thread_times(thread: threading.Thread) -> ThreadTimes | None:
    """Return a thread's times since its start, or None if the system does not report them."""
    try:
        with open(f"/proc/self/task/{thread.native_id}/schedstat", "rb", buffering=0) as file:  # noqa: PTH123
            running_ns, delayed_ns, *_ = map(int, file.read(128).split())
    except (OSError, ValueError):
        return None
    return ThreadTimes(running_ns / 1e9, delayed_ns / 1e9)


class Pace:
    """Keeps moving averages of the times of a lane's views."""

    def __init__(self) -> None:
        self._running_s = 0.0
        self._delayed_s = 0.0
        self._started_at = -math.inf

    def record_start(self, now: float) -> None:
        """Record that a view has started."""
        self._started_at = now

    def record_times(self, before: ThreadTimes, after: ThreadTimes, lock_wait_s: float) -> None:
        """Record the times of a view's thread from before and after the view.

        A wait for a write lock has already spaced out the view, so it is deducted from the delay.
        """
        delayed_s = max(0.0, after.delayed_s - before.delayed_s - lock_wait_s)
        self._running_s += SAMPLE_WEIGHT * (after.running_s - before.running_s - self._running_s)
        self._delayed_s += SAMPLE_WEIGHT * (delayed_s - self._delayed_s)

    def remaining_s(self, now: float) -> float:
        """Return the time until the next view may start."""
        excess_s = self._delayed_s - TOLERATED_DELAY_RATIO * self._running_s
        interval_s = min(
            INTERVAL_PER_DELAY * excess_s, self._running_s / CPU_SHARE_MIN, INTERVAL_S_MAX
        )
        return max(0.0, self._started_at + interval_s - now)
