"""A clock for timestamping archived entries that tolerates an incorrect system clock."""

from __future__ import annotations

import time
from statistics import median_low
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.archive.time_index import CLOCK_SKEW_MAX_MS, UNCONFIRMED_JUMP_WAIT_MS

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

CONFIRMED_JUMP_WAIT_MS = 5000
"""How long to wait before accepting a clock jump that a majority has confirmed.

If this node stalls, the clock readings that it receives are queued and become outdated. Without the
wait, those readings would be mistaken for a confirmed jump.
"""


def unix_ms() -> int:
    """Return the current Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


def uptime_ms() -> int:
    """Return the value of a monotonic clock in milliseconds.

    Prefer CLOCK_BOOTTIME, because CLOCK_MONOTONIC stops while a Linux system is suspended.
    """
    clock_id = getattr(time, "CLOCK_BOOTTIME", None)
    if clock_id is not None:
        return time.clock_gettime_ns(clock_id) // 1_000_000
    return time.monotonic_ns() // 1_000_000


class _PendingJump(NamedTuple):
    """A clock jump that has been observed but not yet accepted."""

    since_uptime_ms: int
    boot_ms: int
    """The system's boot time as a Unix time, calculated from the clock readings after the jump."""


class SteadyClock:
    """A wall clock that advances monotonically from the last trusted reading.

    The clock follows the majority of the members' clocks. Without a majority, a jump is accepted
    only if it persists, since a lasting jump is probably a deliberate correction.

    `now_ms()` can be called from any thread.
    """

    def __init__(
        self, wall_ms: Callable[[], int] = unix_ms, uptime_ms: Callable[[], int] = uptime_ms
    ) -> None:
        self._wall_ms = wall_ms
        self._uptime_ms = uptime_ms
        self._boot_ms = wall_ms() - uptime_ms()
        self.was_confirmed = False
        """Whether a majority of the members' clocks has ever agreed with this clock."""
        self._pending_jump: _PendingJump | None = None

    def now_ms(self) -> int:
        """Return the current Unix time in milliseconds."""
        return self._boot_ms + self._uptime_ms()

    def ahead_ms(self) -> int:
        """Return how far the machine's system clock is ahead of this clock."""
        return self._wall_ms() - self.now_ms()

    def compare(self, others_ms: Sequence[int]) -> None:
        """Adjust this clock based on the system clock and the other members' current times."""
        uptime = self._uptime_ms()
        boot_times = [time_ms - uptime for time_ms in (self._wall_ms(), *others_ms)]
        boot_ms, is_majority = self._select_boot_time(boot_times)
        if (
            self._pending_jump is None
            or abs(boot_ms - self._pending_jump.boot_ms) > CLOCK_SKEW_MAX_MS
        ):
            self._pending_jump = _PendingJump(uptime, boot_ms)
        wait_ms = CONFIRMED_JUMP_WAIT_MS if is_majority else UNCONFIRMED_JUMP_WAIT_MS
        if (
            abs(boot_ms - self._boot_ms) <= CLOCK_SKEW_MAX_MS
            or (is_majority and not self.was_confirmed)
            or uptime - self._pending_jump.since_uptime_ms >= wait_ms
        ):
            self._boot_ms = boot_ms
            self._pending_jump = None
            if is_majority:
                self.was_confirmed = True

    def _select_boot_time(self, boot_times: list[int]) -> tuple[int, bool]:
        """Return the most plausible boot time, and whether a majority of the clocks supports it.

        The local reading comes first in the list, and is preferred because it is not affected by
        network delay.
        """
        median_ms = median_low(boot_times)
        agreeing = [
            boot_ms for boot_ms in boot_times if abs(boot_ms - median_ms) <= CLOCK_SKEW_MAX_MS
        ]
        if len(agreeing) > max(len(boot_times) / 2, 1):
            return agreeing[0], True
        for boot_ms in boot_times:
            if abs(boot_ms - self._boot_ms) <= CLOCK_SKEW_MAX_MS:
                return boot_ms, False
        return boot_times[0], False
