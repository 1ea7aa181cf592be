"""Write this node's entries to the archive as segments, unless another node is already doing so.

Nodes do not elect a writer. Instead, each node polls the end of the archive. The node that wrote
the last segment keeps writing, and the others take over in turn if entries remain unarchived for
too long. This works regardless of whether the previous writer is down, partitioned or unable to
reach the storage. Committed entries are identical on every node, so concurrent writers merely
produce overlapping segments.

A cluster that runs on cloned disks, or on disks that were reverted to an earlier state, has the
same cluster id as the original but a different history. A node detects such a divergence by
comparing the cluster times of archived entries with those in its own log. If a timeline contains an
entry from a different history (a *foreign* entry), the node forks: it abandons that timeline and
starts a new one. `missing_writes.py` then reports any writes among the foreign entries.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.formats.archive import PointInTimeUnreachable, files
from raftdjango.formats.archive.errors import ArchiveFileCorrupt, ArchiveFileMissing
from raftdjango.formats.archive.missing_writes import mark_as_watched
from raftdjango.formats.archive.writing import split_into_segments, write_segment
from raftdjango.node.archiving.foreign_entries import ForeignEntries

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftdjango.formats.archive import Archive, ArchiveFile, Timeline
    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.node.archiving.feed import Feed

logger = logging.getLogger("raftdjango.node")

READ_BYTES_MAX = 2 * 1024 * 1024
"""Maximum number of log bytes to read at a time.

The limit is low because encoding a segment stalls the event loop.
"""
UNKNOWN_CLUSTER_MS = -1
"""A placeholder for the cluster time of the preceding entry, used if that entry is unavailable."""
CLAMP_MS_MAX = 24 * 3_600_000
"""Maximum amount by which a timestamp is increased to keep timestamps from going backward.

