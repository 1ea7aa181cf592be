"""Measures whether a recurring operation is fast enough to run on the event loop."""

from __future__ import annotations

WINDOW_SIZE = 8
"""The moving average covers roughly this many measurements."""
OUTLIER_FACTOR = 2 * WINDOW_SIZE
"""Each measurement is capped at this multiple of the limit. A single outlier of that size raises
the average above the limit, and about six fast measurements bring the average back below it.
"""


class DurationAverage:
    """The moving average of a duration. Updates may come from any thread but must not overlap."""

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._average_s = 0.0

    @property
    def is_fast(self) -> bool:
        """Whether the average is within the limit."""
        return self._average_s <= self._limit_s

    def record(self, duration_s: float) -> None:
        """Add a measured duration to the average."""
        capped_s = min(duration_s, OUTLIER_FACTOR * self._limit_s)
        self._average_s += (capped_s - self._average_s) / WINDOW_SIZE
