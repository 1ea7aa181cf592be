"""Merges a timeline's small segments, and prunes what is too old.

Both delete a file only after they have read what takes its place. So several machines may do this
at once, and may be killed at any point.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING

from raftdjango.archive import files
from raftdjango.archive.errors import ArchiveFileCorrupt, ArchiveFileMissing
from raftdjango.archive.writing import in_segments, write_segment

if TYPE_CHECKING:
    from collections import deque
    from collections.abc import Callable, Iterable, Iterator

    from raftdjango.archive.files import ArchiveFile
    from raftdjango.archive.timeline import Timeline
    from raftdjango.entries.feed import FeedEntry


def is_recent(piece: ArchiveFile) -> bool:
    """Return whether a segment is not a merged one."""
    return piece.name.rsplit("/", 2)[1] == files.RECENT


def unmerged(timeline: Timeline) -> list[ArchiveFile]:
    """Return the recent segments that have entries which no merged segment has."""
    merged = [each for each in timeline.segments if not is_recent(each)]
    recent = filter(is_recent, timeline.segments)
    return [each for each in recent if _covering(each, merged) is None]


def merge(
    timeline: Timeline, waiting: deque[ArchiveFile], *, machine: str, pause: Callable[[], object]
) -> Iterator[ArchiveFile]:
    """Write the entries of the waiting segments anew in large ones, and yield these."""
    while waiting:
        try:
            entries, after_ms = timeline.read_segment(waiting.popleft())
        except (ArchiveFileCorrupt, ArchiveFileMissing):
            continue
        for segment in in_segments(chain(entries, _after(entries[-1], timeline, waiting, pause))):
            yield write_segment(
                timeline, segment, after_ms=after_ms, machine=machine, directory=files.MERGED
            )
            after_ms = segment[-1].cluster_ms


def _after(
    last: FeedEntry, timeline: Timeline, waiting: deque[ArchiveFile], pause: Callable[[], object]
) -> Iterator[FeedEntry]:
    """Take segments for as long as they continue `last`, and yield their further entries."""
    while waiting and (piece := waiting[0]).first <= last.index + 1:
        pause()
        if piece.last > last.index:
            try:
                entries, after_ms = timeline.read_segment(piece)
            except (ArchiveFileCorrupt, ArchiveFileMissing):
                waiting.popleft()
                continue
            skipped = last.index + 1 - piece.first
            if (entries[skipped - 1].cluster_ms if skipped else after_ms) != last.cluster_ms:
                return
            last = entries[-1]
            yield from entries[skipped:]
        waiting.popleft()


def delete_merged(timeline: Timeline, pause: Callable[[], object]) -> None:
    """Delete the recent segments whose entries are all in merged ones that are listed and sound."""
    merged = [each for each in timeline.segments if not is_recent(each)]
    recent = sorted(filter(is_recent, timeline.segments), key=lambda each: each.last)
    sound: dict[ArchiveFile, bool] = {}
    for piece in recent[:-1]:  # The last one shows writers where the timeline ends.
        pause()
        if (covering := _covering(piece, merged)) is not None:
            sound |= {each: timeline.is_sound(each) for each in covering if each not in sound}
            if all(sound[each] for each in covering):
                timeline.place.delete(piece.name)


def _covering(piece: ArchiveFile, merged: Iterable[ArchiveFile]) -> list[ArchiveFile] | None:
    """Return merged segments that have all entries of `piece` between them, or None."""
    found, index = [], piece.first
    for each in merged:
        if each.first <= index <= each.last:
            found.append(each)
            if (index := each.last + 1) > piece.last:
                return found
    return None


def prune(
    timeline: Timeline, is_old: Callable[[ArchiveFile], bool], pause: Callable[[], object]
) -> ArchiveFile | None:
    """Delete all that is before the newest old base that is sound, and return that base."""
    everything = [*timeline.bases, *timeline.segments, *timeline.unusable]
    for base in [each for each in reversed(timeline.bases) if is_old(each)]:
        before = [each for each in everything if each.last < base.last]
        if before and not timeline.is_sound(base):
            continue
        for piece in before:  # The bases go first: each needs the entries after it.
            pause()
            timeline.place.delete(piece.name)
            timeline.unusable.pop(piece, None)
        timeline.bases = [each for each in timeline.bases if each.last >= base.last]
        timeline.segments = [each for each in timeline.segments if each.last >= base.last]
        return base
    return None