Without this limit, a single entry dated years in the future would freeze all later timestamps.
"""


class SegmentWriter:
    """Tracks the end of the cluster's timeline and appends segments to it.

    Only the archiver's segment thread may modify this object.
    """

    def __init__(self, archive: Archive, feed: Feed, *, cluster_id: bytes, machine: str) -> None:
        self._archive = archive
        self._feed = feed
        self._cluster_hex = cluster_id.hex()
        self._machine = machine
        self._start_after_index = feed.first_index - 1
        """If the timeline is empty, archiving starts after this log index."""
        self._checked_index = 0
        self._last_written: ArchiveFile | None = None
        self._gaps: set[tuple[int, int]] = set()
        """Ranges that other writers skipped, as (index before the gap, last missing index)."""
        self._compared_segments: set[ArchiveFile] = set()
        self._abandoned_numbers: set[int] = set()
        """Numbers of the timelines that this node has abandoned."""
        self._is_marked = False
        self.timeline_names: list[str] = []
        """Names of all timelines in the archive, as of this object's last listing."""
        self._timeline_numbers = self._list_timeline_numbers()
        self.timeline: Timeline = self._get_timeline(max(self._timeline_numbers, default=1))
        self.verified_index = 0
        """Index of the last archived entry that is known to match this node's log."""
        self.end: ArchiveFile | None = None
        """The segment that contains the last entry of the timeline."""
        self.recent_count = 0
        """Number of segments in the timeline's directory of recent segments."""
        self.restore_count = 0
        """Number of restores that this node has archived. Each restore requires a base backup."""

    @property
    def index(self) -> int:
        """The log index after which archiving should continue."""
        if self.end:
            return self.end.last
        return max(self._start_after_index, self._feed.first_index - 1)

    @property
    def is_writer(self) -> bool:
        """Whether this machine wrote the last segment of the timeline.

        Comparing machine names is not enough, because a clone of this machine has the same name.
        """
        end = self.end
        machine = files.sanitize_machine_name(self._machine)
        return end is not None and end.last == self.verified_index and end.machine == machine

    @property
    def is_timeline_uncertain(self) -> bool:
        """Whether this cluster has several timelines and the selected timeline is unverified."""
        return self.end is not None and not self.verified_index and len(self._timeline_numbers) > 1

    @property
    def would_leave_gap(self) -> bool:
        """Whether the next entry that the timeline needs is no longer available on this node."""
        return self.index + 1 < self._feed.first_index

    def is_up_to_date(self, due_index: int) -> bool:
        """Return whether the timeline ends with an entry of this node, at `due_index` or later."""
        if self.end and self._is_foreign(self.end):
            return False
        return due_index <= self.index <= self._feed.last_index

    def poll(self) -> None:
        """Find the end of the timeline, forking first if the timeline contains foreign entries."""
        while True:
            if not self.verified_index:
                self._select_timeline()
            segments = self._list_latest_segments()
            foreign_segment = self._compare_with_log(segments)
            if foreign_segment is None:
                break
            self._leave_foreign_timeline(foreign_segment.last)
        # Break ties by machine name, so that all nodes agree on which node is the writer.
        self.end = max(segments, key=lambda segment: (segment.last, segment.machine), default=None)
        self.verified_index = min(self.verified_index, self.end.last if self.end else 0)
        if self.verified_index:
            self._mark_timeline()
        else:
            self._is_marked = False  # The archive may have been emptied.

    def fork_if_diverged(self, *, has_all_entries: bool) -> None:
        """Determine why the archive is ahead of this node, and fork if the histories differ.

        Either this node is merely lagging, or its disk was reverted to an earlier state.
        If `has_all_entries` is true, this node has every committed entry and cannot be lagging.
        """
        index = self._feed.last_index
        if index == self._checked_index:
            return
        local_cluster_ms = self._feed.cluster_ms(index)
        if local_cluster_ms is None:
            return
        self.timeline.refresh()
        try:
            matches = next(self.timeline.entries(index, index)).cluster_ms == local_cluster_ms
        except PointInTimeUnreachable:
            if not has_all_entries:
                return
            matches = False
        if matches:
            self._checked_index = index
        else:
            self._leave_foreign_timeline(index)
            self.poll()

    def write(self, before_segment: Callable[[], None]) -> None:
        """Archive all entries in the feed that follow the end of the timeline.

        `before_segment` is called before each segment is written, and can raise to abort.
        """
        self._verify_end()
        after = self.index
        last = self._feed.last_index
        if self.would_leave_gap:
            logger.error(
                "Group %s: Entries %d to %d have not been archived and are not available on this "
                "node. The archive will have a gap unless another node can supply them.",
                self._archive.group,
                after + 1,
                self._feed.first_index - 1,
            )
            after = self._feed.first_index - 1
        previous_time_ms = self.end.latest_ms if self.end else 0
        for segment in self._write_range(after, last, before_segment, previous_time_ms):
            self.end = segment
            self._last_written = segment
            self.verified_index = segment.last

    def _verify_end(self) -> None:
        """Ensure that it is safe to append after a segment that another writer created."""
        while self.end is not None and self.end != self._last_written:
            if self.is_timeline_uncertain and self.would_leave_gap:
                # Readers cannot detect a change of history across a gap, so use a new timeline.
                self._fork(common_index_max=0)
            elif self._is_compacted_and_foreign(self.end):
                self._leave_foreign_timeline(self.end.last)
            elif self.timeline.is_intact(self.end):  # The writer may have crashed mid-upload.
                return
            self.poll()

    def _is_compacted_and_foreign(self, segment: ArchiveFile) -> bool:
        """Compare a segment that `poll()` could not compare, because the log begins after it."""
        if segment.last <= self.verified_index or segment.last >= self._feed.first_index:
            return False
        return ForeignEntries(self.timeline, self._feed).is_foreign_at(segment.last)

    def fill_gaps(self, before_segment: Callable[[], None]) -> None:
        """Archive the entries that other writers skipped, if they are available on this node."""
        gaps = sorted((after, last) for after, last in self._gaps if last < self.verified_index)
        for after, last in gaps:
            if self._feed.first_index <= after + 1:
                list(self._write_range(after, last, before_segment))
            self._gaps.remove((after, last))

    def _write_range(
        self, after: int, last: int, before_segment: Callable[[], None], previous_time_ms: int = 0
    ) -> Iterator[ArchiveFile]:
        """Archive the entries from `after + 1` to `last`. Yield each segment after writing it."""
        after_ms = self._feed.cluster_ms(after)
        if after_ms is None:
            after_ms = UNKNOWN_CLUSTER_MS
        while after < last:
            entries = self._feed.read(after, READ_BYTES_MAX)[: last - after]
            for batch in split_into_segments(_clamp_timestamps(previous_time_ms, entries)):
                before_segment()
                self._mark_timeline()
                segment = write_segment(
                    self.timeline, batch, after_ms=after_ms, machine=self._machine
                )
                after = segment.last
                after_ms = segment.cluster_ms
                previous_time_ms = batch[-1].time_ms
                if segment.kind == files.RESTORE:
                    self.restore_count += 1
                yield segment

    def _is_foreign(self, segment: ArchiveFile) -> bool:
        return self._feed.cluster_ms(segment.last) not in {None, segment.cluster_ms}

    def _compare_with_log(self, segments: list[ArchiveFile]) -> ArchiveFile | None:
        """Compare segments with the log, and advance `verified_index` past those that match.

        Return the first segment from a different history, or None if there is none. Checking only
        the last segment is not enough, because two diverged clusters may have written to the
        timeline concurrently.
        """
        self._compared_segments.intersection_update(segments)
        for segment in segments:
            if segment in self._compared_segments or segment.last > self._feed.last_index:
                continue
            local_cluster_ms = self._feed.cluster_ms(segment.last)
            if local_cluster_ms == segment.cluster_ms:
                self.verified_index = max(self.verified_index, segment.last)
            elif local_cluster_ms is not None:
                return segment
            self._compared_segments.add(segment)
        return None

    def _get_timeline(self, number: int) -> Timeline:
        return self._archive.timeline(f"{self._cluster_hex}-{number}")

    def _list_timeline_numbers(self) -> set[int]:
        self.timeline_names = self._archive.timeline_names()
        parts = [name.partition("-") for name in self.timeline_names]
        return {int(number) for cluster_hex, _, number in parts if cluster_hex == self._cluster_hex}

    def _select_timeline(self) -> None:
        """Switch to the newest timeline, if any, whose last entry matches this node's log."""
        self._timeline_numbers = self._list_timeline_numbers()
        candidates = self._timeline_numbers - self._abandoned_numbers
        if candidates <= {self.timeline.number}:
            return
        for number in sorted(candidates, reverse=True):
            timeline = self._get_timeline(number)
            recent = timeline.list_files(files.RECENT)
            end = max(recent, key=lambda segment: segment.last, default=None)
            if end is not None and self._feed.cluster_ms(end.last) == end.cluster_ms:
                if timeline.name != self.timeline.name:
                    self._switch_to(timeline)
                return

    def _switch_to(self, timeline: Timeline) -> None:
        self.timeline = timeline
        self.end = None
        self._last_written = None
        self.verified_index = 0
        self._checked_index = 0
        self._is_marked = False
        self._gaps.clear()

    def _mark_timeline(self) -> None:
        if not self._is_marked:
            mark_as_watched(self.timeline)
            self._is_marked = True

    def _list_latest_segments(self) -> list[ArchiveFile]:
        """Return the recent segments, or the merged segments if there are no recent segments."""
        recent = self.timeline.list_files(files.RECENT)
        self.recent_count = len(recent)
        self._record_gaps(recent)
        segments = recent or self.timeline.list_files(files.MERGED)
        written = self._last_written
        if (
            written
            and all(segment.last < written.last for segment in segments)
            and self._is_stored(written)
        ):
            segments.append(written)  # The storage's listing does not include this segment yet.
        return segments

    def _record_gaps(self, recent: list[ArchiveFile]) -> None:
        covered_index = self.end.last if self.end and self.end in recent else None
        for segment in recent:
            if covered_index is not None and segment.first > covered_index + 1:
                self._gaps.add((covered_index, segment.first - 1))
            covered_index = max(covered_index or 0, segment.last)

    def _is_stored(self, segment: ArchiveFile) -> bool:
        return segment not in self.timeline.unusable and self.timeline.location.exists(segment.name)

    def _leave_foreign_timeline(self, foreign_index: int) -> None:
        """Fork, because the timeline's entry at `foreign_index` is not this node's."""
        # The mark comes first, so that no crash can leave the timeline's writes unreported. But a
        # lagging node may have guessed one of several timelines, which its cluster has never used.
        if self.verified_index or len(self._timeline_numbers) == 1:
            self._mark_timeline()
        # Start where the histories diverged. The entries since then may include writes, which
        # could otherwise be lost unnoticed in another rollback.
        foreign = ForeignEntries(self.timeline, self._feed)
        for segment in foreign.segments()[:1]:
            with suppress(ArchiveFileCorrupt, ArchiveFileMissing):
                foreign_index = min(
                    [foreign_index, *(item.index for item in foreign.read(segment))]
                )
        self._fork(foreign_index - 1)

    def _fork(self, common_index_max: int) -> None:
        """Start a new timeline because this node's history differs from the archived history.

        `common_index_max` is the highest index at which the two histories may still agree.
        """
        previous = self.timeline
        self._abandoned_numbers.add(previous.number)
        self._switch_to(self._get_timeline(max(self._abandoned_numbers) + 1))
        self._start_after_index = min(common_index_max, self._feed.last_index - 1)
        logger.warning(
            "Group %s: Archive timeline %s does not match this node's log. Either the disks were "
            "reverted to an earlier state, or a clone of this cluster is writing to the same "
            "archive. This node is switching to timeline %s.",
            self._archive.group,
            previous.name,
            self.timeline.name,
        )


def _clamp_timestamps(previous_time_ms: int, entries: Iterable[FeedEntry]) -> Iterator[FeedEntry]:
    """Keep timestamps from going backward by repeating the previous timestamp where necessary."""
    for entry in entries:
        if 0 < previous_time_ms - entry.time_ms <= CLAMP_MS_MAX:
            yield replace(entry, time_ms=previous_time_ms)
        else:
            previous_time_ms = entry.time_ms
            yield entry
