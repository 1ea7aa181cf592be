"""Writes this node's entries to the archive, unless another node does so.

Nodes agree on no writer. Each looks at the end of the archive: the one that wrote it goes on, and
the others step in, one after another, when entries have waited for too long. So it does not matter
why a writer has stopped: it may be down, cut off, or unable to reach the storage. Committed entries
are the same on every node, so two writers only make segments overlap.

A copy of the disks, and disks that were put back, have the cluster's id but another history. A node
tells them apart by the cluster times of entries, and leaves a timeline that has one of theirs.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.archive import MomentMissing, files
from raftdjango.archive.writing import in_segments, write_segment

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftdjango.archive import Archive, ArchiveFile, Timeline
    from raftdjango.entries.feed import FeedEntry
    from raftdjango.node.archiving.feed import Feed

logger = logging.getLogger("raftdjango.node")

READ_BYTES = 2 * 1024 * 1024
"""The most log that is read at once. The event loop cannot run while a segment is encoded."""
HELD_MS_MAX = 24 * 3_600_000
"""How long the times may stand still. One entry that is dated years ahead must not end them."""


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
        self._written: ArchiveFile | None = None
        self._gaps: set[tuple[int, int]] = set()
        """What other writers have skipped: the entry before each gap, and its last."""
        self._compared: set[ArchiveFile] = set()
        self._left: set[int] = set()
        """The numbers of the timelines that have another history's entries."""
        self._numbers = self._find_numbers()
        self.timeline: Timeline = self._numbered(max(self._numbers, default=1))
        self.own_index = 0
        """The last entry of the timeline that is known to be this node's."""
        self.end: ArchiveFile | None = None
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
        """Whether this machine wrote the end of the timeline. A copy of it has the same name."""
        end, name = self.end, files.in_names(self._machine)
        return end is not None and end.last == self.own_index and end.machine == name

    @property
    def is_guess(self) -> bool:
        """Whether the cluster's id has several timelines, and this one may be another history's."""
        return self.end is not None and not self.own_index and len(self._numbers) > 1

    @property
    def would_leave_gap(self) -> bool:
        """Whether this node lacks the entry that the timeline needs next."""
        return self.index + 1 < self._feed.first_index

    @property
    def is_up_to_date(self) -> bool:
        """Whether the timeline ends with this node's last entry, and not with another's."""
        return self._feed.last_index == self.index and not (self.end and self._is_foreign(self.end))

    def look(self) -> None:
        """Find the end of the timeline, or of a new one if it has another history's entries."""
        while True:
            if not self.own_index:
                self._choose()
            found = self._list()
            if (foreign := self._compare(found)) is None:
                break
            self._fork(foreign.last - 1)
        # Of two writers that got equally far, all nodes take the same one for the writer.
        self.end = max(found, key=lambda each: (each.last, each.machine), default=None)
        self.own_index = min(self.own_index, self.end.last if self.end else 0)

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
        while self.end is not None and self.end != self._written:
            if self.is_guess and self.would_leave_gap:
                self._fork(0)  # After a gap, no reader could tell two histories apart.
            elif self.timeline.is_sound(self.end):  # Its writer may have died while it wrote.
                break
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
            self.end, self._written, self.own_index = piece, piece, piece.last

    def fill_gaps(self, before_each: Callable[[], None]) -> None:
        """Write the entries that another writer lacked, if this node has them."""
        for after, last in sorted(gap for gap in self._gaps if gap[1] < self.own_index):
            if self._feed.first_index <= after + 1:
                list(self._write(after, last, before_each))
            self._gaps.remove((after, last))

    def _write(
        self, after: int, last: int, before_each: Callable[[], None], since_ms: int = 0
    ) -> Iterator[ArchiveFile]:
        known_ms = self._feed.cluster_ms(after)
        after_ms = -1 if known_ms is None else known_ms
        while after < last:
            entries = self._feed.read(after, READ_BYTES)[: last - after]
            for segment in in_segments(_never_backwards(since_ms, entries)):
                before_each()
                piece = write_segment(
                    self.timeline, segment, after_ms=after_ms, machine=self._machine
                )
                after, after_ms, since_ms = piece.last, piece.cluster_ms, segment[-1].time_ms
                self.restores += piece.kind == files.RESTORE
                yield piece

    def _is_foreign(self, piece: ArchiveFile) -> bool:
        return self._feed.cluster_ms(piece.last) not in {None, piece.cluster_ms}

    def _compare(self, found: list[ArchiveFile]) -> ArchiveFile | None:
        """Return the first piece that is another history's. Two may have written at once."""
        self._compared.intersection_update(found)
        for piece in found:
            if piece not in self._compared and piece.last <= self._feed.last_index:
                if (mine := self._feed.cluster_ms(piece.last)) == piece.cluster_ms:
                    self.own_index = max(self.own_index, piece.last)
                elif mine is not None:
                    return piece
                self._compared.add(piece)
        return None

    def _numbered(self, number: int) -> Timeline:
        return self._archive.timeline(f"{self._cluster}-{number}")

    def _find_numbers(self) -> set[int]:
        found = [name.partition("-") for name in self._archive.names()]
        return {int(number) for cluster, _, number in found if cluster == self._cluster}

    def _choose(self) -> None:
        """Go to the newest timeline that ends with one of this node's entries, if there is one."""
        self._numbers = self._find_numbers()
        if not (numbers := self._numbers - self._left) - {self.timeline.number}:
            return
        for timeline in map(self._numbered, sorted(numbers, reverse=True)):
            end = max(timeline.listed(files.RECENT), key=lambda each: each.last, default=None)
            if end is not None and self._feed.cluster_ms(end.last) == end.cluster_ms:
                if timeline.name != self.timeline.name:
                    self._enter(timeline)
                return

    def _enter(self, timeline: Timeline) -> None:
        self.timeline, self.end, self._written, self.own_index = timeline, None, None, 0
        self._checked_index = 0
        self._gaps.clear()

    def _list(self) -> list[ArchiveFile]:
        """Return the timeline's last segments, and note the gaps between them."""
        recent = self.timeline.listed(files.RECENT)
        self.recent = len(recent)
        reach = self.end.last if self.end and self.end in recent else None
        for piece in recent:
            if reach is not None and piece.first > reach + 1:
                self._gaps.add((reach, piece.first - 1))
            reach = max(reach or 0, piece.last)
        found = recent or self.timeline.listed(files.MERGED)
        written = self._written
        if written and all(each.last < written.last for each in found) and self._exists(written):
            found.append(written)  # The storage does not list it yet.
        return found

    def _exists(self, piece: ArchiveFile) -> bool:
        return piece not in self.timeline.unusable and self.timeline.place.exists(piece.name)

    def _fork(self, same_at_most: int) -> None:
        former = self.timeline
        self._left.add(former.number)
        self._enter(self._numbered(max(self._left) + 1))
        self._start = min(same_at_most, self._feed.last_index - 1)
        logger.warning(
            "Group %s: the archive's timeline %s has other entries than this node. Were the disks "
            "put back to an earlier state, or does a copy of this cluster write there? This node "
            "goes on in %s.",
            self._archive.group,
            former.name,
            self.timeline.name,
        )


def _never_backwards(time_ms: int, entries: Iterable[FeedEntry]) -> Iterator[FeedEntry]:
    """Give each entry the time of the one before it, while this node's clock is behind that."""
    for entry in entries:
        if 0 < time_ms - entry.time_ms <= HELD_MS_MAX:
            yield replace(entry, time_ms=time_ms)
        else:
            time_ms = entry.time_ms
            yield entry
