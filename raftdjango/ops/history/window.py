"""Chooses the timeline of a database, and finds the log entries that cover a time range."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.conf import backed_up_aliases, group_of, main_alias
from raftdjango.exceptions import ReplicationError
from raftdjango.formats.archive import open_archive
from raftdjango.formats.archive.time_index import TimeIndex
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history.changes import OWN_HISTORY
from raftdjango.ops.history.commits import first_entry_index, last_entry_index
from raftdjango.ops.local_node import node_client
from raftdjango.ops.text.times import format_time, parse_index, parse_time
from raftdjango.ops.timelines.local_cluster import (
    archive_status,
    cluster_state,
    has_tables,
    is_archive_behind,
)
from raftdjango.ops.timelines.resolver import Scope, TimelineResolver
from raftdjango.ops.timelines.restore_points import local_clock, other_timelines
from raftdjango.utils.advice import instruction

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftdjango.formats.archive import Archive, PointInTime, Timeline
    from raftdjango.formats.archive.time_index import LookupResult
    from raftdjango.ops.history.changes import Source

WINDOW_MARGIN_MS = 5 * 60_000
"""How far the window extends before and after a single requested time."""
DEFAULT_WINDOW_DURATION_MS = 60 * 60_000
"""Length of the window if no start time is given."""
REFRESH_TIMEOUT_S = 1.0
"""How long to wait for the leader. Without a leader, nothing has been committed a moment ago."""


class Window(NamedTuple):
    """A time range and the range of log entries that covers it."""

    since_ms: int
    until_ms: int
    timeline: Timeline
    after: int
    """Log index of the last entry before the window."""
    last: int
    """Log index of the last entry in the window."""
    notes: list[str]
    range_notes: list[str]
    """The `notes` that only say where the archive begins or ends."""
    is_open_ended: bool
    """Whether the window also covers any entries that are archived later."""


class _Bounds(NamedTuple):
    """The parsed start and end of a window."""

    since_ms: int
    until_ms: int
    points_by_argument: dict[str | None, PointInTime]
    """The entries that were specified by log index, keyed by the command-line argument.

    These entries belong to the window regardless of their timestamps.
    """
    is_open_ended: bool
    """Whether the window includes the last archived entry, regardless of the entry's timestamp."""


def archived_aliases(source: Source = OWN_HISTORY) -> list[str]:
    """Return the databases that can have a history, beginning with the main database."""
    main, *others = sorted(backed_up_aliases(), key=lambda alias: alias != main_alias())
    used = [
        alias
        for alias in others
        if has_tables(alias) or open_archive(group_of(alias), source.archive).timeline_names()
    ]
    return [main, *used]


def committed_index(alias: str) -> int:
    """Return the log index of the latest commit on any machine, as far as it can be determined."""
    state = cluster_state(alias)
    if state and archive_status(alias):
        with suppress(ReplicationError):
            return node_client(alias).refresh(timeout_s=REFRESH_TIMEOUT_S)
    return state.applied_index if state else 0


def current_timeline(
    alias: str, source: Source = OWN_HISTORY, index: int | None = None
) -> Timeline:
    """Return a database's newest timeline as soon as it has the entry at `index`.

    `index` defaults to the latest commit. Raise `OperationAborted` if the archive stays behind.
    """
    resolver = TimelineResolver(Scope.DATABASE, timeline_name=source.timeline)
    timeline = resolver.timelines(alias, open_archive(group_of(alias), source.archive)).newest()
    if is_archive_behind(alias, timeline, committed_index(alias) if index is None else index):
        raise OperationAborted(
            gettext(
                "The archive of the database %(alias)s ends at %(time)s, and is missing later "
                "writes. To find out why, %(advice)s. Try again when the archive has caught up."
            )
            % {
                "alias": alias,
                "time": format_time(timeline.end.latest_ms),
                "advice": instruction("status"),
            }
        )
    resolver.check_entries(alias, timeline, timeline.end.last)
    return timeline


def catch_up(alias: str, window: Window, source: Source, index: int | None = None) -> Window:
    """Wait for the entry at `index` to be archived, and extend the window if it is open-ended."""
    timeline = window.timeline
    end_ms = timeline.end.latest_ms
    if is_archive_behind(alias, timeline, index):
        message = gettext(
            "The archive ends at %(time)s. This machine has later entries that are not in the "
            "archive."
        )
        window.notes.insert(0, message % {"time": format_time(end_ms)})
    elif timeline.end.latest_ms < window.since_ms:
        message = gettext("The last entry in the archive was written at %(time)s.")
        window.notes.append(_add_range_note(window, message, end_ms))
    last = last_entry_index(timeline)
    if not window.is_open_ended or last <= window.last:
        return window
    resolver = TimelineResolver(Scope.DATABASE, timeline_name=source.timeline)
    resolver.check_entries(alias, timeline, timeline.end.last)
    return window._replace(last=last)


