"""Resolves `--as-of` to a log entry in the timelines that the resolver has chosen."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.formats.archive import PointInTimeUnreachable
from raftdjango.formats.archive.reader import describe_timelines
from raftdjango.formats.archive.time_index import LocalClock
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text.times import format_time, parse_index, parse_time
from raftdjango.ops.timelines import local_cluster
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from raftdjango.formats.archive import Archive, PointInTime, Timeline
    from raftdjango.formats.archive.reader import TimelineSelector
    from raftdjango.ops.timelines.resolver import TimelineResolver

LATEST = "latest"


@dataclass(frozen=True)
class Target:
    """The parsed value of `--as-of`: a log index, a time, or neither for "latest"."""

    index: int | None = None
    time_ms: int | None = None


class RestorePoint(NamedTuple):
    """The log entry that `--as-of` resolved to, with details to display to the operator."""

    as_of: str
    """The text that the operator typed."""
    position: PointInTime
    requested_ms: int | None
    """The requested time, or None if `--as-of` is a log index or "latest"."""
    is_latest: bool
    """Whether this is the last entry in its timeline."""
    other_timelines: list[Timeline]
    omissions: str = ""
    """What the whole site is missing because its latest data cannot be rebuilt, or ""."""


def now_ms() -> int:
    """Return the Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


def local_clock(alias: str) -> LocalClock:
    """Return the current time and the raftnode's estimate of how far the local clock is ahead."""
    status = local_cluster.archive_status(alias)
    ahead_s = status["clock_ahead_s"] if status else 0
    return LocalClock(now_ms(), 1000 * ahead_s)


def parse_target(as_of: str, started_ms: int | None = None) -> Target:
    """Parse `--as-of`. Times such as "10 minutes ago" are relative to `started_ms`, or to now."""
    if (index := parse_index(as_of)) is not None:
        return Target(index=index)
    if as_of.strip().lower() == LATEST:
        return Target()
    return Target(time_ms=parse_time(as_of, started_ms or now_ms()))


def find_restore_point(
    alias: str, archive: Archive, resolver: TimelineResolver, as_of: str, started_ms: int
) -> RestorePoint:
    """Resolve `as_of` to a log entry. Raise an error if the archive cannot restore that entry."""
    target = parse_target(as_of, started_ms)
    selector = resolver.timelines(alias, archive)
    newest = selector.timelines[-1]
    # `is_archive_behind()` waits for the archive to catch up, so call it before the search.
    is_archive_lagging = _needs_last_entries(target, newest) and local_cluster.is_archive_behind(
        alias, newest
    )
    try:
        position = resolver.restorable_end(alias) or _find_position(alias, selector, target)
    except PointInTimeUnreachable as error:
        if not (others := other_timelines(archive, newest)):
            raise
        raise OperationAborted(
            gettext("%(reason)s Use --timeline to choose another timeline: %(others)s.")
            % {"reason": error, "others": describe_timelines(others)}
        ) from error
    resolver.check_entries(alias, position.timeline, position.index)
    is_latest = position.index >= position.timeline.end.last
    if is_archive_lagging and is_latest and target.time_ms and position.timeline is newest:
        raise OperationAborted(
            gettext(
                "The archive ends with entry %(index)s (%(time)s), but this machine's database "
                "has later entries, so the archive may be missing writes made before "
                "%(requested)s. Use the restore point 'latest' to accept only the data that has "
                "been archived so far. To find out why the archive is behind, run: %(command)s"
            )
            % {
                "index": position.index,
                "time": format_time(position.time_ms),
                "requested": format_time(target.time_ms),
                "command": command("status"),
            }
        )
    others = other_timelines(archive, position.timeline)
    return RestorePoint(as_of, position, target.time_ms, is_latest, others, resolver.omissions)


def other_timelines(archive: Archive, timeline: Timeline) -> list[Timeline]:
    """Return all timelines of the archive except `timeline`."""
    if len(archive.timeline_names()) < 2:
        return []
    return [other for other in archive.timelines() if other.name != timeline.name]


def _needs_last_entries(target: Target, timeline: Timeline) -> bool:
    """Return whether entries that have not been archived yet could change the result."""
    if target.index is not None:
        return target.index > timeline.end.last
    return not target.time_ms or target.time_ms >= timeline.end.latest_ms


def _find_position(alias: str, selector: TimelineSelector, target: Target) -> PointInTime:
    if target.index is not None:
        return selector.at_index(target.index)
    if target.time_ms is not None:
        position = selector.at_time(target.time_ms, local_clock(alias))
    else:
        newest = selector.newest()
        position = newest.at_index(newest.end.last)
    _check_no_unusable_tail(position, target.time_ms)
    return position


def _check_no_unusable_tail(position: PointInTime, time_ms: int | None) -> None:
    """Raise `PointInTimeUnreachable` if the requested entries continue in an unusable file.

    A file is no longer listed once a read has failed, so the timeline may appear to end earlier.
    """
    timeline = position.timeline
    if position.index < timeline.end.last:
        return
    for file in timeline.unusable:
        if file.last > position.index and (time_ms is None or file.earliest_ms <= time_ms):
            raise timeline.unreachable_error(position.index + 1)
