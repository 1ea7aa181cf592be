"""Finds the log entry that `--as-of` means, within the timelines that the resolver has chosen."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.archive import PointInTimeUnreachable
from raftdjango.archive.reader import describe_timelines
from raftdjango.archive.time_index import LocalClock
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore import local_cluster
from raftdjango.ops.text.times import format_time, parse_index, parse_time

if TYPE_CHECKING:
    from raftdjango.archive import Archive, PointInTime, Timeline
    from raftdjango.archive.reader import TimelineSelector
    from raftdjango.ops.restore.resolver import TimelineResolver

LATEST = "latest"


@dataclass(frozen=True)
class Target:
    """The parsed value of `--as-of`: a log index, a time, or neither for "latest"."""

    index: int | None = None
    time_ms: int | None = None


class RestorePoint(NamedTuple):
    """The entry that `--as-of` means, with what the operator should know about it."""

    as_of: str
    """The text that the operator typed."""
    moment: PointInTime
    asked_ms: int | None
    """The time that was asked for, or None for a log index and for "latest"."""
    is_latest: bool
    """Whether the timeline has no later entry."""
    other_timelines: list[Timeline]


def now_ms() -> int:
    """Return the Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


def present(alias: str) -> LocalClock:
    """Return this machine's time, and how far ahead its raftnode believes the clock to be."""
    status = local_cluster.archive_status(alias)
    ahead_s = status.get("clock_ahead_s", 0) if status else 0
    return LocalClock(now_ms(), 1000 * ahead_s)


def parse_target(as_of: str, started_ms: int | None = None) -> Target:
    """Parse `--as-of`. A time such as "10 minutes ago" counts from `started_ms`, or from now."""
    if (index := parse_index(as_of)) is not None:
        return Target(index=index)
    if as_of.strip().lower() == LATEST:
        return Target()
    return Target(time_ms=parse_time(as_of, started_ms or now_ms()))


def find_restore_point(
    alias: str, archive: Archive, resolver: TimelineResolver, as_of: str, started_ms: int
) -> RestorePoint:
    """Return the entry that `as_of` means. Raise if the archive cannot restore that entry."""
    target = parse_target(as_of, started_ms)
    choice = resolver.timelines(alias, archive)
    newest = choice.timelines[-1]
    # `lags()` also waits for the archive to catch up, so it must come before the search.
    archive_lags = _needs_last_entries(target, newest) and local_cluster.lags(alias, newest)
    try:
        moment = _find_moment(alias, choice, target)
    except PointInTimeUnreachable as missing:
        if not (others := other_timelines(archive, newest)):
            raise
        raise OperationAborted(
            gettext("%(reason)s With --timeline you can choose %(others)s.")
            % {"reason": missing, "others": describe_timelines(others)}
        ) from missing
    resolver.check_entries(alias, moment.timeline, moment.index)
    is_latest = moment.index >= moment.timeline.end.last
    if archive_lags and is_latest and target.time_ms and moment.timeline is newest:
        raise OperationAborted(
            gettext(
                "The archive ends with entry %(index)s of %(time)s, and this machine's database "
                "has later entries. So the archive may lack writes from before %(asked)s. Take "
                "what it has with --as-of latest, or see why it lags: manage.py raftctl status."
            )
            % {
                "index": moment.index,
                "time": format_time(moment.time_ms),
                "asked": format_time(target.time_ms),
            }
        )
    others = other_timelines(archive, moment.timeline)
    return RestorePoint(as_of, moment, target.time_ms, is_latest, others)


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


def _find_moment(alias: str, choice: TimelineSelector, target: Target) -> PointInTime:
    if target.index is not None:
        return choice.at_index(target.index)
    if target.time_ms is not None:
        return choice.at_time(target.time_ms, present(alias))
    newest = choice.newest()
    return newest.at_index(newest.end.last)
