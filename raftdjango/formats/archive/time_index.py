"""Map a wall-clock time to a log entry, taking clock jumps into account.

An entry's *offset* is its Unix time minus its cluster time. Cluster time never jumps, so the offset
is normally constant. It can legitimately increase only between two terms, if cluster time was
paused because no node was running. Any other change means that a wall clock jumped. There is no way
to tell whether the clock was correct before or after the jump, so the times that the jump may have
affected are ambiguous: they can refer to more than one entry.

Writers prevent timestamps from decreasing, so a backward jump appears in the archive as a run of
entries with identical timestamps.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.archive.errors import ArchiveError
from raftdjango.formats.archive.timeline import PointInTime, PointInTimeUnreachable, local_time
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.formats.archive.files import ArchiveFile
    from raftdjango.formats.archive.timeline import Timeline

CLOCK_SKEW_MAX_MS = 2000
"""Maximum difference between two clocks that are considered to be in sync."""
CLOCK_DRIFT_MAX = 2e-4
"""Maximum relative difference between the rates of two correct clocks."""
UNCONFIRMED_JUMP_WAIT_MS = 10 * 60_000
"""How long a writer waits before accepting a clock jump that a majority has not confirmed."""
JUMP_SETTLE_TIME_MS = 24 * 3_600_000
"""A backward jump that has not been reversed after this long is treated as a clock correction."""
SMALL_JUMP_MS = 60_000
"""Offset changes up to this size are attributed to delays on a busy node, unless the timestamps
stop advancing or decrease.
"""


class EntryTime(NamedTuple):
    """The log index, cluster time and Unix time of an entry."""

    log_index: int
    cluster_ms: int
    time_ms: int

    @property
    def offset_ms(self) -> int:
        """The entry's Unix time minus its cluster time."""
        return self.time_ms - self.cluster_ms


class Jump(NamedTuple):
    """A possible clock jump between two entries."""

    before: EntryTime
    after: EntryTime
    stalled_ms: int = 0
    """How long timestamps stayed constant after the `before` entry, measured in cluster time."""

    @property
    def size_ms(self) -> int:
        """The size of the jump, which is negative if the clock jumped backward."""
        return self.after.offset_ms - self.before.offset_ms

    @property
    def is_significant(self) -> bool:
        """Whether the jump is too large to be explained by normal clock skew and drift."""
        elapsed_ms = self.after.cluster_ms - self.before.cluster_ms
        return (
            max(abs(self.size_ms), self.stalled_ms)
            > CLOCK_SKEW_MAX_MS + CLOCK_DRIFT_MAX * elapsed_ms
        )


class AmbiguousRange(NamedTuple):
    """A range of Unix times that a clock jump has made ambiguous.

    A time in this range maps to a different entry depending on which of the two offsets is correct.
    """

    since_ms: int
    until_ms: float
    offsets: tuple[int, int]
    reason: str


class LocalClock(NamedTuple):
    """A reading of the wall clock on the machine that performs the lookup."""

    now_ms: int
    ahead_ms: int = 0
    """How far the wall clock is ahead of the clock that the raftnode uses to timestamp entries."""


class LookupResult(NamedTuple):
    """The entries that a Unix time may refer to."""

    last: EntryTime | None
    """The entry just before the first entry that is later than the requested time, if any."""
    next_index: int
    """Index of the next archived entry after `last`, or one past the end of the timeline."""
    indexes: list[int]
    """Sorted indexes of the entries that could have been the latest at the requested time."""
    ambiguity: str | None
    """A sentence that explains why the time is ambiguous, or None if it is unambiguous."""


