"""Finds the entry that a time of day means, also where a clock has jumped.

Cluster time never jumps, so an entry's Unix time minus its cluster time, its *offset*, is constant.
It rises only between two terms, if cluster time has stood still because no node ran. Any other
change is a jump of a clock. Nobody can say which side of it is right, so the times that it may have
moved have more than one meaning.

Writers keep the times from running backwards, so a jump back shows as entries with equal times.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.archive.errors import ArchiveError
from raftdjango.archive.timeline import Moment, MomentMissing, local_time

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.archive.files import ArchiveFile
    from raftdjango.archive.timeline import Timeline

SKEW_MS = 2000
"""Clocks that differ by no more than this agree."""
DRIFT = 2e-4
"""How much the rates of two clocks may differ."""
BRIEF_MS = 10 * 60_000
"""How long a writer waits before it follows a jump that no majority of clocks has made."""
SETTLED_MS = 24 * 3_600_000
"""A clock that was set back so long ago, and has stayed there, has been corrected."""
SMALL_MS = 60_000
"""A smaller jump may be the delay of a busy node, unless the times stand still or run back."""


class Point(NamedTuple):
    """An entry with its two times."""

    entry: int
    cluster_ms: int
    time_ms: int

    @property
    def offset_ms(self) -> int:
        """The Unix time at which cluster time began, by this entry's clock."""
        return self.time_ms - self.cluster_ms


class Jump(NamedTuple):
    """Two entries whose offsets differ, or between which the times have stood still."""

    before: Point
    after: Point
    held_ms: int = 0
    """For how long the entries after `before` have its time."""

    @property
    def size_ms(self) -> int:
        """How far the clock has jumped ahead."""
        return self.after.offset_ms - self.before.offset_ms

    @property
    def is_noticeable(self) -> bool:
        """Whether this is more than the noise of clocks that are right."""
        elapsed_ms = self.after.cluster_ms - self.before.cluster_ms
        return max(abs(self.size_ms), self.held_ms) > SKEW_MS + DRIFT * elapsed_ms


class Doubt(NamedTuple):
    """Times of day that the clocks of these offsets give to different entries."""

    since_ms: int
    until_ms: float
    offsets: tuple[int, int]
    reason: str


class Present(NamedTuple):
    """The clock of the machine on which a time is asked for."""

    now_ms: int
    ahead_ms: int = 0
    """How far it is ahead of the clock by which its raftnode dates entries."""


class Meaning(NamedTuple):
    """What a time of day means."""

    last: Point | None
    """The entry before the first one with a later time. None if the timeline begins later."""
    following: int
    """The next entry that the timeline has, or would get."""
    indexes: list[int]
    """The last entry up to that time by each clock that may be right."""
    doubt: str
    """Why there is more than one answer, as a sentence, or ""."""


