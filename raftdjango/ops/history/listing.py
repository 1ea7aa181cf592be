"""Lists the changes of a period, for the terminal and the admin.

The archive is read in two passes. The first ranks all changes of the period. The second reads only
the segments that have the selected changes, and counts their rows exactly. It also reads the
entries after the period, because they may continue or undo a change.
"""

from __future__ import annotations

from bisect import bisect_left
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.conf import group_of, main_alias
from raftdjango.formats.archive import ArchiveError, open_archive
from raftdjango.formats.archive.time_index import CLOCK_SKEW_MAX_MS
from raftdjango.formats.sql.schema import fold_case
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history.changes import OWN_HISTORY
from raftdjango.ops.history.collecting import Collector, machine_names
from raftdjango.ops.history.commits import (
    Gap,
    Meter,
    gap_before,
    index_at,
    last_entry_index,
    read_entries,
)
from raftdjango.ops.history.ranking import Order, Ranking
from raftdjango.ops.history.tables import never_undone_tables
from raftdjango.ops.history.window import archived_aliases, catch_up, committed_index, find_window
from raftdjango.utils.files.progress import no_progress

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence

    from raftdjango.formats.archive import Timeline
    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.ops.history.changes import Change, Source
    from raftdjango.ops.history.ranking import Part
    from raftdjango.ops.history.window import Window
    from raftdjango.utils.files.progress import ProgressCallback

__all__ = ["Listing", "Order", "Query", "list_changes"]

DEFAULT_SINCE = "24 hours ago"
LOOKBACK_MS = 10 * 60_000
"""How far before the period a change is followed. A process may have been writing for weeks."""


@dataclass(frozen=True, kw_only=True)
class Query:
    """Which changes to list. A time is any text that the command accepts, or a log index."""

    aliases: Sequence[str] | None = None
    around: str | None = None
    since: str | None = None
    until: str | None = None
    tables: Collection[str] | None = None
    """Case-folded names, of which a change must affect one. Only these count toward its size.

    The default is all tables except those that are never undone.
    """
    shows_routine: bool = False
    """Whether to list logins and the scheduler's records of periodic tasks."""
    user: str = ""
    """A user's primary key."""
    origin: str = ""
    """A text that the origin's name must contain, in any case."""
    order: Order = Order.BOTH
    offset: int = 0
    limit: int = 20
    source: Source = OWN_HISTORY


@dataclass(kw_only=True)
class Listing:
    """One page of changes, beginning with the latest or the largest."""

    changes: list[Change] = field(default_factory=list)
    total: int = 0
    """The number of changes on all pages."""
    commits: int = 0
    """The number of commits that those changes have within the period."""
    hidden: int = 0
    """The number of further changes that are routine, or that affect other tables."""
    since_ms: int = 0
    until_ms: int = 0
    timelines: dict[str, Timeline] = field(default_factory=dict)
    """The timeline of each database that was read."""
    tables: set[str] = field(default_factory=set)
    """The case-folded names of all tables that were written to within the period."""
    notes: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    """The reasons why some entries could not be read."""
    failures: list[str] = field(default_factory=list)
    """The reasons why some databases could not be read at all."""


def list_changes(query: Query, progress: ProgressCallback = no_progress) -> Listing:
    """Return the changes that match a query. Raise an error only if no database can be read."""
    ranking = Ranking(
        tables=query.tables, user=query.user, origin=query.origin, shows_routine=query.shows_routine
    )
    with closing(ranking):
        reader = _Reader(query, ranking)
        reader.rank(progress)
        changes = reader.collect(ranking.select(query.order, query.offset, query.limit))
        totals = ranking.totals()
    window = next(iter(reader.windows.values()))
    return Listing(
        changes=sorted(changes, key=_sort_key(query), reverse=True),
        total=totals.changes,
        commits=totals.commits,
        hidden=totals.hidden,
        since_ms=window.since_ms,
        until_ms=window.until_ms,
        timelines={alias: window.timeline for alias, window in reader.windows.items()},
        tables=ranking.tables,
        notes=list(reader.notes()),
        problems=list(reader.problems()),
        failures=reader.failures(),
    )


def _sort_key(query: Query) -> Callable[[Change], tuple[int, ...]]:
    never_undone = never_undone_tables()

    def is_relevant(table: str) -> bool:
        return table not in never_undone if query.tables is None else table in query.tables

    def by_time(change: Change) -> tuple[int, ...]:
        return change.last_time_ms, change.id.index

    def by_size(change: Change) -> tuple[int, ...]:
        counts = change.tables.items()
        rows = sum(count.rows for table, count in counts if is_relevant(fold_case(table)))
        return rows, *by_time(change)

    return by_size if query.order is Order.SIZE else by_time


