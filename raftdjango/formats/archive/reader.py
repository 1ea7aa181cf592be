"""Open a database's archive and select the timeline that contains a given point in time."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings
from raftdjango.formats.archive.errors import ArchiveError
from raftdjango.formats.archive.files import BASE
from raftdjango.formats.archive.time_index import CLOCK_SKEW_MAX_MS, TimeIndex
from raftdjango.formats.archive.timeline import PointInTimeUnreachable, Timeline, local_time
from raftdjango.formats.entries import MalformedCommand, Restore, WriteSet, decode_command
from raftdjango.formats.system_tables.transient import is_transient_operation
from raftdjango.utils.files.locations import open_location

if TYPE_CHECKING:
    import os
    from collections.abc import Iterable

    from raftdjango.formats.archive.files import ArchiveFile
    from raftdjango.formats.archive.time_index import LocalClock
    from raftdjango.formats.archive.timeline import PointInTime
    from raftdjango.utils.files.locations import Location

_TIMELINE_NAME_PATTERN = re.compile(r"(?:[0-9a-f]{2})+-[1-9][0-9]*")


class Archive:
    """All the timelines of one Raft group in an archive location."""

    def __init__(self, location: Location, group: str) -> None:
        self.location = location
        self.group = group

    def timeline_names(self) -> list[str]:
        """Return the names of the timelines without listing their files."""
        directories, _ = self.location.list(self.group)
        return [name for name in directories if _TIMELINE_NAME_PATTERN.fullmatch(name)]

    def timeline(self, name: str) -> Timeline:
        """Return the named timeline without listing its files or checking that it exists."""
        return Timeline(self.location, self.group, name)

    def timelines(self, prefix: str = "") -> list[Timeline]:
        """Return the non-empty timelines whose names start with `prefix`, oldest first."""
        timelines = [
            self.timeline(name) for name in self.timeline_names() if name.startswith(prefix)
        ]
        for timeline in timelines:
            timeline.refresh()
        non_empty = [timeline for timeline in timelines if timeline.bases or timeline.segments]
        return sorted(non_empty, key=_age_order)

    def last_writes(self) -> dict[str, int]:
        """Return the Unix time of each cluster's last entry, by hexadecimal cluster id."""
        timelines = sorted(self.timelines(), key=lambda timeline: timeline.end.latest_ms)
        return {timeline.cluster_id.hex(): timeline.end.latest_ms for timeline in timelines}

    def find_timelines(self, prefix: str) -> list[Timeline]:
        """Return the timeline named `prefix`, or all timelines whose names start with `prefix`.

        Raise `ArchiveError`, listing the available timelines, if nothing matches.
        """
        if matches := self.timelines(prefix):
            exact_matches = [timeline for timeline in matches if timeline.name == prefix]
            return exact_matches or matches
        if prefix and (available := self.timelines()):
            raise ArchiveError(
                f"The archive has no timeline {prefix}. Available timelines: "
                f"{describe_timelines(available)}."
            )
        raise ArchiveError(f"There is no archive of {self.group} in {self.location.label} yet.")


class TimelineSelector:
    """Resolves a time or a log index to a point in one of several candidate timelines."""

    def __init__(self, timelines: list[Timeline], *, is_single_site: bool = False) -> None:
        """`timelines` must be sorted from oldest to newest.

        If `is_single_site` is true, each timeline is treated as a continuation of the previous
        timeline. Where two timelines overlap, the entries of the older timeline are ignored.
        """
        self.timelines = timelines
        self._is_one_site = is_single_site

    def last_index_of(self, timeline: Timeline) -> int:
        """Return the index of a timeline's last entry, even if that entry was never archived."""
        successors = self.timelines[self.timelines.index(timeline) + 1 :]
        if successors and self._is_one_site:
            return successors[0].start.first - 1
        return timeline.end.last

    def running_at(self, time_ms: int) -> Timeline:
        """Return the timeline that was active at `time_ms`.

        If `time_ms` precedes all timelines, return the oldest timeline.
        """
        started_timelines = [
            timeline for timeline in self.timelines if timeline.times()[0] <= time_ms
        ]
        selected = started_timelines[-1] if started_timelines else self.timelines[0]
        self._check_no_concurrent_writers(selected)
        return selected

    def at_time(self, time_ms: int, local_clock: LocalClock | None = None) -> PointInTime:
        """Return the point just after the last entry committed at or before a Unix time."""
        timeline = self.running_at(time_ms)
        point = TimeIndex(timeline, time_ms, local_clock=local_clock).point_at(time_ms)
        last_index = self.last_index_of(timeline)
        if point.index > last_index:
            raise PointInTimeUnreachable(
                f"At the requested time, timeline {timeline.name} contained entries that are not "
                "part of this cluster's history.",
                timeline.latest(last_index),
            )
        if point.index == timeline.end.last < last_index:
            raise timeline.unreachable_error(point.index + 1)
        return point

    def at_index(self, index: int) -> PointInTime:
        """Return the point just after an entry, using the newest timeline that can reach it."""
        reaching_timelines = [
            timeline
            for timeline in self.timelines
            if timeline.bases_for(index) and index <= self.last_index_of(timeline)
        ]
        started_timelines = [
            timeline for timeline in self.timelines if timeline.start.first <= index
        ]
        candidates = reaching_timelines or started_timelines
        selected = candidates[-1] if candidates else self.timelines[0]
        self._check_no_concurrent_writers(selected)
        return selected.at_index(index)

    def newest(self) -> Timeline:
        """Return the most recently started timeline."""
        selected = self.timelines[-1]
        self._check_no_concurrent_writers(selected)
        return selected

    def _check_no_concurrent_writers(self, selected: Timeline) -> None:
        """Raise `ArchiveError` if an older timeline was still active after `selected` started."""
        if self._is_one_site:
            return
        older_timelines = self.timelines[: self.timelines.index(selected)]
        concurrent_timelines = [
            timeline for timeline in older_timelines if is_after_start(timeline.end, selected)
        ]
        if concurrent_timelines:
            raise ArchiveError(
                f"Several clusters wrote to {selected.location.label} at the same time. Use "
                "--timeline to select one of these timelines: "
                f"{describe_timelines([*concurrent_timelines, selected])}."
            )


