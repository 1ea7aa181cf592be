"""Gives committed entries a time of day. The log has only their cluster time.

Within one term, cluster time is the leader's monotonic clock plus a constant. The entry that this
node has applied the soonest shows that constant best, so an entry that waited for the applier still
gets the time of its commit. Between terms, cluster time may have stood still.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

DRIFT = 1e-4
"""How much faster this machine's clock may run than the leader's."""


class CommitTimes:
    """Computes the times of entries, in the order of the log."""

    def __init__(self, monotonic_ms: Callable[[], int], wall_ms: Callable[[], int]) -> None:
        self._monotonic_ms = monotonic_ms
        self._wall_ms = wall_ms
        self._soonest: dict[int, tuple[int, int]] = {}
        """By term: the least of monotonic time minus cluster time, and when that was seen."""
        self._offsets: dict[int, int] = {}
        """By term: Unix time minus cluster time."""
        self._last_offset: int | None = None
        self._present_offset = 0

    def resume(self, term: int, cluster_ms: int, time_ms: int) -> None:
        """Go on after an entry to which an earlier run has given this time."""
        self._offsets[term] = self._last_offset = time_ms - cluster_ms

    def observe(self, term: int, cluster_ms: int, applied_at_ms: int) -> None:
        """Note the monotonic time at which this node, having caught up, applied an entry."""
        delay = applied_at_ms - cluster_ms
        least, seen_at = self._soonest.get(term, (delay, applied_at_ms))
        if delay <= least + DRIFT * (applied_at_ms - seen_at):
            self._soonest[term] = delay, applied_at_ms

    def read_clock(self, cluster_ms: int) -> None:
        """Read the time of day, by which `time_of` goes from now on, at this cluster time."""
        self._present_offset = self._wall_ms() - cluster_ms
        ahead_ms = self._wall_ms() - self._monotonic_ms()
        for term, (delay, _) in self._soonest.items():
            self._offsets[term] = delay + ahead_ms

    def time_of(self, term: int, cluster_ms: int, proposal_id: bytes | None) -> int:
        """Return the Unix time of the next entry."""
        if (offset := self._offsets.get(term)) is None:
            # This node did not see the term. A proposal's id begins with the time of its worker,
            # whose clock counts only as far as cluster time may have stood still.
            offset, least = self._present_offset, self._last_offset
            if proposal_id or least is not None:
                proposed_ms = int.from_bytes((proposal_id or b"")[:8]) // 1_000_000
                offset = min(proposed_ms - cluster_ms, offset)
            if least is not None:
                offset = max(offset, least)
        self._last_offset = offset
        return cluster_ms + offset

    def forget_before(self, term: int) -> None:
        """Drop what is known of earlier terms."""
        for each in [each for each in self._offsets if each < term]:
            del self._offsets[each]
            self._soonest.pop(each, None)