class Dating:
    """The times of one timeline. It reads only the segments whose names show a jump."""

    def __init__(self, timeline: Timeline, *wanted_ms: int, present: Present | None = None) -> None:
        """`wanted_ms` are the times that will be asked for."""
        self._timeline = timeline
        jumps = [each for each in self._jumps(wanted_ms) if each.is_noticeable]
        around = zip([None, *jumps], jumps, [*jumps[1:], None], strict=False)
        self._doubts = [self._doubt(*each) for each in around if self._is_of_a_clock(each[1])]
        if present is not None:
            self._compare_with(*present)

    def moment(self, time_ms: int) -> Moment:
        """Return the moment after the last entry up to a time. Refuse one that is in doubt."""
        last, following, indexes, doubt = self.meaning(time_ms)
        if doubt:
            raise ArchiveError(
                f"{doubt} So it is not certain which entry was the last at {local_time(time_ms)}: "
                f"it may be log index {' or '.join(map(str, indexes))}. See what was written then "
                "with manage.py raftctl history, and give --as-of an index."
            )
        if last is None:
            raise MomentMissing(f"The archive begins after {local_time(time_ms)}.", None)
        if following > last.entry + 1:
            raise self._timeline.missing(last.entry + 1)
        self._timeline.check_reachable(last.entry)
        return Moment(self._timeline, last.entry, last.time_ms)

    def meaning(self, time_ms: int) -> Meaning:
        """Return the entries that may have been the last at a time."""
        last, following = None, self._timeline.end.last + 1
        for piece, first in self._timeline.without_overlaps():
            points = piece.earliest_ms <= time_ms < piece.latest_ms and self._read(piece, first)
            for point in points or [Point(first, 0, piece.earliest_ms), _end_of(piece)]:
                if point.time_ms > time_ms:
                    following = point.entry
                    break
                last = point
            else:
                continue
            break
        doubts = [each for each in self._doubts if each.since_ms <= time_ms <= each.until_ms]
        plain = {last.entry} if last else set()
        others = {self._at_cluster_ms(time_ms - ms) for each in doubts for ms in each.offsets}
        indexes = plain | others - {0}
        return Meaning(
            last, following, sorted(indexes), doubts[0].reason if indexes != plain else ""
        )

    def _at_cluster_ms(self, cluster_ms: int) -> int:
        """Return the last entry up to a cluster time, or 0."""
        index = 0
        for piece, first in self._timeline.without_overlaps():
            if piece.cluster_ms > cluster_ms:
                points = self._read(piece, first)
                return max(
                    [index, *(each.entry for each in points if each.cluster_ms <= cluster_ms)]
                )
            index = piece.last
        return index

    def _read(self, piece: ArchiveFile, first: int) -> list[Point]:
        """Return a piece's entries from `first` on, or nothing if they cannot be read."""
        if first == piece.last == piece.first:
            return [_end_of(piece)]
        try:
            entries = self._timeline.entries(first, piece.last)
            return [Point(each.index, each.cluster_ms, each.time_ms) for each in entries]
        except MomentMissing:
            return []

    # -- jumps ---------------------------------------------------------------------------------

    def _points(self, wanted_ms: tuple[int, ...]) -> Iterator[Point]:
        """Yield the end of each piece, and all entries of those that may have a jump."""
        last = None
        for piece, first in self._timeline.without_overlaps():
            end = _end_of(piece)
            is_plain = last is not None and (
                last.time_ms == piece.earliest_ms == piece.latest_ms
                or (
                    piece.earliest_ms >= last.time_ms - SKEW_MS
                    and not Jump(last, end).is_noticeable
                )
            )
            is_wanted = any(piece.earliest_ms <= each < piece.latest_ms for each in wanted_ms)
            points = ((is_wanted or not is_plain) and self._read(piece, first)) or [end]
            yield from points
            last = points[-1]

    def _jumps(self, wanted_ms: tuple[int, ...]) -> Iterator[Jump]:
        """Yield the step from each run of equal times to the next. There may be millions."""
        points = self._points(wanted_ms)
        first = last = next(points)
        for point in points:
            if point.time_ms != first.time_ms:
                yield Jump(first, point, last.cluster_ms - first.cluster_ms)
                first = point
            last = point
        yield Jump(first, last, last.cluster_ms - first.cluster_ms)

    def _is_of_a_clock(self, jump: Jump) -> bool:
        """Return whether neither a busy node nor an outage explains a jump."""
        before, after, held_ms = jump
        if jump.size_ms < -SMALL_MS or max(held_ms, before.time_ms - after.time_ms) > SKEW_MS:
            return True
        if jump.size_ms > SMALL_MS:
            with suppress(MomentMissing):
                # A term's first entry may have the time of the last term.
                first, *_, last = self._timeline.entries(before.entry, after.entry)
                return first.term == last.term and first.command is not None
        return False

    def _doubt(self, earlier: Jump | None, jump: Jump, later: Jump | None) -> Doubt:
        """Return the times that a jump may have moved, given the jumps before and after it."""
        before, after, _ = jump
        offsets = before.offset_ms, after.offset_ms
        since_ms = before.cluster_ms + min(offsets) - BRIEF_MS * (abs(jump.size_ms) > SMALL_MS)
        until_ms: float = after.cluster_ms + max(offsets)
        if (back_ms := -jump.size_ms) > SMALL_MS:
            # The clock was ahead since it last rose as far, or is behind until it next does.
            earlier, later = (
                each if each and each.size_ms >= back_ms - 2 * SKEW_MS else None
                for each in (earlier, later)
            )
            if earlier:
                since_ms = min(since_ms, earlier.before.time_ms - BRIEF_MS)
            elif not later:
                since_ms = 0
            if later:
                until_ms = max(until_ms, later.after.time_ms)
            elif not earlier and self._timeline.end.cluster_ms - after.cluster_ms < SETTLED_MS:
                until_ms = math.inf
        reason = (
            f"A machine's clock has jumped after log index {before.entry}, which has the time "
            f"{local_time(before.time_ms)}."
        )
        return Doubt(since_ms, until_ms, offsets, reason)

    def _compare_with(self, now_ms: int, ahead_ms: int) -> None:
        """Doubt all times if this machine's clock has made a jump that no entry shows yet."""
        end = _end_of(self._timeline.end)
        if abs(ahead_ms) <= SMALL_MS:
            ahead_ms = min(now_ms - end.time_ms, 0)
        if abs(ahead_ms) > SMALL_MS:
            reason = (
                f"This machine's clock shows {local_time(now_ms)}, and by the archive's it is "
                f"{local_time(now_ms - ahead_ms)}."
            )
            self._doubts.append(Doubt(0, now_ms, (end.offset_ms, end.offset_ms + ahead_ms), reason))


def _end_of(piece: ArchiveFile) -> Point:
    return Point(piece.last, piece.cluster_ms, piece.latest_ms)
