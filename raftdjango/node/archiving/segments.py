"""Writes this node's entries to the archive, unless another node does so.

Nodes agree on no writer. Each looks at the end of the archive: the one that wrote it goes on, and
the others step in, one after another, when entries have waited for too long. So it does not matter
why a writer has stopped: it may be down, cut off, or unable to reach the storage. Committed entries
are the same on every node, so two writers only make segments overlap.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.archive import MomentMissing, pieces
from raftdjango.archive.dating import SMALL_MS
from raftdjango.archive.errors import PieceDamaged, PieceMissing
from raftdjango.archive.writing import in_segments, write_segment

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.archive import Archive, Piece, Timeline
    from raftdjango.entries.feed import FeedEntry
    from raftdjango.node.archiving.feed import Feed

logger = logging.getLogger("raftdjango.node")

READ_BYTES = 2 * 1024 * 1024
"""The most log that is read at once. The event loop cannot run while a segment is encoded."""


class SegmentWriter:
    """Follows and extends the end of the cluster's timeline. One thread uses it."""

    def __init__(self, archive: Archive, feed: Feed, *, cluster_id: bytes, machine: str) -> None:
        self._archive = archive
        self._feed = feed
        self._cluster = cluster_id.hex()
        self._machine = machine
        self._start = feed.first_index - 1
        """The entry after which an empty timeline begins."""
        self._checked_index = 0
        self._written: Piece | None = None
        self._gaps: set[tuple[int, int]] = set()
        """What other writers have skipped: the entry before each gap, and its last."""
        found = [name.partition("-") for name in archive.names()]
        numbers = sorted((int(n) for id_, _, n in found if id_ == self._cluster), reverse=True) or [
            1
        ]
        # The newest may be that of a copy of this cluster.
        self._number = next((n for n in numbers if numbers[1:] and self._is_own(n)), numbers[0])
        self.timeline: Timeline = archive.timeline(f"{self._cluster}-{self._number}")
        self.end: Piece | None = None
        """The segment with the last entry of the timeline."""
        self.recent = 0
        """The number of segments that are not merged yet."""
        self.restores = 0
        """How many restores this node has written. Each needs a base."""

    @property
    def index(self) -> int:
        """The last entry that need not be written."""
        return self.end.last if self.end else max(self._start, self._feed.first_index - 1)

    @property
    def is_writer(self) -> bool:
        """Whether this machine wrote the end of the timeline."""
        return self.end is not None and self.end.machine == pieces.in_names(self._machine)

    @property
    def would_leave_gap(self) -> bool:
        """Whether this node lacks the entry that the timeline needs next."""
        return self.index + 1 < self._feed.first_index

    @property
    def is_up_to_date(self) -> bool:
        """Whether the timeline ends with this node's last entry, and not with another's."""
        return self._feed.last_index == self.index and not (self.end and self._is_foreign(self.end))

    def look(self) -> None:
        """Find the end of the timeline, or of a new one if that end is another history's."""
        while (end := self._find_end()) and end != self._written:
            if not self._is_foreign(end):
                break
            self._fork(end.last - 1)
        self.end = end

    def check_lead(self, *, has_all_entries: bool) -> None:
        """Find out why the archive stays ahead: this node lags, or its disk was put back."""
        index = self._feed.last_index
        if index == self._checked_index or (mine := self._feed.cluster_ms(index)) is None:
            return
        self.timeline.refresh()
        try:
            is_same = next(self.timeline.entries(index, index)).cluster_ms == mine
        except MomentMissing:
            if not has_all_entries:
                return
            is_same = False
        self._checked_index = index
        if not is_same:
            self._fork(index - 1)
            self.look()

    def write(self, before_each: Callable[[], None]) -> None:
        """Write the entries that the feed has beyond the end. `before_each` segment may raise."""
        while self.end is not None and self.end != self._written and not self._is_whole(self.end):
            self.look()
        feed, after, last = self._feed, self.index, self._feed.last_index
        if self.would_leave_gap:
            logger.error(
                "Group %s: no node has archived the entries %d to %d, and this one does not have "
                "them. The archive has a gap there, unless another node fills it.",
                self._archive.group,
                after + 1,
                feed.first_index - 1,
            )
            after = feed.first_index - 1
        for piece in self._write(after, last, before_each, self.end.latest_ms if self.end else 0):
            self.end = self._written = piece

    def fill_gaps(self, before_each: Callable[[], None]) -> None:
        """Write the entries that another writer lacked, if this node has them."""
        for after, last in sorted(self._gaps):
            if self._feed.first_index <= after + 1 and last <= self._feed.last_index:
                list(self._write(after, last, before_each))
            self._gaps.remove((after, last))

    def _write(
        self, after: int, last: int, before_each: Callable[[], None], since_ms: int = 0
    ) -> Iterator[Piece]:
        known_ms = self._feed.cluster_ms(after)
        after_ms = -1 if known_ms is None else known_ms
        while after < last:
            entries = self._feed.read(after, READ_BYTES)[: last - after]
            for segment in in_segments(_not_before(since_ms, each) for each in entries):
                before_each()
                piece = write_segment(
                    self.timeline, segment, after_ms=after_ms, machine=self._machine
                )
                after, after_ms = piece.last, piece.cluster_ms
                self.restores += piece.kind == pieces.RESTORE
                yield piece

    def _is_foreign(self, piece: Piece) -> bool:
        return self._feed.cluster_ms(piece.last) not in {None, piece.cluster_ms}

    def _is_own(self, number: int) -> bool:
        """Return whether a timeline is known to end with one of this node's entries."""
        recent = self._archive.timeline(f"{self._cluster}-{number}").listed(pieces.RECENT)
        end = max(recent, key=lambda each: each.last, default=None)
        return end is not None and self._feed.cluster_ms(end.last) == end.cluster_ms

    def _find_end(self) -> Piece | None:
        recent = self.timeline.listed(pieces.RECENT)
        self.recent = len(recent)
        reach = self.end.last if self.end and self.end in recent else None
        for piece in recent:
            if reach is not None and piece.first > reach + 1:
                self._gaps.add((reach, piece.first - 1))
            reach = max(reach or 0, piece.last)
        found = recent or self.timeline.listed(pieces.MERGED)
        # Of two writers that got equally far, all nodes take the same one for the writer.
        end = max(found, key=lambda each: (each.last, each.machine), default=None)
        written = self._written
        is_unlisted = written is not None and (end is None or end.last < written.last)
        return written if written and is_unlisted and self._exists(written) else end

    def _exists(self, piece: Piece) -> bool:
        return piece not in self.timeline.unusable and self.timeline.place.exists(piece.name)

    def _is_whole(self, piece: Piece) -> bool:
        """Check the last file of another writer, which may have died while it wrote."""
        try:
            self.timeline.check(piece)
        except (PieceDamaged, PieceMissing):
            return False
        return True

    def _fork(self, same_at_most: int) -> None:
        former = self.timeline
        self._number += 1
        self.timeline = self._archive.timeline(f"{self._cluster}-{self._number}")
        self._start = min(same_at_most, self._feed.last_index - 1)
        self.end = self._written = None
        self._gaps.clear()
        logger.warning(
            "Group %s: the archive's timeline %s has other entries than this node. Were the disks "
            "put back to an earlier state, or does a copy of this cluster write there? This node "
            "goes on in %s.",
            self._archive.group,
            former.name,
            self.timeline.name,
        )


def _not_before(time_ms: int, entry: FeedEntry) -> FeedEntry:
    """Keep the small difference between two writers' clocks from making the times run backwards."""
    return replace(entry, time_ms=time_ms) if 0 < time_ms - entry.time_ms <= SMALL_MS else entry
