"""Merge a timeline's small segments and prune files that are past the retention period.

A file is deleted only after its replacement has been read back and verified. These operations can
therefore run on several machines concurrently and can safely be interrupted at any point.

The `check_stop` callback is called between files. It can raise an exception to abort the operation.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING

from raftdjango.formats.archive import files
from raftdjango.formats.archive.errors import ArchiveFileCorrupt, ArchiveFileMissing
from raftdjango.formats.archive.writing import split_into_segments, write_segment

if TYPE_CHECKING:
    from collections import deque
    from collections.abc import Callable, Iterable, Iterator

    from raftdjango.formats.archive.files import ArchiveFile
    from raftdjango.formats.archive.timeline import Timeline
    from raftdjango.formats.entries.feed import FeedEntry


def is_recent(segment: ArchiveFile) -> bool:
    """Return whether a segment is in the directory of recent (unmerged) segments."""
    return segment.name.rsplit("/", 2)[1] == files.RECENT


def unmerged_segments(timeline: Timeline) -> list[ArchiveFile]:
    """Return the recent segments that are not fully covered by merged segments."""
    merged = _merged_segments(timeline)
    recent = filter(is_recent, timeline.segments)
    return [segment for segment in recent if _find_covering_segments(segment, merged) is None]


def _merged_segments(timeline: Timeline) -> list[ArchiveFile]:
    return [segment for segment in timeline.segments if not is_recent(segment)]


def merge(
    timeline: Timeline,
    pending: deque[ArchiveFile],
    *,
    machine: str,
    check_stop: Callable[[], object],
) -> Iterator[ArchiveFile]:
    """Combine the segments in `pending` into larger segments, and yield each new file."""
    while pending:
        try:
            entries, after_ms = timeline.read_segment(pending.popleft())
        except (ArchiveFileCorrupt, ArchiveFileMissing):
            continue
        continuation = _read_continuation(entries[-1], timeline, pending, check_stop)
        for batch in split_into_segments(chain(entries, continuation)):
            yield write_segment(
                timeline, batch, after_ms=after_ms, machine=machine, directory=files.MERGED
            )
            after_ms = batch[-1].cluster_ms


def _read_continuation(
    last_entry: FeedEntry,
    timeline: Timeline,
    pending: deque[ArchiveFile],
    check_stop: Callable[[], object],
) -> Iterator[FeedEntry]:
    """Yield the entries that follow `last_entry`, consuming segments from `pending`.

    Stop at a gap or at a segment that belongs to a different history.
    """
    while pending and pending[0].first <= last_entry.index + 1:
        segment = pending[0]
        check_stop()
        if segment.last > last_entry.index:
            try:
                entries, after_ms = timeline.read_segment(segment)
            except (ArchiveFileCorrupt, ArchiveFileMissing):
                pending.popleft()
                continue
            overlap = last_entry.index + 1 - segment.first
            previous_ms = entries[overlap - 1].cluster_ms if overlap else after_ms
            if previous_ms != last_entry.cluster_ms:
                return
            last_entry = entries[-1]
            yield from entries[overlap:]
        pending.popleft()


def delete_merged(timeline: Timeline, check_stop: Callable[[], object]) -> None:
    """Delete the recent segments that are fully covered by intact merged segments."""
    merged = _merged_segments(timeline)
    recent = sorted(filter(is_recent, timeline.segments), key=lambda segment: segment.last)
    is_intact_by_file: dict[ArchiveFile, bool] = {}
    # Keep the newest segment, which writers use to find the end of the timeline.
    for segment in recent[:-1]:
        check_stop()
        replacements = _find_covering_segments(segment, merged)
        if replacements is None:
            continue
        for replacement in replacements:
            if replacement not in is_intact_by_file:
                is_intact_by_file[replacement] = timeline.is_intact(replacement)
        if all(is_intact_by_file[replacement] for replacement in replacements):
            timeline.location.delete(segment.name)


def _find_covering_segments(
    segment: ArchiveFile, merged: Iterable[ArchiveFile]
) -> list[ArchiveFile] | None:
    """Return merged segments that together contain every entry of `segment`, or None."""
    covering = []
    next_index = segment.first
    for candidate in merged:
        if candidate.first <= next_index <= candidate.last:
            covering.append(candidate)
            next_index = candidate.last + 1
            if next_index > segment.last:
                return covering
    return None


def prune(
    timeline: Timeline,
    is_expired: Callable[[ArchiveFile], bool],
    is_intact: Callable[[ArchiveFile], bool],
    check_stop: Callable[[], object],
) -> ArchiveFile | None:
    """Find the newest base backup that is both expired and intact, and delete all earlier files.

    Return that base backup, or None if there is no such backup. The newest two base backups are
    always kept, so that a restore can fall back to the older backup if the newer is corrupt.
    """
    # Base backups are deleted first, because each depends on the segments that follow it.
    all_files = [*timeline.bases, *timeline.segments, *timeline.unusable]
    expired_bases = [base for base in reversed(timeline.bases[:-1]) if is_expired(base)]
    for base in expired_bases:
        obsolete_files = [file for file in all_files if file.last < base.last]
        if obsolete_files and not is_intact(base):
            continue
        for file in obsolete_files:
            check_stop()
            timeline.location.delete(file.name)
            timeline.unusable.pop(file, None)
        _remove_from_listing(timeline, base.last)
        return base
    return None


def _remove_from_listing(timeline: Timeline, index: int) -> None:
    """Remove the files that end before `index` from the timeline's cached listing."""
    timeline.bases = [base for base in timeline.bases if base.last >= index]
    timeline.segments = [segment for segment in timeline.segments if segment.last >= index]
