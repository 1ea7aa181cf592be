"""Reads the commits of a timeline. A *commit* is an applied write-set or an applied restore."""

from __future__ import annotations

import io
import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.archive import ArchiveError, PointInTimeUnreachable
from raftdjango.formats.archive.files import BASE
from raftdjango.formats.archive.writing import is_restore
from raftdjango.formats.entries import ApplyResult, ApplyResultKind, encode_apply_result
from raftdjango.formats.entries import entry_pb2 as pb
from raftdjango.formats.entries.locked_rows import body_field
from raftdjango.utils.files.locations import DirectoryLocation

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Iterator

    from raftdjango.formats.archive import ArchiveFile, Timeline
    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.utils.files.progress import ProgressCallback

APPLIED = encode_apply_result(ApplyResult(ApplyResultKind.APPLIED))
"""The prefix of every successful apply result. Decoding the result would take much longer."""
_WRITE_SET = pb.Command.WRITE_SET_FIELD_NUMBER
_REPORT_EVERY = 256
PARALLEL_DOWNLOADS = 8


class Gap(NamedTuple):
    """Entries that could not be read."""

    until_ms: float
    """The time of the next readable entry."""
    reason: str


class Meter:
    """Reports the progress through an expected number of entries."""

    def __init__(self, progress: ProgressCallback, total: int) -> None:
        self._progress = progress
        self._total = total
        self._done = 0

    def __call__(self, entries: Iterable[FeedEntry]) -> Iterator[FeedEntry]:
        """Yield the entries, and count them as done."""
        for entry in entries:
            if not self._done % _REPORT_EVERY:
                self._progress(min(self._done, self._total), self._total)
            self._done += 1
            yield entry


def read_entries(timeline: Timeline, first: int, last: int, gaps: list[Gap]) -> Iterator[FeedEntry]:
    """Yield the readable entries from `first` to `last`, and add the others to `gaps`."""
    with closing(_download_ahead(timeline, first, last)) as downloads:
        downloaded = first - 1
        while first <= last:
            entries = timeline.entries(first, last)
            try:
                while first <= last:
                    if first > downloaded:
                        downloaded = next(downloads, last)
                    entry = next(entries)
                    first = entry.index + 1
                    yield entry
            except PointInTimeUnreachable as error:
                following = next((file for file in timeline.segments if file.first > first), None)
                gaps.append(Gap(following.earliest_ms if following else math.inf, str(error)))
                first = following.first if following else last + 1


def _download_ahead(timeline: Timeline, first: int, last: int) -> Generator[int]:
    """Download a few segments at a time in parallel, and yield the index at which they end.

    A day has hundreds of segments, and each takes several round trips to a bucket.
    """
    if isinstance(timeline.location, DirectoryLocation):
        return
    segments = [
        file
        for file, start in timeline.without_overlaps()
        if file.kind != BASE and start <= last and file.last >= first
    ]
    if len(segments) < PARALLEL_DOWNLOADS:
        return  # Each thread would first have to connect.
    with ThreadPoolExecutor(PARALLEL_DOWNLOADS) as pool:
        for start in range(0, len(segments), PARALLEL_DOWNLOADS):
            batch = segments[start : start + PARALLEL_DOWNLOADS]
            contents = pool.map(partial(_download, timeline), batch)
            timeline.downloads = dict(zip(batch, contents, strict=True))
            yield batch[-1].last


def _download(timeline: Timeline, segment: ArchiveFile) -> bytes:
    """Return a segment's verified content, or b"" to leave the error to the timeline."""
    content = io.BytesIO()
    with suppress(ArchiveError):
        if timeline.location.read(segment.name, content).hex().startswith(segment.checksum):
            return content.getvalue()
    return b""


def is_commit(entry: FeedEntry) -> bool:
    """Return whether an entry has changed the database's rows or tables, or could have."""
    if not (entry.command and entry.apply_result.startswith(APPLIED)):
        return False
    return body_field(entry.command) == _WRITE_SET or is_restore(entry)


def proposal_id_of(command: bytes) -> bytes:
    """Return the proposal id of an encoded command, which is its first field."""
    return command[2 : 2 + command[1]]


def first_entry_index(timeline: Timeline) -> int:
    """Return the log index at which the archived entries begin."""
    files = [*timeline.segments[:1], *(file for file in timeline.unusable if file.kind != BASE)]
    return min([timeline.start.last + 1, *(file.first for file in files)])


def last_entry_index(timeline: Timeline) -> int:
    """Return the log index at which the archive ends, even if its last file is unreadable."""
    return max(file.last for file in [timeline.end, *timeline.unusable])


def index_at(timeline: Timeline, time_ms: int) -> int:
    """Return the index of an archived entry such that no earlier entry is later than `time_ms`."""
    index = first_entry_index(timeline)
    for segment in timeline.segments:
        if segment.latest_ms >= time_ms:
            break
        index = max(index, segment.last + 1)
    return index


def gap_before(timeline: Timeline) -> list[Gap]:
    """Return a gap for the entries that precede the archive, unless it has the whole log."""
    if first_entry_index(timeline) <= 1:
        return []
    return [Gap(timeline.start.earliest_ms, "")]