class TimeIndex:
    """Looks up the entries of a timeline by Unix time.

    A segment is read only if it contains a requested time or if its name suggests a clock jump.
    """

    def __init__(
        self, timeline: Timeline, *lookup_times_ms: int, local_clock: LocalClock | None = None
    ) -> None:
        """`lookup_times_ms` are the Unix times that the caller intends to look up."""
        self._timeline = timeline
        jumps = [jump for jump in self._candidate_jumps(lookup_times_ms) if jump.is_significant]
        with_neighbors = zip([None, *jumps], jumps, [*jumps[1:], None], strict=False)
        self._ambiguous_ranges = [
            self._ambiguous_range(previous_jump, jump, next_jump)
            for previous_jump, jump, next_jump in with_neighbors
            if self._is_clock_jump(jump)
        ]
        if local_clock is not None:
            self._check_local_clock(local_clock)

    def point_at(self, time_ms: int) -> PointInTime:
        """Return the point just after the last entry committed at or before a Unix time.

        Raise `ArchiveError` if the time is ambiguous or the point cannot be reached.
        """
        last, next_index, indexes, ambiguity = self.look_up(time_ms)
        if ambiguity:
            raise ArchiveError(
                f"{ambiguity} As a result, the time {local_time(time_ms)} is ambiguous and could "
                f"refer to log index {' or '.join(map(str, indexes))}. Run '{command('history')}' "
                "to see what was written around that time, then use a log index as the restore "
                "point."
            )
        if last is None:
            raise PointInTimeUnreachable(f"The archive begins after {local_time(time_ms)}.", None)
        if next_index > last.log_index + 1:
            raise self._timeline.unreachable_error(last.log_index + 1)
        self._timeline.check_reachable(last.log_index)
        return PointInTime(self._timeline, last.log_index, last.time_ms)

    def look_up(self, time_ms: int) -> LookupResult:
        """Return every entry that could have been the latest at a Unix time."""
        last, next_index = self._find_by_timestamp(time_ms)
        ranges = [
            ambiguous_range
            for ambiguous_range in self._ambiguous_ranges
            if ambiguous_range.since_ms <= time_ms <= ambiguous_range.until_ms
        ]
        indexes_from_timestamp = {last.log_index} if last else set()
        indexes_from_offsets = {
            self._find_by_cluster_time(time_ms - offset_ms)
            for ambiguous_range in ranges
            for offset_ms in ambiguous_range.offsets
        }
        indexes = indexes_from_timestamp | (indexes_from_offsets - {0})
        ambiguity = ranges[0].reason if indexes != indexes_from_timestamp else None
        return LookupResult(last, next_index, sorted(indexes), ambiguity)

    def _find_by_timestamp(self, time_ms: int) -> tuple[EntryTime | None, int]:
        """Return the `last` and `next_index` fields of a `LookupResult`, ignoring clock jumps."""
        last = None
        end_index = self._timeline.end.last
        for file, first_index in self._timeline.without_overlaps():
            entry_times = []
            if file.earliest_ms <= time_ms < file.latest_ms:
                entry_times = self._read_entry_times(file, first_index)
            if not entry_times:
                # Fall back to the first and last timestamps, which are part of the file name.
                entry_times = [EntryTime(first_index, 0, file.earliest_ms), _last_entry_time(file)]
            for entry_time in entry_times:
                if entry_time.time_ms > time_ms:
                    return last, entry_time.log_index
                last = entry_time
        return last, end_index + 1

    def _find_by_cluster_time(self, cluster_ms: int) -> int:
        """Return the index of the last entry at or before a cluster time, or 0 if there is none."""
        index = 0
        for file, first_index in self._timeline.without_overlaps():
            if file.cluster_ms > cluster_ms:
                indexes = [
                    entry_time.log_index
                    for entry_time in self._read_entry_times(file, first_index)
                    if entry_time.cluster_ms <= cluster_ms
                ]
                return max([index, *indexes])
            index = file.last
        return index

    def _read_entry_times(self, file: ArchiveFile, first_index: int) -> list[EntryTime]:
        """Return the times of a file's entries from `first_index`, or [] if it is unreadable."""
        if first_index == file.last == file.first:
            return [_last_entry_time(file)]
        try:
            entries = self._timeline.entries(first_index, file.last)
            return [EntryTime(entry.index, entry.cluster_ms, entry.time_ms) for entry in entries]
        except PointInTimeUnreachable:
            return []

    # -- Detecting clock jumps -----------------------------------------------------------------

    def _sample_entry_times(self, lookup_times_ms: tuple[int, ...]) -> Iterator[EntryTime]:
        """Yield the time of each file's last entry.

        For files that contain a lookup time or may contain a jump, yield the time of every entry.
        """
        previous = None
        for file, first_index in self._timeline.without_overlaps():
            may_contain_jump = previous is None or not _follows_without_jump(previous, file)
            contains_lookup_time = any(
                file.earliest_ms <= time_ms < file.latest_ms for time_ms in lookup_times_ms
            )
            entry_times = []
            if contains_lookup_time or may_contain_jump:
                entry_times = self._read_entry_times(file, first_index)
            if not entry_times:
                entry_times = [_last_entry_time(file)]
            yield from entry_times
            previous = entry_times[-1]

    def _candidate_jumps(self, lookup_times_ms: tuple[int, ...]) -> Iterator[Jump]:
        """Yield the transition from each run of identical timestamps to the next run.

        This is a generator because a timeline can contain millions of such transitions.
        """
        entry_times = self._sample_entry_times(lookup_times_ms)
        run_start = next(entry_times)
        run_end = run_start
        for entry_time in entry_times:
            if entry_time.time_ms != run_start.time_ms:
                yield Jump(run_start, entry_time, run_end.cluster_ms - run_start.cluster_ms)
                run_start = entry_time
            run_end = entry_time
        yield Jump(run_start, run_end, run_end.cluster_ms - run_start.cluster_ms)

    def _is_clock_jump(self, jump: Jump) -> bool:
        """Return whether a jump is due to a clock change rather than a busy node or an outage."""
        before, after, stalled_ms = jump
        if (
            jump.size_ms < -SMALL_JUMP_MS
            or max(stalled_ms, before.time_ms - after.time_ms) > CLOCK_SKEW_MAX_MS
        ):
            return True
        if jump.size_ms > SMALL_JUMP_MS:
            with suppress(PointInTimeUnreachable):
                # An outage can also appear as a jump just after the first entry of a term, because
                # that entry has no command and may have been given the previous term's offset.
                first_entry, *_, last_entry = self._timeline.entries(
                    before.log_index, after.log_index
                )
                return first_entry.term == last_entry.term and first_entry.command is not None
        return False

    def _ambiguous_range(
        self, previous_jump: Jump | None, jump: Jump, next_jump: Jump | None
    ) -> AmbiguousRange:
        """Return the range of Unix times that a clock jump may have affected."""
        before, after, _ = jump
        offsets = (before.offset_ms, after.offset_ms)
        since_ms = before.cluster_ms + min(offsets)
        if abs(jump.size_ms) > SMALL_JUMP_MS:
            since_ms -= UNCONFIRMED_JUMP_WAIT_MS
        until_ms: float = after.cluster_ms + max(offsets)
        if jump.size_ms < -SMALL_JUMP_MS:
            # The clock was either ahead since an earlier forward jump of at least the same size, or
            # behind until a later one. If there is no such jump, the range is open-ended.
            previous_jump = _matching_forward_jump(previous_jump, jump)
            next_jump = _matching_forward_jump(next_jump, jump)
            if previous_jump:
                since_ms = min(since_ms, previous_jump.before.time_ms - UNCONFIRMED_JUMP_WAIT_MS)
            elif not next_jump:
                since_ms = 0
            if next_jump:
                until_ms = max(until_ms, next_jump.after.time_ms)
            elif not previous_jump and not self._has_settled(jump):
                until_ms = math.inf
        reason = (
            f"A machine's clock jumped after log index {before.log_index}, which has the timestamp "
            f"{local_time(before.time_ms)}."
        )
        return AmbiguousRange(since_ms, until_ms, offsets, reason)

    def _has_settled(self, jump: Jump) -> bool:
        return self._timeline.end.cluster_ms - jump.after.cluster_ms >= JUMP_SETTLE_TIME_MS

    def _check_local_clock(self, local_clock: LocalClock) -> None:
        """Mark all past times as ambiguous if the local clock disagrees with the archive.

        This detects a clock jump that is not yet reflected in any archived entry.
        """
        now_ms, ahead_ms = local_clock
        end = _last_entry_time(self._timeline.end)
        if abs(ahead_ms) <= SMALL_JUMP_MS:
            ahead_ms = min(now_ms - end.time_ms, 0)
        if abs(ahead_ms) > SMALL_JUMP_MS:
            reason = (
                f"This machine's clock shows {local_time(now_ms)}, but according to the archive "
                f"the current time is {local_time(now_ms - ahead_ms)}."
            )
            offsets = (end.offset_ms, end.offset_ms + ahead_ms)
            self._ambiguous_ranges.append(AmbiguousRange(0, now_ms, offsets, reason))


def _last_entry_time(file: ArchiveFile) -> EntryTime:
    return EntryTime(file.last, file.cluster_ms, file.latest_ms)


def _follows_without_jump(previous: EntryTime, file: ArchiveFile) -> bool:
    """Return whether the times in a file's name rule out a new clock jump since `previous`."""
    if previous.time_ms == file.earliest_ms == file.latest_ms:
        return True
    return (
        file.earliest_ms >= previous.time_ms - CLOCK_SKEW_MAX_MS
        and not Jump(previous, _last_entry_time(file)).is_significant
    )


def _matching_forward_jump(candidate: Jump | None, backward_jump: Jump) -> Jump | None:
    """Return `candidate` if it is large enough to cancel out `backward_jump`, otherwise None."""
    if candidate and candidate.size_ms >= -backward_jump.size_ms - 2 * CLOCK_SKEW_MAX_MS:
        return candidate
    return None
