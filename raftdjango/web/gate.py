"""Decide when a request may run its view.

A transaction releases the GIL for every call to SQLite. If another thread is rendering a page, the
transaction then waits for the GIL after each call, while it holds the write lock of the whole
cluster. A process therefore runs one view at a time, in the order in which the requests arrived.

A slow view must not block the process, though. It continues to run, but loses its slot to the next
request in either of these cases:

* The process has used almost no CPU time for `CHECK_INTERVAL_S`. The view is waiting, for example
  for another service, and so does not compete for the GIL.
* The view has run for `MAX_SLOT_S`.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

SWITCH_INTERVAL_S = 0.001
"""How long a thread waits for the GIL when views do overlap. Python's default is 5 ms.

Every waiting thread wakes up at this interval. At 0.2 ms, those wake-ups tripled the CPU time that
a burst of 200 downloads needed.
"""
CHECK_INTERVAL_S = 0.1
IDLE_CPU_S = 0.01
"""A process is idle if it uses less CPU time than this during `CHECK_INTERVAL_S`."""
MAX_SLOT_S = 2.0
ARRIVAL_S = 0.002
"""The time in which a new connection reaches the gate, unless it is a slow upload."""


class RequestGate:
    """Admits the threads of one process to the project's views."""

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self._changed = threading.Condition()
        self._queue: deque[threading.Event] = deque()
        """An event for each waiting thread, which is set when that thread is first in the queue."""
        self._holders: list[int] = []
        """The ids of the threads that have a slot, oldest first."""
        self._started_at: dict[int, float] = {}
        """The start time of each running view, by thread id."""
        self._is_request_expected = False

    @contextmanager
    def admit(self) -> Iterator[None]:
        """Wait for a slot, and release it at the end of the block."""
        thread_id = threading.get_ident()
        self._wait_until_first()
        with self._changed:
            self._wait_for_slot()
            self._holders.append(thread_id)
            self._started_at[thread_id] = time.monotonic()
            self._queue.popleft()
            if self._queue:
                self._queue[0].set()
        try:
            yield
        finally:
            with self._changed:
                del self._started_at[thread_id]
                if thread_id in self._holders:
                    self._holders.remove(thread_id)
                self._changed.notify_all()

    def expect_request(self) -> None:
        """Record that a connection has been accepted, and will probably need a slot."""
        self._is_request_expected = True

    def wait_until_free(self, timeout_s: float) -> None:
        """Wait until a further request could run immediately, or until the timeout expires."""
        with self._changed:
            self._changed.wait_for(lambda: not self._is_request_expected, ARRIVAL_S)
            self._is_request_expected = False
            self._changed.wait_for(
                lambda: len(self._holders) + len(self._queue) < self._slots, timeout_s
            )

    def running_longer_than(self, duration_s: float) -> set[int]:
        """Return the ids of the threads whose views have run for more than `duration_s`."""
        cutoff = time.monotonic() - duration_s
        with self._changed:
            return {thread_id for thread_id, start in self._started_at.items() if start < cutoff}

    def _wait_until_first(self) -> None:
        is_first = threading.Event()
        with self._changed:
            self._is_request_expected = False
            self._queue.append(is_first)
            self._queue[0].set()
        is_first.wait()

    def _wait_for_slot(self) -> None:
        while not self._has_free_slot():
            cpu_before_s = time.process_time()
            if self._changed.wait_for(self._has_free_slot, CHECK_INTERVAL_S):
                return
            is_idle = time.process_time() - cpu_before_s < IDLE_CPU_S
            if is_idle or time.monotonic() - self._started_at[self._holders[0]] > MAX_SLOT_S:
                del self._holders[0]

    def _has_free_slot(self) -> bool:
        return len(self._holders) < self._slots
