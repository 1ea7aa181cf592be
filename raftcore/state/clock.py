"""Cluster time, a millisecond counter that leaders stamp on entries. It is not wall-clock time.

Each node estimates cluster time as the last stamp that it saw plus its own elapsed time. The
estimate never decreases on a node. A leader has seen the stamp of every entry in its log, so the
stamps never decrease along the log either.
"""

from __future__ import annotations

from raftcore.codec import NUMBER_MAX

STEP_MAX_MS = 1 << 30
"""Maximum amount by which one heartbeat can advance cluster time (about twelve days)."""


class ClusterClock:
    """This node's estimate of cluster time."""

    __slots__ = ("_at_ms", "_value_ms")

    def __init__(self, value_ms: int, now_ms: int) -> None:
        self._value_ms = value_ms
        self._at_ms = now_ms

    def read(self, now_ms: int) -> int:
        """Return the current cluster time, capped at `NUMBER_MAX`."""
        elapsed_ms = now_ms - self._at_ms
        return min(self._value_ms + elapsed_ms, NUMBER_MAX) if elapsed_ms > 0 else self._value_ms

    def observe(self, value_ms: int, now_ms: int) -> None:
        """Advance the clock to an entry's timestamp, if that timestamp is later."""
        self._value_ms = max(value_ms, self.read(now_ms))
        self._at_ms = max(now_ms, self._at_ms)

    def follow(self, value_ms: int, now_ms: int) -> None:
        """Advance the clock towards the time in a leader's heartbeat, by at most `STEP_MAX_MS`.

        Without the limit, one bad message could set the time to its maximum permanently.
        """
        self.observe(min(value_ms, self.read(now_ms) + STEP_MAX_MS), now_ms)