class _Reader:
    """Reads as many of the databases as possible."""

    def __init__(self, query: Query, ranking: Ranking) -> None:
        self._query = query
        self._ranking = ranking
        aliases = query.aliases or archived_aliases(query.source)
        self._aliases = sorted(aliases, key=lambda alias: alias != main_alias())
        self.windows: dict[str, Window] = {}
        self._gaps: dict[str, list[Gap]] = {alias: [] for alias in aliases}
        self._errors: dict[str, str] = {}

    def rank(self, progress: ProgressCallback) -> None:
        """Add the commits of the period to the ranking."""
        query = self._query
        committed = {alias: committed_index(alias) for alias in self._aliases}
        for alias in self._aliases:
            with self._noting_failure(alias):
                archive = open_archive(group_of(alias), query.source.archive)
                since = query.since or (None if query.around or query.until else DEFAULT_SINCE)
                self.windows[alias] = find_window(
                    alias,
                    archive,
                    query.source.timeline,
                    around=query.around,
                    since=since,
                    until=query.until,
                )
        meter = Meter(progress, sum(window.last - window.after for window in self.windows.values()))
        for alias, window in list(self.windows.items()):
            with self._noting_failure(alias):
                # The latest commits reach the archive while the earlier ones are being read.
                self._ranking.add(alias, meter(self._entries(alias, window.after + 1, window.last)))
                whole = self.windows[alias] = catch_up(
                    alias, window, query.source, committed[alias]
                )
                first = max(window.after, window.last) + 1
                self._ranking.add(alias, self._entries(alias, first, whole.last))

    def collect(self, keys: list[bytes]) -> list[Change]:
        """Read the selected changes."""
        parts = [part for key in keys for part in self._ranking.parts(key)]
        if not parts:
            return []
        collector = Collector(keys, self._ranking.undos)
        since_ms = next(iter(self.windows.values())).since_ms
        gaps = [Gap(since_ms - LOOKBACK_MS, "")]
        for alias, window in self.windows.items():
            timeline = window.timeline
            for first, last in _ranges_of(parts, alias, window):
                collector.read(alias, self._entries(alias, first, last), has_undos=False)
            collector.read(alias, self._entries(alias, window.last + 1, last_entry_index(timeline)))
            gaps += gap_before(timeline) + self._gaps[alias]
        machines = machine_names()
        return [
            builder.build(self._ranking.undos, machines, is_whole=not builder.gap_within(gaps))
            for builder in collector.builders.values()
            if builder.has_commits
        ]

    def _entries(self, alias: str, first: int, last: int) -> Iterator[FeedEntry]:
        return read_entries(self.windows[alias].timeline, first, last, self._gaps[alias])

    @contextmanager
    def _noting_failure(self, alias: str) -> Iterator[None]:
        try:
            yield
        except (OperationAborted, ArchiveError) as error:
            self.windows.pop(alias, None)
            self._errors[alias] = str(error)
            if len(self._aliases) == 1:
                raise
            if len(self._errors) == len(self._aliases):
                raise OperationAborted("\n".join(self.failures())) from error

    def notes(self) -> Iterator[str]:
        for position, (alias, window) in enumerate(self.windows.items()):
            for note in window.notes:
                # A line for each new or idle shard would bury the list.
                if not (position and note in window.range_notes):
                    yield _about(alias, note)

    def problems(self) -> Iterator[str]:
        for alias, gaps in self._gaps.items():
            yield from dict.fromkeys(_about(alias, gap.reason) for gap in gaps)

    def failures(self) -> list[str]:
        aliases_by_error: dict[str, list[str]] = {}
        for alias, error in self._errors.items():
            aliases_by_error.setdefault(error, []).append(alias)
        message = gettext("The history of %(aliases)s is not shown. %(error)s")
        return [
            message % {"aliases": ", ".join(aliases), "error": error}
            for error, aliases in aliases_by_error.items()
        ]


def _about(alias: str, message: str) -> str:
    return gettext("Database %(alias)s: %(message)s") % {"alias": alias, "message": message}


def _ranges_of(parts: list[Part], alias: str, window: Window) -> list[tuple[int, int]]:
    """Return the ranges of a database's entries, up to the window's end, that have these parts."""
    ranges = [(part.first, part.last) for part in parts if part.alias == alias]
    began_ms = min(part.began_ms for part in parts) - CLOCK_SKEW_MAX_MS
    if began_ms < window.since_ms:
        first = index_at(window.timeline, max(began_ms, window.since_ms - LOOKBACK_MS))
        ranges.append((first, window.after))
    return _merge_by_segment(window.timeline, ranges)


def _merge_by_segment(timeline: Timeline, ranges: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Merge the ranges of log indexes that overlap or share a segment, and sort them."""
    ends = sorted(segment.last for segment in timeline.segments)
    merged: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if merged and bisect_left(ends, first) <= bisect_left(ends, merged[-1][1]):
            merged[-1] = merged[-1][0], max(merged[-1][1], last)
        elif first <= last:
            merged.append((first, last))
    return merged