def find_window(
    alias: str,
    archive: Archive,
    timeline_name: str,
    *,
    around: str | None = None,
    since: str | None = None,
    until: str | None = None,
) -> Window:
    """Return the requested window. `around`, `since` and `until` can be times or log indexes.

    Pass the result to `catch_up()`. You can read its entries first, which shortens the wait.
    """
    resolver = TimelineResolver(Scope.DATABASE, timeline_name=timeline_name)
    timelines = resolver.timelines(alias, archive)

    def point_at_index(index: int) -> PointInTime:
        newest = timelines.timelines[-1]
        if index > newest.end.last:
            is_archive_behind(alias, newest)  # This waits for the entry, which may be deferred.
        return timelines.at_index(index)

    clock = local_clock(alias)
    bounds = _parse_bounds(point_at_index, clock.now_ms, around, since, until)
    _check_order(bounds, since, until)
    if end_point := bounds.points_by_argument.get(until or around):
        timeline = end_point.timeline
    elif bounds.is_open_ended:
        timeline = timelines.newest()
    else:
        timeline = timelines.running_at(bounds.until_ms)
    if not bounds.is_open_ended and bounds.until_ms >= timeline.times()[1]:
        is_archive_behind(alias, timeline)  # The window may end among the entries that arrive.

    time_index = TimeIndex(timeline, bounds.since_ms - 1, bounds.until_ms, local_clock=clock)
    start = time_index.look_up(bounds.since_ms - 1)
    end = time_index.look_up(bounds.until_ms)
    after, last = _index_range(timeline, bounds, start, end)
    last = min(last, timelines.last_index_of(timeline))
    resolver.check_entries(alias, timeline, last)

    window = Window(
        bounds.since_ms,
        bounds.until_ms,
        timeline,
        after,
        last,
        notes=[],
        range_notes=[],
        is_open_ended=bounds.is_open_ended,
    )
    ambiguity = start.ambiguity or end.ambiguity
    window.notes.extend(_notes(archive, window, ambiguity))
    return window


def _parse_bounds(
    point_at_index: Callable[[int], PointInTime],
    now_ms: int,
    around: str | None,
    since: str | None,
    until: str | None,
) -> _Bounds:
    points_by_argument: dict[str | None, PointInTime] = {}

    def parse(text: str) -> int:
        index = parse_index(text)
        if index is None:
            return parse_time(text, now_ms)
        points_by_argument[text] = point_at_index(index)
        return points_by_argument[text].time_ms

    middle_ms = None if around is None else parse(around)
    if until is not None:
        until_ms = parse(until)
    elif middle_ms is not None:
        until_ms = min(max(now_ms, middle_ms), middle_ms + WINDOW_MARGIN_MS)
    else:
        until_ms = now_ms
    if since is not None:
        since_ms = parse(since)
    elif middle_ms is not None:
        since_ms = middle_ms - WINDOW_MARGIN_MS
    else:
        since_ms = until_ms - DEFAULT_WINDOW_DURATION_MS
    return _Bounds(
        since_ms, until_ms, points_by_argument, is_open_ended=around is None and until is None
    )


def _check_order(bounds: _Bounds, since: str | None, until: str | None) -> None:
    """Raise `OperationAborted` if the window starts after it ends."""
    points_by_argument = bounds.points_by_argument
    if since in points_by_argument and bounds.is_open_ended:
        return
    if since in points_by_argument and until in points_by_argument:
        is_reversed = points_by_argument[since].index > points_by_argument[until].index
    else:
        is_reversed = bounds.since_ms > bounds.until_ms
    if is_reversed:
        raise OperationAborted(
            gettext(
                "The start of the time range (%(since)s) is after its end (%(until)s). Pass the "
                "earlier time to --since."
            )
            % {"since": format_time(bounds.since_ms), "until": format_time(bounds.until_ms)}
        )


def _index_range(
    timeline: Timeline, bounds: _Bounds, start: LookupResult, end: LookupResult
) -> tuple[int, int]:
    """Return the log indexes of the last entry before the window and the last entry in it."""
    after = start.indexes[0] if start.last else 0
    # If the archive has a gap before `next_index`, the missing entries may be in the window.
    last = timeline.end.last if bounds.is_open_ended else max([end.next_index - 1, *end.indexes])
    for point in bounds.points_by_argument.values():
        if point.timeline is timeline:
            after = min(after, point.index - 1)
            last = max(last, point.index)
    return max(after, first_entry_index(timeline) - 1), last


def _notes(archive: Archive, window: Window, ambiguity: str | None) -> Iterator[str]:
    """Yield warnings that the window may omit relevant entries or include unrelated entries."""
    timeline = window.timeline
    remaining_timelines = other_timelines(archive, timeline)
    yield from _concurrent_timeline_notes(window, remaining_timelines)
    if ambiguity:
        consequence = gettext(
            "The list includes every commit that may fall within the time range, regardless "
            "of which clock was correct."
        )
        yield f"{ambiguity} {consequence}"
    spans = timeline.spans()
    if spans and window.since_ms < spans[0].first_ms:
        if remaining_timelines:
            message = gettext("This cluster's timeline begins at %(time)s.")
        else:
            message = gettext("The archive begins at %(time)s.")
        yield _add_range_note(window, message, spans[0].first_ms)


def _add_range_note(window: Window, message: str, time_ms: int) -> str:
    note = message % {"time": format_time(time_ms)}
    window.range_notes.append(note)
    return note


def _concurrent_timeline_notes(
    window: Window, remaining_timelines: Iterable[Timeline]
) -> Iterator[str]:
    for other in remaining_timelines:
        if other.times()[0] <= window.until_ms and other.times()[1] >= window.since_ms:
            yield gettext(
                "Another cluster also wrote to the archive during this period. To see its "
                "changes, add: --timeline %(name)s"
            ) % {"name": other.name}
