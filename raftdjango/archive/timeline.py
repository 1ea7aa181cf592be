"""Reads one history of one database: which moments can be reached, their bases and entries."""

from __future__ import annotations

import gzip
import io
import re
import zlib
from bisect import bisect_right
from copy import copy
from dataclasses import dataclass
from datetime import datetime
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, NamedTuple

from raftdjango.archive import files
from raftdjango.archive.errors import ArchiveError, ArchiveFileCorrupt, ArchiveFileMissing
from raftdjango.fileio.locations import CHUNK_BYTES, PRIVATE_MODE
from raftdjango.fileio.progress import no_progress

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.archive.files import ArchiveFile
    from raftdjango.entries.feed import FeedEntry
    from raftdjango.fileio.locations import Location
    from raftdjango.fileio.progress import Progress

SITE = "site"
"""The folder of a timeline whose files are named after the cluster of the site's main database."""


@dataclass(frozen=True, slots=True)
class Moment:
    """The state of the database after one entry."""

    timeline: Timeline
    index: int
    time_ms: int

    def __str__(self) -> str:
        return f"entry {self.index} of {local_time(self.time_ms)}"


class Span(NamedTuple):
    """Consecutive moments that can all be reached."""

    first: int
    last: int
    first_ms: int
    last_ms: int


class MomentMissing(ArchiveError):
    """A moment cannot be reached. `latest` is the last one before it that can, if there is any."""

    def __init__(self, reason: str, latest: Moment | None) -> None:
        reached = f"The latest earlier moment that can be reached is {latest}."
        super().__init__(f"{reason} {reached if latest else 'No earlier moment can be reached.'}")
        self.latest = latest


