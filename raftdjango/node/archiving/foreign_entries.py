"""Find the entries of a timeline that are not part of this node's history.

An entry that is still in the log is compared by its cluster time. An entry that has been compacted
is compared by its term and by the first entry of that term, which every member remembers and
passes on with its snapshots (see `guards/history.py`). Once two histories have diverged, all their
later entries differ too.

An entry that cannot be compared never counts as foreign, because this node may merely be lagging.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import dropwhile
from operator import attrgetter
from typing import TYPE_CHECKING

from raftdjango.formats.archive import PointInTimeUnreachable

if TYPE_CHECKING:
    from raftdjango.formats.archive import ArchiveFile, Timeline
    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.node.archiving.feed import Feed


class ForeignEntries:
    """Compares one timeline, as it is listed now, with this node's history."""

    def __init__(self, timeline: Timeline, feed: Feed) -> None:
        timeline.refresh()
        self._timeline = timeline
        self._feed = feed
        self._last_index = feed.last_index
        self._entry_by_index: dict[int, FeedEntry | None] = {}

    def segments(self) -> list[ArchiveFile]:
        """Return the segments that end with a foreign entry, in log order."""
        by_end = sorted(self._timeline.segments, key=attrgetter("last"))
        compacted = []
        foreign = []
        for segment in by_end:
            if segment.last > self._last_index:
                break
            cluster_ms = self._feed.cluster_ms(segment.last)
            if cluster_ms is None:
                compacted.append(segment)
            elif cluster_ms != segment.cluster_ms:
                # Two histories may have written to the timeline at once, so check every segment.
                foreign.append(segment)
        # Each of these comparisons downloads a segment.
        position = bisect_left(compacted, 1, key=lambda file: int(self.is_foreign_at(file.last)))
        foreign += compacted[position:]
        later = [segment for segment in by_end if segment.last > self._last_index]
        if later and self._continues_foreign_history(later, foreign):
            foreign += later
        return sorted(foreign)

    def _continues_foreign_history(
        self, later: list[ArchiveFile], foreign: list[ArchiveFile]
    ) -> bool:
        """Return whether the segments that end after this node's last entry are foreign."""
        if foreign or self.is_foreign_at(self._last_index):
            return True
        # A leader has every committed entry. Check that after the listing, because logs grow.
        leader_index = self._feed.last_index_as_leader
        return leader_index is not None and min(later).first > leader_index

    def read(self, segment: ArchiveFile) -> list[FeedEntry]:
        """Return the foreign entries of one of the `segments()`."""
        entries, _ = self._timeline.read_segment(segment)
        return list(dropwhile(self._is_shared, entries))

    def is_foreign_at(self, index: int) -> bool:
        """Return whether the timeline and this node are known to differ at an applied index."""
        entry = self._entry_at(index)
        return entry is not None and self._is_foreign(entry)

    def _is_shared(self, entry: FeedEntry) -> bool:
        return entry.index <= self._last_index and not self._is_foreign(entry)

    def _is_foreign(self, entry: FeedEntry) -> bool:
        cluster_ms = self._feed.cluster_ms(entry.index)
        if cluster_ms is not None:
            return cluster_ms != entry.cluster_ms
        start = self._feed.term_start(entry.index)
        if start is None:
            return False
        if start.term != entry.term:
            return True
        # After a rollback, the cluster uses the same term numbers again.
        first = self._entry_at(start.index) if start.time_ms else None
        return first is not None and (first.term, first.cluster_ms) != (start.term, start.time_ms)

    def _entry_at(self, index: int) -> FeedEntry | None:
        if index not in self._entry_by_index:
            try:
                self._entry_by_index[index] = next(self._timeline.entries(index, index))
            except PointInTimeUnreachable:
                self._entry_by_index[index] = None
        return self._entry_by_index[index]
