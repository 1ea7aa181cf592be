"""Estimate the Unix time at which each entry was committed. The log only records cluster time.

Within a term, cluster time is the leader's monotonic clock plus a constant. The best estimate of
that constant comes from the entry that this node applied with the least delay. Using that estimate
for the whole term yields the commit time of every entry, even if the entry had to wait for the
applier. Each term needs its own estimate, because cluster time may be paused between terms.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

CLOCK_DRIFT_MAX = 1e-4
"""Maximum assumed drift of this machine's clock relative to the leader's, as a fraction."""
PROPOSAL_TIMESTAMP_BYTES = 8
"""The length of the timestamp at the start of a proposal id (a Unix time in nanoseconds)."""


class CommitTimes:
    """Converts cluster times to Unix times. Entries must be processed in log order."""

    def __init__(self, monotonic_ms: Callable[[], int], wall_ms: Callable[[], int]) -> None:
        self._monotonic_ms = monotonic_ms
        self._wall_ms = wall_ms
        self._min_delay_by_term: dict[int, tuple[int, int]] = {}
        """For each term, the smallest observed delay and the time of that observation.

        The delay is the monotonic time minus the cluster time.
        """
        self._offset_by_term: dict[int, int] = {}
        """For each term, the difference between Unix time and cluster time."""
        self._last_offset: int | None = None
        self._current_offset = 0

    def resume(self, term: int, cluster_ms: int, time_ms: int) -> None:
        """Resume after a restart, given the last entry that already has a Unix time."""
        offset = time_ms - cluster_ms
        self._offset_by_term[term] = offset
        self._last_offset = offset

    def observe(self, term: int, cluster_ms: int, applied_at_ms: int) -> None:
        """Record the monotonic time at which an entry was applied while the node was caught up."""
        delay = applied_at_ms - cluster_ms
        min_delay, seen_at_ms = self._min_delay_by_term.get(term, (delay, applied_at_ms))
        if delay <= min_delay + CLOCK_DRIFT_MAX * (applied_at_ms - seen_at_ms):
            self._min_delay_by_term[term] = (delay, applied_at_ms)

    def update_offsets(self, cluster_ms: int) -> None:
        """Update the offsets from the wall clock. `cluster_ms` is the current cluster time."""
        self._current_offset = self._wall_ms() - cluster_ms
        monotonic_to_unix_ms = self._wall_ms() - self._monotonic_ms()
        for term, (delay, _) in self._min_delay_by_term.items():
            self._offset_by_term[term] = delay + monotonic_to_unix_ms

    def unix_time_ms(self, term: int, cluster_ms: int, proposal_id: bytes | None) -> int:
        """Return the Unix time of the next entry in the log."""
        offset = self._offset_by_term.get(term)
        if offset is None:
            offset = self._estimate_offset(cluster_ms, proposal_id)
        self._last_offset = offset
        return cluster_ms + offset

    def _estimate_offset(self, cluster_ms: int, proposal_id: bytes | None) -> int:
        """Estimate the offset of an entry from a term that this node did not observe.

        A proposal id starts with a timestamp from the application process, whose clock may be
        wrong. The true offset increases while cluster time is paused and never decreases, so the
        estimate is clamped between the previous entry's offset and the current offset.
        """
        offset = self._current_offset
        if proposal_id or self._last_offset is not None:
            timestamp_bytes = (proposal_id or b"")[:PROPOSAL_TIMESTAMP_BYTES]
            proposed_ms = int.from_bytes(timestamp_bytes) // 1_000_000
            offset = min(proposed_ms - cluster_ms, offset)
        if self._last_offset is not None:
            offset = max(offset, self._last_offset)
        return offset

    def forget_before(self, term: int) -> None:
        """Discard the estimates for all terms before `term`."""
        old_terms = [known_term for known_term in self._offset_by_term if known_term < term]
        for old_term in old_terms:
            del self._offset_by_term[old_term]
            self._min_delay_by_term.pop(old_term, None)