class Timeline:
    """The files of one history, as of the last `refresh()`. One thread at a time may use it."""

    def __init__(self, place: Location, group: str, name: str) -> None:
        self.place = place
        self.name = name
        """The cluster's id in hexadecimal digits, a hyphen, and a number that a fork raises."""
        self.path = f"{group}/{name}"
        self.bases: list[ArchiveFile] = []
        self.segments: list[ArchiveFile] = []
        """In the order of their entries. They may overlap."""
        self.unusable: dict[ArchiveFile, ArchiveError] = {}
        """What is wrong with each piece that could not be read. The two lists leave these out."""

    @property
    def cluster_id(self) -> bytes:
        """The id of the cluster that wrote the timeline."""
        return bytes.fromhex(self.name.partition("-")[0])

    @property
    def number(self) -> int:
        """The number that a fork raises."""
        return int(self.name.partition("-")[2])

    def listed(self, directory: str) -> list[ArchiveFile]:
        """Return the pieces that one of the folders has now."""
        path = f"{self.path}/{directory}"
        found = (files.parse_name(f"{path}/{name}") for name in self.place.list(path)[1])
        return sorted(each for each in found if each and each not in self.unusable)

    def refresh(self) -> None:
        """List the files anew."""
        # A merged segment is written before its parts are deleted, so this order misses nothing.
        self.segments = sorted([*self.listed(files.RECENT), *self.listed(files.MERGED)])
        self.bases = self.listed(files.BASES)

    def marks(self) -> set[bytes]:
        """Return the ids that the main database's cluster has had on the writers' machines."""
        names = self.place.list(f"{self.path}/{SITE}")[1]
        return {bytes.fromhex(name) for name in names if re.fullmatch("[0-9a-f]{32}", name)}

    def mark(self, cluster_id: bytes) -> None:
        """Note that the timeline belongs to the site whose main database has this cluster."""
        if not self.place.exists(name := f"{self.path}/{SITE}/{cluster_id.hex()}"):
            self.place.save(name, io.BytesIO(b"\n"))

    # -- what the names tell -------------------------------------------------------------------

    @property
    def was_filled(self) -> bool:
        """Whether the timeline has a restore, or starts after log index 1. It must not be empty."""
        return self.start.first > 1 or any(each.kind == files.RESTORE for each in self.segments)

    @property
    def start(self) -> ArchiveFile:
        """The piece with the first entry. There must be a piece."""
        return min([*self.bases, *self.segments])

    @property
    def end(self) -> ArchiveFile:
        """The piece with the last entry. There must be a piece."""
        return max([*self.bases, *self.segments], key=lambda each: each.last)

    def times(self) -> tuple[int, int]:
        """Return the times of the first and the last entry. There must be a piece."""
        return self.start.earliest_ms, self.end.latest_ms

    def spans(self) -> list[Span]:
        """Return the moments that can be reached, if no further piece is damaged."""
        spans: list[Span] = []
        for span in self._from_each_base():
            if spans and span.first <= spans[-1].last + 1:
                if span.last > spans[-1].last:
                    spans[-1] = spans[-1]._replace(last=span.last, last_ms=span.last_ms)
            else:
                spans.append(span)
        return spans

    def bases_for(self, index: int) -> list[ArchiveFile]:
        """Return the bases from which an entry can be reached, the newest first."""
        reach = zip(self.bases, self._from_each_base(), strict=True)
        return [base for base, span in reach if span.first <= index <= span.last][::-1]

    def _from_each_base(self) -> Iterator[Span]:
        runs: list[Span] = []
        for each in self.segments:
            if not runs or each.first > runs[-1].last + 1:
                runs.append(Span(each.first, each.replayable, each.earliest_ms, each.latest_ms))
            elif each.replayable > runs[-1].last:
                runs[-1] = runs[-1]._replace(last=each.replayable, last_ms=each.latest_ms)
        for base in self.bases:
            at = bisect_right(runs, base.last + 1, key=lambda run: run.first)
            own = Span(base.last, base.last, base.latest_ms, base.latest_ms)
            end = runs[at - 1] if at and runs[at - 1].last > base.last else own
            yield own._replace(last=end.last, last_ms=end.last_ms)

    # -- finding a moment ----------------------------------------------------------------------

    def latest(self, at_most: int | None = None) -> Moment | None:
        """Return the last moment that can be reached, up to the entry `at_most`."""
        for span in reversed(self.spans()):
            if at_most is None or span.last <= at_most:
                return Moment(self, span.last, span.last_ms)
            if span.first <= at_most:
                try:
                    return self.at_index(at_most)
                except MomentMissing as missing:
                    return missing.latest
        return None

    def at_index(self, index: int) -> Moment:
        """Return the moment after an entry, or raise `MomentMissing`."""
        self.check_reachable(index)
        for base in self.bases:
            if base.last == index:
                return Moment(self, index, base.latest_ms)
        return Moment(self, index, next(self.entries(index, index)).time_ms)

    def without_overlaps(self) -> Iterator[tuple[ArchiveFile, int]]:
        """Yield pieces in order, each with its first entry that no earlier one has."""
        done = -1
        for piece in sorted([*self.segments, *self.bases], key=lambda p: (p.first, -p.last)):
            if piece.last > done:
                yield piece, max(piece.first, done + 1)
                done = piece.last

    def check_reachable(self, index: int) -> None:
        """Raise `MomentMissing` unless a base leads to this entry."""
        if self.bases_for(index):
            return
        ends = [span.last for span in self.spans() if span.last < index]
        raise self.missing(ends[-1] + 1 if ends else index, wanted=index)

    def missing(self, index: int, wanted: int = 0) -> MomentMissing:
        """Return the error for the first entry that cannot be reached."""
        later = [each.first for each in [*self.segments, *self.bases] if each.last >= index]
        wrong = [
            str(error)
            for piece, error in self.unusable.items()
            if piece.first <= index <= piece.last or (piece.kind == files.BASE and wanted)
        ]
        if wrong:
            reason = " ".join(wrong)
        elif not later:
            reason = f"The archive ends before entry {wanted or index}."
        elif (following := min(later)) > index:
            reason = f"The entries {index} to {following - 1} are missing in {self.path}."
        elif not any(each.first <= index <= each.last for each in self.segments):
            reason = f"Entry {index} is missing in {self.path}."
        elif any(each.last == index > each.replayable for each in self.segments):
            reason = f"Entry {index} is a restore, and its base copy is missing in {self.path}."
        else:
            reason = f"{self.path} has no base copy from which entry {index} can be reached."
        return MomentMissing(reason, self.latest(index - 1))

    # -- reading -------------------------------------------------------------------------------

    def entries(self, first: int, last: int) -> Iterator[FeedEntry]:
        """Yield the entries from `first` to `last`. Raise `MomentMissing` where one is lacking."""
        after_ms = next((base.cluster_ms for base in self.bases if base.last == first - 1), -1)
        while first <= last:
            entries = self._entries_from(first, after_ms)[: last - first + 1]
            first, after_ms = entries[-1].index + 1, entries[-1].cluster_ms
            yield from entries

    def _entries_from(self, index: int, after_ms: int) -> list[FeedEntry]:
        """Return entries from `index` on that follow an entry of the cluster time `after_ms`."""
        foreign: list[ArchiveFile] = []
        while True:
            found = [p for p in self.segments if p.first <= index <= p.last and p not in foreign]
            if not found and foreign:
                reason = f"{foreign[0].name} belongs to another history than the entries before it."
                raise MomentMissing(reason, self.latest(index - 1))
            if not found:
                raise self.missing(index)
            piece = max(found, key=lambda each: each.last)
            try:
                entries, before_ms = self.read_segment(piece)
            except ArchiveFileMissing:
                self.refresh()  # A writer has merged it into a larger one.
                continue
            except ArchiveFileCorrupt:
                continue
            if skipped := index - piece.first:
                before_ms = entries[skipped - 1].cluster_ms
            if -1 in {before_ms, after_ms} or before_ms == after_ms:
                return entries[skipped:]
            foreign.append(piece)

    def read_segment(self, piece: ArchiveFile) -> tuple[list[FeedEntry], int]:
        """Return a segment's entries, and the cluster time of the one before them, or -1."""
        file = io.BytesIO()
        self.check(piece, file)
        try:
            return files.decode_segment(piece, file.getvalue())
        except ArchiveFileCorrupt as error:
            self._set_aside(piece, error)
            raise

    def fetch_base(self, index: int, path: Path, progress: Progress = no_progress) -> int:
        """Unpack to `path` the newest sound base that leads to `index`, and return its index."""
        while True:
            self.check_reachable(index)
            base = self.bases_for(index)[0]
            try:
                with TemporaryFile(dir=path.parent) as packed:
                    self.check(base, packed)
                    _unpack(packed, path, progress)
            except (ArchiveFileMissing, ArchiveFileCorrupt):
                continue
            except (OSError, EOFError, zlib.error) as error:
                raise ArchiveError(f"Cannot unpack {base.name} to {path}: {error}.") from error
            return base.last

    def check(self, piece: ArchiveFile, into: IO[bytes] | None = None) -> None:
        """Read a piece, if wanted `into` a file. Raise `ArchiveFileMissing` or `ArchiveFileCorrupt`."""
        try:
            if not self.place.read(piece.name, into).hex().startswith(piece.checksum):
                raise ArchiveFileCorrupt(f"{piece.name} is damaged: its checksum is wrong.")
        except (ArchiveFileMissing, ArchiveFileCorrupt) as error:
            self._set_aside(piece, error)
            raise

    def is_sound(self, piece: ArchiveFile) -> bool:
        """Read a piece, and return whether it is there and whole."""
        try:
            self.check(piece)
        except (ArchiveFileMissing, ArchiveFileCorrupt):
            return False
        return True

    def _set_aside(self, piece: ArchiveFile, error: ArchiveError) -> None:
        self.unusable[piece] = copy(error)  # A copy has no traceback, which holds the data.
        self.segments = [each for each in self.segments if each != piece]
        self.bases = [each for each in self.bases if each != piece]


def _unpack(packed: IO[bytes], path: Path, progress: Progress) -> None:
    size = packed.tell()
    packed.seek(0)
    path.touch(PRIVATE_MODE)
    with gzip.GzipFile(fileobj=packed, mode="rb") as source, path.open("wb") as target:
        while data := source.read(CHUNK_BYTES):
            target.write(data)
            progress(packed.tell(), size)


def local_time(time_ms: int) -> str:
    """Return a Unix time as people read it, with the offset of the project's time zone."""
    return datetime.fromtimestamp(time_ms / 1000).astimezone().isoformat(" ", "seconds")
