"""The time of day by which a node dates entries. One machine's wrong clock does not move it."""

from __future__ import annotations

import time
from statistics import median_low
from typing import TYPE_CHECKING

from raftdjango.archive.time_index import BRIEF_MS, SKEW_MS

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

CONFIRMED_MS = 5000
"""How long a majority's jump must last. The reports that waited for a stalled node look like one."""


def unix_ms() -> int:
    """Return the time of day."""
    return time.time_ns() // 1_000_000


def uptime_ms() -> int:
    """Return a time that nobody can set. Linux's monotonic clock would leave a suspension out."""
    if (clock := getattr(time, "CLOCK_BOOTTIME", None)) is not None:
        return time.clock_gettime_ns(clock) // 1_000_000
    return time.monotonic_ns() // 1_000_000


class SteadyClock:
    """Counts on from the last time that it could trust. Any thread may call `now_ms()`.

    It trusts what most members' clocks show. Without such a majority it follows a jump only once
    that has lasted, since it may then be a correction.
    """

    def __init__(
        self, wall_ms: Callable[[], int] = unix_ms, uptime_ms: Callable[[], int] = uptime_ms
    ) -> None:
        self._wall_ms, self._uptime_ms = wall_ms, uptime_ms
        self._boot_ms = wall_ms() - uptime_ms()
        self.was_confirmed = False
        """Whether a majority of clocks has agreed with it yet."""
        self._jumped: tuple[int, int] | None = None
        """Since which uptime the clocks are elsewhere, and the time of boot that they give."""

    def now_ms(self) -> int:
        """Return the Unix time."""
        return self._boot_ms + self._uptime_ms()

    def ahead_ms(self) -> int:
        """Return how far this machine's own clock is ahead."""
        return self._wall_ms() - self.now_ms()

    def compare(self, others_ms: Sequence[int]) -> None:
        """Read this machine's clock, given what those of other members show now."""
        uptime = self._uptime_ms()
        boots = [each - uptime for each in (self._wall_ms(), *others_ms)]
        middle = median_low(boots)
        agreeing = [each for each in boots if abs(each - middle) <= SKEW_MS]
        is_majority = len(agreeing) > max(len(boots) / 2, 1)
        near = [each for each in boots if abs(each - self._boot_ms) <= SKEW_MS]
        best = (agreeing if is_majority else near or boots)[0]  # Its own clock has no delay.
        if self._jumped is None or abs(best - self._jumped[1]) > SKEW_MS:
            self._jumped = uptime, best
        if (
            abs(best - self._boot_ms) <= SKEW_MS
            or (is_majority and not self.was_confirmed)
            or uptime - self._jumped[0] >= (CONFIRMED_MS if is_majority else BRIEF_MS)
        ):
            self._boot_ms, self._jumped = best, None
            self.was_confirmed |= is_majority
