"""Read a timeline's base backups and segments, and determine which points can be restored.

A log index is *reachable* if the timeline has a base backup at or before that index, and every
entry between the two is archived and can be replayed. A cluster whose log begins at index 1 has
started empty, so an empty database stands in for its first base backup until that is uploaded.
"""

from __future__ import annotations

import gzip
import io
import re
import zlib
from bisect import bisect_right
from copy import copy
from dataclasses import dataclass
from datetime import datetime
from typing import IO, TYPE_CHECKING, NamedTuple

from raftdjango.formats.archive import files
from raftdjango.formats.archive.errors import ArchiveError, ArchiveFileCorrupt, ArchiveFileMissing
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.locations import CHUNK_BYTES
from raftdjango.utils.files.progress import no_progress
from raftdjango.utils.files.temporary import temporary_file

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.formats.archive.files import ArchiveFile
    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.utils.files.locations import Location
    from raftdjango.utils.files.progress import ProgressCallback

SITE_DIRECTORY = "site"
"""Subdirectory for the marker files that identify a timeline's site.

Each file is named after the cluster id of the site's main database.
"""


@dataclass(frozen=True, slots=True)
class PointInTime:
    """A position in a timeline, identifying the state of the database just after an entry."""

    timeline: Timeline
    index: int
    time_ms: int

    def __str__(self) -> str:
        return f"entry {self.index} at {local_time(self.time_ms)}"


class Span(NamedTuple):
    """A contiguous range of log indexes, with the Unix times of its first and last entries."""

    first: int
    last: int
    first_ms: int
    last_ms: int


class PointInTimeUnreachable(ArchiveError):
    """The requested point in time cannot be restored from the archive.

    `latest` is the closest earlier point that can be restored, or None if there is no such point.
    """

    def __init__(self, reason: str, latest: PointInTime | None) -> None:
        if latest:
            super().__init__(f"{reason} The closest earlier restore point is {latest}.")
        else:
            super().__init__(f"{reason} No earlier restore point is available in this timeline.")
        self.latest = latest


