"""Measures whether some recurring work is fast enough to run on the event loop."""

from __future__ import annotations

WINDOW = 8
"""The moving average covers roughly this many measurements."""
OUTLIER = 2 * WINDOW
"""A measurement counts as at most this multiple of the limit. One such outlier lifts the average
above the limit, and half a dozen fast measurements bring it back.
"""


class Pace:
    """The moving average of a duration. Any thread may add to it, but only one at a time."""

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._average_s = 0.0

    @property
    def is_fast(self) -> bool:
        """Whether the average is within the limit."""
        return self._average_s <= self._limit_s

    def took(self, seconds: float) -> None:
        """Add a measurement."""
        counted_s = min(seconds, OUTLIER * self._limit_s)
        self._average_s += (counted_s - self._average_s) / WINDOW
