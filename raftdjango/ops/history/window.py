"""Finds the entries of the archive that lie between two times."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.archive.time_index import TimeIndex
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.local_cluster import lags
from raftdjango.ops.restore.resolver import Scope, TimelineResolver
from raftdjango.ops.restore.restore_points import other_timelines, present
from raftdjango.ops.text.times import format_time, parse_index, parse_time

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.archive import Archive, PointInTime, Timeline

AROUND_MS, LENGTH_MS = 5 * 60_000, 60 * 60_000
"""How far a window reaches to both sides of a time, and how long it is without a beginning."""


class Window(NamedTuple):
    """A stretch of time, and the entries after `after` and up to `last` that cover it."""

    since_ms: int
    until_ms: int
    timeline: Timeline
    after: int
    last: int
    notes: list[str]


def find_window(
    alias: str,
    archive: Archive,
    timeline_name: str,
    *,
    around: str | None = None,
    since: str | None = None,
    until: str | None = None,
) -> Window:
    """Return the window that the operator has named by times or log indexes."""
    resolver = TimelineResolver(Scope.DATABASE, timeline_name=timeline_name)
    choice = resolver.timelines(alias, archive)
    clock = present(alias)
    now = clock.now_ms
    named: dict[str | None, PointInTime] = {}
    """The entries that are named by their indexes. They count, whatever their times are."""

    def parse(text: str) -> int:
        if (index := parse_index(text)) is None:
            return parse_time(text, now)
        named[text] = choice.at_index(index)
        return named[text].time_ms

    middle = None if around is None else parse(around)
    until_ms = now if middle is None else min(max(now, middle), middle + AROUND_MS)
    until_ms = until_ms if until is None else parse(until)
    since_ms = until_ms - LENGTH_MS if middle is None else middle - AROUND_MS
    since_ms = since_ms if since is None else parse(since)
    is_open = around is None and until is None  # It ends with the last entry, whatever its time.
    if since in named and (is_open or until in named):
        is_reversed = not is_open and named[since].index > named[until].index
    else:
        is_reversed = since_ms > until_ms
    if is_reversed:
        raise OperationAborted(
            gettext("%(since)s is after %(until)s. Name the earlier time with --since.")
            % {"since": format_time(since_ms), "until": format_time(until_ms)}
        )
    if moment := named.get(until or around):
        timeline = moment.timeline
    else:
        timeline = choice.newest() if is_open else choice.running_at(until_ms)
    is_behind = (is_open or until_ms >= timeline.times()[1]) and lags(alias, timeline)
    dating = TimeIndex(timeline, since_ms - 1, until_ms, local_clock=clock)
    first, last = dating.look_up(since_ms - 1), dating.look_up(until_ms)
    after = first.indexes[0] if first.last else 0
    # Entries that are missing before `following` may be of that time too.
    up_to = timeline.end.last if is_open else max([last.next_index - 1, *last.indexes])
    for moment in [each for each in named.values() if each.timeline is timeline]:
        after, up_to = min(after, moment.index - 1), max(up_to, moment.index)
    after = max([after, *(span.first for span in timeline.spans()[:1])])
    up_to = min(up_to, choice.last_index_of(timeline))
    resolver.check_entries(alias, timeline, up_to)
    window = Window(since_ms, until_ms, timeline, after, up_to, [])
    window.notes.extend(
        _notes(archive, window, first.ambiguity or last.ambiguity, is_behind=is_behind)
    )
    return window


def _notes(
    archive: Archive, window: Window, doubt: str | None, *, is_behind: bool
) -> Iterator[str]:
    """Yield why the window may lack what the operator looks for, or have more."""
    timeline, since_ms = window.timeline, window.since_ms
    others = other_timelines(archive, timeline)
    for each in others:
        if each.times()[0] <= window.until_ms and each.times()[1] >= since_ms:
            text = gettext(
                "Another cluster wrote at that time too. To see it, add: --timeline %(name)s"
            )
            yield text % {"name": each.name}
    end_ms = timeline.end.latest_ms
    if is_behind:
        text = gettext(
            "The archive ends at %(time)s, and lacks later entries that this machine has."
        )
        yield text % {"time": format_time(end_ms)}
    elif end_ms < since_ms:
        yield gettext("The archive's last entry is of %(time)s.") % {"time": format_time(end_ms)}
    if doubt:
        text = gettext("%(why)s So this list has all that may be of that time, by any clock.")
        yield text % {"why": doubt}
    if (spans := timeline.spans()) and since_ms < spans[0].first_ms:
        text = gettext("The archive begins at %(time)s.")
        if others:
            text = gettext("This cluster's timeline begins at %(time)s.")
        yield text % {"time": format_time(spans[0].first_ms)}