class Timeline:
    """The base backups and segments of one history of a database.

    The file listing is cached until the next `refresh()`. This class is not thread-safe.
    """

    def __init__(self, location: Location, group: str, name: str) -> None:
        self.location = location
        self.name = name
        """The hexadecimal cluster id and the timeline number, separated by a hyphen."""
        self.path = f"{group}/{name}"
        self.bases: list[ArchiveFile] = []
        self.segments: list[ArchiveFile] = []
        """The segments, sorted by log index. Their ranges may overlap."""
        self.unusable: dict[ArchiveFile, ArchiveError] = {}
        """The error for each unreadable file. `bases` and `segments` exclude these files."""
        self.downloads: dict[ArchiveFile, bytes] = {}
        """Segments that the caller has downloaded and verified, until they are read."""

    @property
    def cluster_id(self) -> bytes:
        """The id of the cluster that wrote the timeline."""
        return bytes.fromhex(self.name.partition("-")[0])

    @property
    def number(self) -> int:
        """The timeline number, which increases each time the cluster's history forks."""
        return int(self.name.partition("-")[2])

    def list_files(self, directory: str) -> list[ArchiveFile]:
        """List a subdirectory in sorted order, skipping files that are known to be unusable."""
        path = f"{self.path}/{directory}"
        _, file_names = self.location.list(path)
        parsed = (files.parse_name(f"{path}/{name}") for name in file_names)
        return sorted(file for file in parsed if file and file not in self.unusable)

    def refresh(self) -> None:
        """Reload the lists of segments and base backups from storage."""
        # List recent segments first. A merged segment is written before its sources are deleted,
        # so in this order a concurrent merge cannot hide any entries.
        self.segments = sorted([*self.list_files(files.RECENT), *self.list_files(files.MERGED)])
        self.bases = self.list_files(files.BASES)

    def marks(self) -> set[bytes]:
        """Return the cluster ids that writers have recorded with `mark()`."""
        _, names = self.location.list(f"{self.path}/{SITE_DIRECTORY}")
        return {bytes.fromhex(name) for name in names if re.fullmatch("[0-9a-f]{32}", name)}

    def mark(self, cluster_id: bytes) -> None:
        """Record which site the timeline belongs to.

        `cluster_id` is the cluster id of the site's main database.
        """
        name = f"{self.path}/{SITE_DIRECTORY}/{cluster_id.hex()}"
        if not self.location.exists(name):
            self.location.save(name, io.BytesIO(b"\n"))

    # -- Metadata derived from file names ------------------------------------------------------

    @property
    def has_external_data(self) -> bool:
        """Whether the database may contain data that did not come from this timeline's entries.

        This is the case if the timeline starts after log index 1 or contains a restore. The
        timeline must not be empty.
        """
        # Include the unusable files, so that the result does not depend on earlier reads.
        all_files = [*self.bases, *self.segments, *self.unusable]
        if min(all_files).first > 1:
            return True
        return any(file.kind == files.RESTORE for file in all_files)

    @property
    def start(self) -> ArchiveFile:
        """The file that contains the first entry. The timeline must not be empty."""
        return min([*self.bases, *self.segments])

    @property
    def end(self) -> ArchiveFile:
        """The file that contains the last entry. The timeline must not be empty."""
        return max([*self.bases, *self.segments], key=lambda file: file.last)

    def times(self) -> tuple[int, int]:
        """Return the Unix times of the first and last entries. The timeline must not be empty."""
        return self.start.earliest_ms, self.end.latest_ms

    def spans(self) -> list[Span]:
        """Return the ranges that the base backups reach, assuming that unread files are intact."""
        spans: list[Span] = []
        for span in self._span_of_each_base():
            if spans and span.first <= spans[-1].last + 1:
                if span.last > spans[-1].last:
                    spans[-1] = spans[-1]._replace(last=span.last, last_ms=span.last_ms)
            else:
                spans.append(span)
        return spans

    def bases_for(self, index: int) -> list[ArchiveFile]:
        """Return the base backups from which a log index is reachable, newest first."""
        base_spans = zip(self.bases, self._span_of_each_base(), strict=True)
        return [base for base, span in base_spans if span.first <= index <= span.last][::-1]

    def is_reachable(self, index: int) -> bool:
        """Return whether the database can be rebuilt as of a log index."""
        if span := self._span_without_base():
            return span.first <= index <= span.last
        return bool(self.bases_for(index))

    def last_span(self) -> Span | None:
        """Return the last range of reachable log indexes, or None if nothing is reachable."""
        return self._span_without_base() or max(self.spans(), default=None)

    def _span_without_base(self) -> Span | None:
        """Return the range that can be replayed on an empty database, if there is no base yet."""
        if self.bases or any(file.kind == files.BASE for file in self.unusable):
            return None
        return next((run for run in self._replayable_runs() if run.first == 1), None)

    def _span_of_each_base(self) -> Iterator[Span]:
        """Yield, for each base backup, the range of log indexes that are reachable from it."""
        runs = self._replayable_runs()
        for base in self.bases:
            span = Span(base.last, base.last, base.latest_ms, base.latest_ms)
            position = bisect_right(runs, base.last + 1, key=lambda run: run.first)
            if position and runs[position - 1].last > base.last:
                run = runs[position - 1]
                span = span._replace(last=run.last, last_ms=run.last_ms)
            yield span

    def _replayable_runs(self) -> list[Span]:
        """Return the contiguous ranges of replayable entries. A gap or a restore ends a range."""
        runs: list[Span] = []
        for segment in self.segments:
            last = segment.last_replayable
            if not runs or segment.first > runs[-1].last + 1:
                runs.append(Span(segment.first, last, segment.earliest_ms, segment.latest_ms))
            elif last > runs[-1].last:
                runs[-1] = runs[-1]._replace(last=last, last_ms=segment.latest_ms)
        return runs

    # -- Finding a point in time ---------------------------------------------------------------

    def latest(self, at_most: int | None = None) -> PointInTime | None:
        """Return the latest reachable point. If given, `at_most` is the maximum log index."""
        for span in reversed(self.spans()):
            if at_most is None or span.last <= at_most:
                return PointInTime(self, span.last, span.last_ms)
            if span.first <= at_most:
                try:
                    return self.at_index(at_most)
                except PointInTimeUnreachable as error:
                    return error.latest
        return None

    def at_index(self, index: int) -> PointInTime:
        """Return the point just after an entry, or raise `PointInTimeUnreachable`."""
        self.check_reachable(index)
        for base in self.bases:
            if base.last == index:
                return PointInTime(self, index, base.latest_ms)
        return PointInTime(self, index, next(self.entries(index, index)).time_ms)

    def without_overlaps(self) -> Iterator[tuple[ArchiveFile, int]]:
        """Yield files in log order, each with the first index that no earlier file covers.

        Files that are entirely covered by earlier files are skipped.
        """
        covered_index = -1
        all_files = [*self.segments, *self.bases]
        for file in sorted(all_files, key=lambda file: (file.first, -file.last)):
            if file.last > covered_index:
                yield file, max(file.first, covered_index + 1)
                covered_index = file.last

    def check_reachable(self, index: int) -> None:
        """Raise `PointInTimeUnreachable` if a log index is not reachable."""
        if self.is_reachable(index):
            return
        span_ends = [span.last for span in self.spans() if span.last < index]
        first_unreachable = span_ends[-1] + 1 if span_ends else index
        raise self.unreachable_error(first_unreachable, requested_index=index)

    def unreachable_error(self, index: int, requested_index: int = 0) -> PointInTimeUnreachable:
        """Return an exception that explains why `index` is the first unreachable entry.

        `requested_index` is the index that the caller was trying to reach from a base backup, if
        any.
        """
        file_errors = [
            str(error)
            for file, error in self.unusable.items()
            if file.first <= index <= file.last or (file.kind == files.BASE and requested_index)
        ]
        if file_errors:
            reason = " ".join(file_errors)
        else:
            reason = self._describe_gap(index, requested_index)
        return PointInTimeUnreachable(reason, self.latest(index - 1))

    def _describe_gap(self, index: int, requested_index: int) -> str:
        """Return a message that describes what is missing from the archive at `index`."""
        starts = [file.first for file in [*self.segments, *self.bases] if file.last >= index]
        if not starts:
            return f"The archive ends before entry {requested_index or index}."
        next_start = min(starts)
        if next_start > index:
            return f"Entries {index} to {next_start - 1} are missing from timeline {self.path}."
        if not self._segments_containing(index):
            return f"Entry {index} is missing from timeline {self.path}."
        if any(segment.last == index > segment.last_replayable for segment in self.segments):
            return (
                f"Entry {index} restored the database, but the corresponding base backup is "
                f"missing from timeline {self.path}."
            )
        return f"Timeline {self.path} has no base backup from which entry {index} can be restored."

    def _segments_containing(self, index: int) -> list[ArchiveFile]:
        return [segment for segment in self.segments if segment.first <= index <= segment.last]

    # -- Reading files -------------------------------------------------------------------------

    def entries(self, first: int, last: int) -> Iterator[FeedEntry]:
        """Yield the entries from `first` to `last`, inclusive.

        Raise `PointInTimeUnreachable` on reaching an entry that is missing or unreadable.
        """
        base_times = (base.cluster_ms for base in self.bases if base.last == first - 1)
        after_ms = next(base_times, files.UNKNOWN_TIME_MS)
        while first <= last:
            entries = self._read_from(first, after_ms)[: last - first + 1]
            first = entries[-1].index + 1
            after_ms = entries[-1].cluster_ms
            yield from entries

    def _read_from(self, index: int, after_ms: int) -> list[FeedEntry]:
        """Return the entries from `index` to the end of a segment that contains it.

        `after_ms` is the cluster time of the preceding entry, or -1 if it is unknown. Segments
        that record a different time for that entry belong to a different history and are skipped.
        """
        foreign_segments: list[ArchiveFile] = []
        while True:
            candidates = [
                file for file in self._segments_containing(index) if file not in foreign_segments
            ]
            if not candidates:
                raise self._no_segment_error(index, foreign_segments)
            segment = max(candidates, key=lambda file: file.last)
            try:
                entries, previous_ms = self.read_segment(segment)
            except ArchiveFileMissing:
                self.refresh()  # A writer may have merged the segment into a larger one.
                continue
            except ArchiveFileCorrupt:
                continue
            offset = index - segment.first
            if offset:
                previous_ms = entries[offset - 1].cluster_ms
            if files.UNKNOWN_TIME_MS in {previous_ms, after_ms} or previous_ms == after_ms:
                return entries[offset:]
            foreign_segments.append(segment)

    def _no_segment_error(
        self, index: int, foreign_segments: list[ArchiveFile]
    ) -> PointInTimeUnreachable:
        if not foreign_segments:
            return self.unreachable_error(index)
        return PointInTimeUnreachable(
            f"The archive file {foreign_segments[0].name} belongs to a different history than the "
            "entries that precede it.",
            self.latest(index - 1),
        )

    def read_segment(self, segment: ArchiveFile) -> tuple[list[FeedEntry], int]:
        """Return a segment's entries and the preceding entry's cluster time (-1 if unknown)."""
        content = io.BytesIO(self.downloads.pop(segment, b""))
        if not content.getvalue():
            self.check(segment, content)
        try:
            return files.decode_segment(segment, content.getvalue())
        except ArchiveFileCorrupt as error:
            self._mark_unusable(segment, error)
            raise

    def fetch_base(self, index: int, path: Path, progress: ProgressCallback = no_progress) -> int:
        """Extract the newest intact base backup from which `index` is reachable.

        Write the database to `path` and return the log index of the base backup, which is 0 for an
        empty database.
        """
        while True:
            self.check_reachable(index)
            if not self.bases:
                unsynced.open_file(path, "wb").close()
                return 0
            base = self.bases_for(index)[0]
            try:
                with temporary_file(path.parent) as compressed:
                    self.check(base, compressed)
                    _decompress(compressed, path, progress)
            except (ArchiveFileMissing, ArchiveFileCorrupt):
                continue
            except (OSError, EOFError, zlib.error) as error:
                raise ArchiveError(f"Cannot extract {base.name} to {path}: {error}.") from error
            return base.last

    def check(self, file: ArchiveFile, into: IO[bytes] | None = None) -> None:
        """Verify a file's checksum, optionally copying its content to `into`.

        On failure, mark the file as unusable and raise `ArchiveFileMissing` or
        `ArchiveFileCorrupt`.
        """
        try:
            digest = self.location.read(file.name, into)
            if not digest.hex().startswith(file.checksum):
                raise ArchiveFileCorrupt(
                    f"The archive file {file.name} is corrupt: its checksum does not match."
                )
        except (ArchiveFileMissing, ArchiveFileCorrupt) as error:
            self._mark_unusable(file, error)
            raise

    def is_intact(self, file: ArchiveFile) -> bool:
        """Return whether a file exists and matches its checksum. This reads the entire file."""
        try:
            self.check(file)
        except (ArchiveFileMissing, ArchiveFileCorrupt):
            return False
        return True

    def _mark_unusable(self, file: ArchiveFile, error: ArchiveError) -> None:
        # Copy the exception to drop its traceback, which would keep the file's content in memory.
        self.unusable[file] = copy(error)
        self.segments = [segment for segment in self.segments if segment != file]
        self.bases = [base for base in self.bases if base != file]


def _decompress(compressed: IO[bytes], path: Path, progress: ProgressCallback) -> None:
    size = compressed.tell()
    compressed.seek(0)
    with (
        gzip.GzipFile(fileobj=compressed, mode="rb") as source,
        unsynced.open_file(path, "wb") as target,
    ):
        while chunk := source.read(CHUNK_BYTES):
            target.write(chunk)
            progress(compressed.tell(), size)


def local_time(time_ms: int) -> str:
    """Format a Unix time in the project's time zone, including the UTC offset."""
    return datetime.fromtimestamp(time_ms / 1000).astimezone().isoformat(" ", "seconds")
