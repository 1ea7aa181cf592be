"""Paces the writes of one lane before they enter Django's ASGI handler, and so reach the gate.

Starting a request's thread blocks the event loop, and a running request needs dozens of the loop's
iterations. If every iteration started threads, a server that is short of CPU time would finish
almost nothing. The pace is therefore measured in iterations. An idle loop, as during a stall, needs
only microseconds for them.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

from raftdjango.middleware.admission.estimate import BURST_S
from raftdjango.middleware.admission.gate import REQUESTS_MAX, WRITE_LANE_SHARE

if TYPE_CHECKING:
    from collections.abc import Callable

ITERATIONS_PER_WRITE = 12
PACED_BACKLOG_MIN = 3
"""Number of unfinished writes in the lane from which new writes are paced."""
WAIT_S_MAX = 12.0
"""Time after which a write is rejected, unless it came in a burst, such as after a cutover."""


class Turnstile:
    """Lets writes pass one at a time, in the order of their arrival."""

    def __init__(self, burst_timeout_s: float) -> None:
        self._burst_timeout_s = burst_timeout_s
        self._turn = asyncio.Lock()
        self._waiter_count = 0
        self._busy_since = 0.0

    async def admits(self, backlog: int, is_overloaded: Callable[[], bool]) -> bool:
        """Wait for a write's turn, and return whether it may continue."""
        arrived_at = time.monotonic()
        if not self._waiter_count:
            if backlog < PACED_BACKLOG_MIN:
                return True
            self._busy_since = arrived_at
        if self._waiter_count >= WRITE_LANE_SHARE * REQUESTS_MAX:
            return False
        is_in_burst = arrived_at - self._busy_since < BURST_S
        timeout_s = self._burst_timeout_s if is_in_burst else WAIT_S_MAX
        self._waiter_count += 1
        try:
            async with self._turn:
                if time.monotonic() - arrived_at > timeout_s or is_overloaded():
                    return False
                for _ in range(ITERATIONS_PER_WRITE):
                    await asyncio.sleep(0)
                return True
        finally:
            self._waiter_count -= 1
