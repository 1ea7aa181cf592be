"""Finds the entry that a time of day means, also where a clock has jumped.

Cluster time never jumps, so an entry's Unix time minus its cluster time, its *offset*, is constant.
It rises only between two terms, if cluster time has stood still because no node ran. Any other
change is a jump of a clock. A jump that is soon taken back is mended here. Of any other, nobody can
say which side is right, so the times that it spans have more than one meaning.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.archive.errors import ArchiveError
from raftdjango.archive.timeline import Moment, MomentMissing, local_time

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.archive.pieces import Piece
    from raftdjango.archive.timeline import Timeline

SKEW_MS = 2000
"""Clocks that differ by no more than this agree."""
DRIFT = 2e-4
"""How much the rates of two clocks may differ."""
BRIEF_MS = 10 * 60_000
"""A jump that is taken back within this time was a mistake. A writer waits so long to follow one."""
SETTLED_MS = 24 * 3_600_000
"""A clock that was set back so long ago, and has stayed there, has been corrected."""
SMALL_MS = 60_000
"""A smaller jump may be the delay of a busy node, unless it makes the times run backwards."""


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
    """Two neighbours whose offsets differ."""

    before: Point
    after: Point

    @property
    def size_ms(self) -> int:
        """How far the clock has jumped ahead."""
        return self.after.offset_ms - self.before.offset_ms

    @property
    def is_noticeable(self) -> bool:
        """Whether this is more than the noise of clocks that are right."""
        elapsed_ms = self.after.cluster_ms - self.before.cluster_ms
        return abs(self.size_ms) > SKEW_MS + DRIFT * elapsed_ms


class Doubt(NamedTuple):
    """Times of day that the clocks of these offsets give to different entries."""

    since_ms: int
    until_ms: int
    offsets: tuple[int, int]
    why: str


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
        self._mended: list[tuple[range, int]] = []
        """Entries whose times are wrong, and by how much."""
        self._doubts: list[Doubt] = []
        self._judge(list(self._jumps(wanted_ms)))
        if present is not None:
            self._compare_with(*present)

    def time_of(self, index: int, recorded_ms: int) -> int:
        """Return the time of an entry, given the one that the archive has for it."""
        return recorded_ms - sum(size_ms for wrong, size_ms in self._mended if index in wrong)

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

        def is_needed(piece: Piece) -> bool:
            return piece.earliest_ms <= time_ms < piece.latest_ms or any(
                piece.first < wrong.stop and wrong.start <= piece.last for wrong, _ in self._mended
            )

        last, following = None, self._timeline.end.last + 1
        for piece, first in self._timeline.without_overlaps():
            points = self._read(piece, first) if is_needed(piece) else []
            for point in points or [Point(first, 0, piece.earliest_ms), _end_of(piece)]:
                if (mended_ms := self.time_of(point.entry, point.time_ms)) > time_ms:
                    following = point.entry
                    break
                last = point._replace(time_ms=mended_ms)
            else:
                continue
            break
        doubts = [each for each in self._doubts if each.since_ms <= time_ms <= each.until_ms]
        plain = {last.entry} if last else set()
        others = {self._at_cluster_ms(time_ms - ms) for each in doubts for ms in each.offsets}
        indexes = plain | others - {0}
        return Meaning(last, following, sorted(indexes), doubts[0].why if indexes != plain else "")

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

    def _read(self, piece: Piece, first: int) -> list[Point]:
        """Return a piece's entries from `first` on, or nothing if they cannot be read."""
        if first == piece.last == piece.first:
            return [_end_of(piece)]
        try:
            entries = self._timeline.entries(first, piece.last)
            return [Point(each.index, each.cluster_ms, each.time_ms) for each in entries]
        except MomentMissing:
            return []

    # -- jumps ---------------------------------------------------------------------------------

    def _jumps(self, wanted_ms: tuple[int, ...]) -> Iterator[Jump]:
        last = None
        for piece, first in self._timeline.without_overlaps():
            is_plain = (
                last is not None
                and piece.earliest_ms >= last.time_ms - SKEW_MS
                and not Jump(last, _end_of(piece)).is_noticeable
                and not any(piece.earliest_ms <= each < piece.latest_ms for each in wanted_ms)
            )
            for point in (not is_plain and self._read(piece, first)) or [_end_of(piece)]:
                if last is not None and (jump := Jump(last, point)).is_noticeable:
                    yield jump
                last = point

    def _judge(self, jumps: list[Jump]) -> None:
        """Match each fall with the rise that explains it best. One of the two is wrong."""
        rises = [each for each in jumps if each.size_ms > 0]
        for fall in [each for each in jumps if each.size_ms < 0]:
            enough = [each for each in rises if each.size_ms + fall.size_ms >= -2 * SKEW_MS]
            if (rise := min(enough, key=partial(_unlikeness, fall), default=None)) is None:
                self._doubt(fall)
                continue
            first, second = sorted([rise, fall])
            if (
                _cancel(rise, fall)
                and second.before.cluster_ms - first.after.cluster_ms <= BRIEF_MS
                and jumps.index(second) == jumps.index(first) + 1
            ):
                self._mended.append((range(first.after.entry, second.after.entry), first.size_ms))
                rises.remove(rise)
            else:
                self._doubt(fall, rise)
        for rise in rises:
            if rise.size_ms > SMALL_MS and not self._may_be_outage(rise):
                self._doubt(rise)

    def _doubt(self, jump: Jump, *related: Jump) -> None:
        """Note the times that a jump spans, with the one that may take it back or be taken back."""
        before, after = jump
        if abs(jump.size_ms) > SMALL_MS:
            times = [
                each.after.cluster_ms + side.offset_ms for each in (jump, *related) for side in each
            ]
            end_ms = self._timeline.end.cluster_ms
            is_still_back = jump.size_ms < 0 and all(each < jump for each in related)
            if is_still_back and end_ms - after.cluster_ms < SETTLED_MS:
                times.append(end_ms + before.offset_ms)
            since_ms, until_ms = min(times) - BRIEF_MS, max(times)
        elif after.time_ms < before.time_ms - SKEW_MS:
            since_ms, until_ms = after.time_ms, before.time_ms
        else:
            return
        why = (
            f"A machine's clock has jumped at log index {after.entry}, from "
            f"{local_time(after.time_ms - jump.size_ms)} to {local_time(after.time_ms)}."
        )
        self._doubts.append(Doubt(since_ms, until_ms, (before.offset_ms, after.offset_ms), why))

    def _compare_with(self, now_ms: int, ahead_ms: int) -> None:
        """Doubt all times if this machine's clock has made a jump that no entry shows yet."""
        end = self._timeline.end
        end_ms = self.time_of(end.last, end.latest_ms)
        if abs(ahead_ms) <= SMALL_MS:
            ahead_ms = min(now_ms - end_ms, 0)
        if abs(ahead_ms) > SMALL_MS:
            why = (
                f"This machine's clock shows {local_time(now_ms)}, and by the archive's it is "
                f"{local_time(now_ms - ahead_ms)}."
            )
            offset_ms = end_ms - end.cluster_ms
            self._doubts.append(Doubt(0, now_ms, (offset_ms, offset_ms + ahead_ms), why))

    def _may_be_outage(self, rise: Jump) -> bool:
        """Return whether a term may begin there. Its first entry may have the time of the last."""
        with suppress(MomentMissing):
            before, *_, after = self._timeline.entries(rise.before.entry, rise.after.entry)
            return before.term != after.term or before.command is None
        return True


def _end_of(piece: Piece) -> Point:
    return Point(piece.last, piece.cluster_ms, piece.latest_ms)


def _cancel(one: Jump, other: Jump) -> bool:
    return abs(one.size_ms + other.size_ms) <= 2 * SKEW_MS


def _unlikeness(fall: Jump, rise: Jump) -> tuple[bool, int]:
    return not _cancel(fall, rise), abs(rise.after.cluster_ms - fall.after.cluster_ms)