def is_after_start(file: ArchiveFile, timeline: Timeline) -> bool:
    """Return whether `file`, from another timeline, has entries written after `timeline` began."""
    return file.latest_ms > start_ms(timeline) + CLOCK_SKEW_MAX_MS


def start_ms(timeline: Timeline) -> int:
    """Return the Unix time at which `timeline` began."""
    # Use the first base backup as the start, because a forked timeline begins with entries that
    # predate the fork.
    return (timeline.bases or timeline.segments)[0].earliest_ms


def _age_order(timeline: Timeline) -> tuple[int, int]:
    # A fork from an old disk may begin with earlier entries than the timeline that it replaces.
    first_ms, last_ms = timeline.times()
    return (start_ms(timeline) if timeline.number > 1 else first_ms), last_ms


def main_group(groups: Iterable[str]) -> str:
    """Return the group that identifies the site: "default", or the first in alphabetical order.

    The timelines of all other groups are marked with the main group's cluster id.
    """
    return min(groups, key=lambda group: (group != "default", group))


def has_writes(timeline: Timeline, *, application_only: bool = False) -> bool:
    """Return whether any entry in a timeline may have changed the project's data.

    If `application_only` is true, ignore restores, writes made by `migrate`, and writes that affect
    only cache entries or channel messages.
    """

    def is_write(body: object) -> bool:
        if not application_only:
            return isinstance(body, WriteSet | Restore)
        if not isinstance(body, WriteSet) or body.fence:
            return False
        return not all(map(is_transient_operation, body.operations))

    # A segment that an earlier read found to be unusable is no longer listed, but may have writes.
    segments = [file for file in [*timeline.segments, *timeline.unusable] if file.kind != BASE]
    if not segments:
        return bool(timeline.bases)
    first = min(segment.first for segment in segments)
    last = max(file.last for file in [*segments, *timeline.bases])
    try:
        return any(
            entry.is_applied and is_write(decode_command(entry.command).body)
            for entry in timeline.entries(first, last)
            if entry.command
        )
    except (PointInTimeUnreachable, MalformedCommand):
        return True


def has_data(timeline: Timeline) -> bool:
    """Return whether a timeline's database may contain data that `migrate` did not create."""
    return timeline.has_external_data or has_writes(timeline, application_only=True)


def is_blank(timeline: Timeline) -> bool:
    """Return whether a timeline starts at log index 1 and contains no writes.

    In that case, the cluster has never contained any data.
    """
    return timeline.start.first == 1 and not has_writes(timeline)


def open_archive(group: str, where: str | os.PathLike[str] | None = None) -> Archive:
    """Open a group's archive. `where` is a directory or storage alias and defaults to `ARCHIVE`."""
    where = where or get_settings().archive
    if not where:
        raise ArchiveError("The project has no archive because RAFTDJANGO['ARCHIVE'] is not set.")
    return Archive(open_location(where), group)


def describe_timelines(timelines: list[Timeline]) -> str:
    """Format the name and time range of each timeline so that an operator can choose one."""
    descriptions = []
    for timeline in timelines:
        start_ms, end_ms = timeline.times()
        descriptions.append(f"{timeline.name} ({local_time(start_ms)} to {local_time(end_ms)})")
    return ", ".join(descriptions)
