"""Decides when a running view loses its slot in the gate. The view itself continues to run.

A view that waits, for example for another service, does not compete for the GIL, and so needs no
slot. CPU time alone cannot identify such a view: a thread on an overloaded machine gets little of
it too, and starting more views there would deepen the overload. Linux reports the difference.
"""

from __future__ import annotations

import re
import threading
import time

CHECK_INTERVAL_S = 0.005
"""A thread that has not woken up for this long is asleep."""
SWITCH_INTERVAL_S = 0.001
"""How long a thread waits for the GIL when views do overlap. Python's default is 5 ms.

Every waiting thread wakes up at this interval. At 0.2 ms, those wake-ups tripled the CPU time that
a burst of 200 downloads needed.
"""
IDLE_PERIOD_S = 0.1
IDLE_CPU_SHARE = 0.1
"""A view that wakes up often is still idle if its process stays below this share of a CPU."""
SLOT_S_MAX = 2.0
"""Time after which even a busy view loses its slot, so that it cannot block the process."""

_WAKEUPS = re.compile(rb"\nvoluntary_ctxt_switches:\s*(\d+)")


class Slot:
    """A view's permission to compete for the GIL."""

    def __init__(self, thread: threading.Thread, *, is_exclusive: bool = False) -> None:
        self.is_exclusive = is_exclusive
        """Whether no other view may start, even if further slots are free."""
        self._thread = thread
        self._taken_at = time.monotonic()
        self._checked_at = self._taken_at
        self._wakeups: int | None = None
        self._period_start = self._taken_at, time.process_time()

    def has_expired(self) -> bool:
        """Return whether the view is asleep, or has had its slot for too long."""
        now = time.monotonic()
        if now - self._taken_at > SLOT_S_MAX:
            return True
        if now - self._checked_at < CHECK_INTERVAL_S:
            return False
        earlier_wakeups = self._wakeups
        self._wakeups = _count_wakeups(self._thread)
        self._checked_at = time.monotonic()
        if self._wakeups is None:
            return False
        return self._wakeups == earlier_wakeups or self._is_process_idle(now)

    def _is_process_idle(self, now: float) -> bool:
        started_at, cpu_before_s = self._period_start
        if now - started_at < IDLE_PERIOD_S:
            return False
        cpu_s = time.process_time()
        self._period_start = now, cpu_s
        return cpu_s - cpu_before_s < IDLE_CPU_SHARE * (now - started_at)


def _count_wakeups(thread: threading.Thread) -> int | None:
    """Return how often a thread has slept, or None if it is running or waiting for a CPU.

    If the system does not report this, every thread appears to be asleep.
    """
    if thread.native_id == threading.get_native_id():
        return 0  # The view is a coroutine or a greenlet, and has let this code run.
    try:
        with open(f"/proc/self/task/{thread.native_id}/status", "rb", buffering=0) as file:  # noqa: PTH123
            status = file.read(8192)
    except OSError:
        return 0
    if b"\nState:\tR" in status:
        return None
    match = _WAKEUPS.search(status)
    return int(match[1]) if match else 0
