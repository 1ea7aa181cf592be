"""Decides what is left of a lost site whose last base backup never reached the archive.

The log does not contain the data that a restore, an import or a recovery has installed, nor the
entries in a gap. The entries that follow are archived within seconds, but they cannot be replayed
without a base backup, which takes longer. If the site loses its disks in between, its latest data
cannot be rebuilt.

All databases then go back together, even those that have their base backups, because rows refer to
uploads and shard keys in other databases. They return to the last time at which the whole site can
be rebuilt. If the site had no data at that time, `resolver.py` chooses an earlier site.

A corrupt file is not a reason to go back, and neither is a gap long before the end of a timeline,
which suggests a deleted file. Both remain errors, because the operator may be able to get the file
back, or may have a daily backup that is more recent.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property
from itertools import chain, islice
from typing import TYPE_CHECKING

from raftdjango.formats.archive import ArchiveError, PointInTime, files
from raftdjango.formats.archive.errors import ArchiveFileCorrupt, ArchiveFileMissing
from raftdjango.formats.archive.markers import Ownership
from raftdjango.formats.archive.missing_writes import COUNT_MAX, describe_count
from raftdjango.formats.archive.reader import is_after_start, start_ms
from raftdjango.formats.archive.time_index import TimeIndex
from raftdjango.formats.archive.timeline import local_time
from raftdjango.formats.data_dir.cluster_id import recovery_count
from raftdjango.formats.entries import MalformedCommand, Statement, WriteSet, decode_command
from raftdjango.formats.system_tables.site_tables import HOSTING_TABLES
from raftdjango.node.archiving.missing_writes import is_lasting_write
from raftdjango.ops.timelines.sites import ArchivedSite, SiteCatalog

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from raftdjango.formats.archive import Timeline
    from raftdjango.formats.archive.timeline import Span
    from raftdjango.formats.entries.feed import FeedEntry

RESTORE_SPREAD_MS_MAX = 600_000
"""How far apart the restores of two databases can be if one command has made both."""
FIRST_SEGMENT_DELAY_MS_MAX = 600_000
"""A site that has run for longer than this without archiving a database did not have it."""
BASE_DELAY_MS_MAX = 3_600_000
"""A site that has run for longer than this after a gap would have uploaded a base backup."""


class ShortenedSite(ArchivedSite):
    """A site as it was at an earlier time."""

    def __init__(self, site: ArchivedSite, ends: dict[str, PointInTime]) -> None:
        super().__init__(site.main, site.timelines)
        self.ends = ends
        """The last entry of each database, by alias."""

    @cached_property
    def is_used(self) -> bool:
        return any(any(_write_times(end.timeline, 0, end.index)) for end in self.ends.values())

    @cached_property
    def seeded_aliases(self) -> set[str]:
        return {
            alias
            for alias, end in self.ends.items()
            if end.timeline.start.first > 1
            or any(file.last <= end.index for file in _restores(end.timeline))
        }


class RestorableSites:
    """The part of each site in a catalog that can be rebuilt, in the databases `aliases`."""

    def __init__(self, catalog: SiteCatalog, aliases: Collection[str]) -> None:
        self._catalog = catalog
        self._aliases = aliases

    @cached_property
    def incomplete(self) -> list[ArchivedSite]:
        """The sites whose latest data cannot be rebuilt, oldest first."""
        return list(filter(self._is_incomplete, self._catalog.sites))

    @cached_property
    def sites(self) -> list[ArchivedSite]:
        """The sites, oldest first. An incomplete site is either shortened or omitted."""
        return list(filter(None, map(self._restorable_part, self._catalog.sites)))

    def describe_omissions(self, chosen: ArchivedSite | None) -> str:
        """Say what is missing from the chosen site, or return "" if it has the latest data."""
        index_by_timeline = _last_indexes(chosen) if chosen else {}
        sentences = [
            sentence
            for site in self.incomplete
            if chosen is None or not _precedes(site, chosen)
            for sentence in _describe(site, self._newest(site), index_by_timeline)
        ]
        if not sentences:
            return ""
        return " ".join(
            [
                "The site's latest data cannot be restored, because a base backup is missing from "
                "the archive.",
                *sentences,
                "A disk or a daily backup from that period may have the missing data.",
            ]
        )

    def _is_incomplete(self, site: ArchivedSite) -> bool:
        # A running cluster is about to upload its base backups, and its data must not be replaced.
        if site is self._catalog.local:
            return False
        return self._lacks_database(site) or bool(self._without_base(site))

    def _without_base(self, site: ArchivedSite) -> list[Timeline]:
        return list(filter(_lacks_base, self._newest(site)))

    def _newest(self, site: ArchivedSite) -> list[Timeline]:
        return [timelines[-1] for timelines in self._timelines(site).values()]

    def _timelines(self, site: ArchivedSite) -> dict[str, list[Timeline]]:
        return {alias: site.timelines[alias] for alias in self._aliases if site.timelines[alias]}

    def _lacks_database(self, site: ArchivedSite) -> bool:
        """Return whether the site was lost before it had archived a database of earlier sites."""
        main = site.main
        assert main is not None
        if main.end.latest_ms - start_ms(main) > FIRST_SEGMENT_DELAY_MS_MAX:
            return False
        return any(
            timelines and not any(is_after_start(item.end, main) for item in timelines)
            for alias, timelines in self._catalog.timelines.items()
            if alias in self._aliases and not site.timelines[alias]
        )

    def _restorable_part(self, site: ArchivedSite) -> ArchivedSite | None:
        if site is self._catalog.local:
            return site
        if self._lacks_database(site):
            return None
        limits = [_limit_ms(item, item.last_span(), site) for item in self._without_base(site)]
        limits += self._limits_from_successors(site)
        if not limits:
            return site
        # At that time, another database may still have been waiting for an earlier base backup.
        attempts = (self._shorten(site, time_ms) for time_ms in _times_to_try(site, min(limits)))
        return next(filter(None, attempts), None)

    def _shorten(self, site: ArchivedSite, time_ms: int) -> ShortenedSite | None:
        ends = {}
        for alias, timelines in self._timelines(site).items():
            if (end := _last_point(timelines, time_ms)) is None:
                return None
            ends[alias] = end
        return ShortenedSite(site, ends)

    def _limits_from_successors(self, site: ArchivedSite) -> list[int]:
        """Return when an incomplete site has continued some of this site's timelines.

        That happens if only the main database was recovered or has forked.
        """
        assert site.main is not None
        return [
            max(site.main.end.latest_ms, start_ms(other.main) - 1)
            for other in self.incomplete
            if other.main
            and start_ms(other.main) > start_ms(site.main)
            and not set(other.all_timelines).isdisjoint(site.all_timelines)
        ]


def find_incomplete_clusters() -> set[bytes]:
    """Return the ids of the archive's main clusters whose latest data cannot be rebuilt."""
    catalog = SiteCatalog(None, ignore_local=True)
    sites = RestorableSites(catalog, catalog.timelines).incomplete
    return {site.main.cluster_id for site in sites if site.main}


def _lacks_base(timeline: Timeline) -> bool:
    if timeline.unusable or timeline.is_reachable(timeline.end.last):
        return False
    span = timeline.last_span()
    resumed_ms = _end_of_gap_ms(timeline, span.last) if span else None
    return resumed_ms is None or timeline.end.latest_ms - resumed_ms <= BASE_DELAY_MS_MAX


def _end_of_gap_ms(timeline: Timeline, index: int) -> int | None:
    """Return when archiving has resumed, if the entries that follow `index` are missing."""
    following = next((file for file in timeline.segments if file.last > index), None)
    return following.earliest_ms if following and following.first > index + 1 else None


def _restores(timeline: Timeline) -> list[files.ArchiveFile]:
    """Return the segments that end with a restore, in log order."""
    segments = {file.last: file for file in timeline.segments if file.kind == files.RESTORE}
    return [segments[index] for index in sorted(segments)]


def _times_to_try(site: ArchivedSite, limit_ms: int) -> list[int]:
    """Return `limit_ms`, and the earlier times at which restore points end, latest first."""
    times = {
        _limit_ms(timeline, span, site)
        for timeline in site.all_timelines
        for span in timeline.spans()
        if span.last < timeline.end.last
    }
    return sorted({min(time_ms, limit_ms) for time_ms in [*times, limit_ms]}, reverse=True)


def _limit_ms(timeline: Timeline, span: Span | None, site: ArchivedSite) -> int:
    """Return the last time to which a site can return if nothing after `span` can be rebuilt."""
    if span is None:
        return timeline.times()[0] - 1
    if all(file.last != span.last + 1 for file in _restores(timeline)):
        return span.last_ms
    # A restore replaces the databases one after another, and must be undone in all of them.
    times = [span.last_ms]
    for other in site.all_timelines:
        restore_times = [file.latest_ms for file in _restores(other)]
        times += sorted(restore_times, key=lambda time_ms: abs(time_ms - span.last_ms))[:1]
    return min(time_ms for time_ms in times if span.last_ms - time_ms <= RESTORE_SPREAD_MS_MAX) - 1


def _last_point(timelines: list[Timeline], time_ms: int) -> PointInTime | None:
    """Return the state of a database at a time, or None if that state cannot be rebuilt."""
    started = [timeline for timeline in timelines if timeline.times()[0] <= time_ms]
    if not started:
        return None
    timeline = started[-1]
    last, next_index, *_ = TimeIndex(timeline, time_ms).look_up(time_ms)
    if last is None or not timeline.is_reachable(last.log_index):
        if error := next(iter(timeline.unusable.values()), None):
            raise error
        return None
    is_in_gap = next_index > last.log_index + 1 and last.time_ms < time_ms
    return None if is_in_gap else PointInTime(timeline, last.log_index, last.time_ms)


def _precedes(site: ArchivedSite, chosen: ArchivedSite) -> bool:
    """Return whether `site` had ended when `chosen` began, so that nobody expects its writes."""
    assert site.main is not None
    assert chosen.main is not None
    if start_ms(site.main) >= start_ms(chosen.main):
        return False
    return not is_after_start(site.main.end, chosen.main)


def _last_indexes(site: ArchivedSite) -> dict[Timeline, int]:
    if isinstance(site, ShortenedSite):
        return {end.timeline: end.index for end in site.ends.values()}
    return {timeline: timeline.end.last for timeline in site.all_timelines}


def _describe(
    site: ArchivedSite, newest: list[Timeline], index_by_timeline: dict[Timeline, int]
) -> Iterator[str]:
    """Describe what a site's newest timelines have after the entries that are restored."""
    assert site.main is not None
    restore_times = []
    all_write_times = []
    for timeline in newest:
        index = index_by_timeline.get(timeline, 0)
        if not index and _begins_with_file(timeline):
            restore_times.append(timeline.times()[0])
        restore_times += [file.latest_ms for file in _restores(timeline) if file.last > index]
        # The writes before a restore count too, because the restore may have kept them.
        all_write_times.append(_write_times(timeline, index, timeline.end.last))
    yield from _describe_gaps(newest)
    yield from _describe_writes(site.main, chain.from_iterable(all_write_times))
    if restore_times and not _has_only_restored_itself(site):
        yield (
            f"The restore or import of {local_time(max(restore_times))} in timeline "
            f"{site.main.name} is lost, so any data that it had removed is back. Repeat it, unless "
            "it only restored the latest data."
        )


def _describe_gaps(timelines: list[Timeline]) -> Iterator[str]:
    for timeline in timelines:
        span = timeline.last_span()
        if span and (resumed_ms := _end_of_gap_ms(timeline, span.last)):
            yield (
                f"Any writes from {local_time(span.last_ms)} to {local_time(resumed_ms)} never "
                f"reached timeline {timeline.name}."
            )


def _describe_writes(main: Timeline, write_times: Iterator[int]) -> Iterator[str]:
    if times := sorted(islice(write_times, COUNT_MAX)):
        last_ms = times[-1] if len(times) < COUNT_MAX else main.end.latest_ms
        period = " to ".join(dict.fromkeys(map(local_time, [times[0], last_ms])))
        yield (
            f"The restored data is missing {describe_count(len(times))} from {period}, when the "
            f"site was using timeline {main.name}."
        )


def _begins_with_file(timeline: Timeline) -> bool:
    """Return whether a timeline's cluster was created from a backup or another database file."""
    is_new_cluster = timeline.number == 1 and not recovery_count(timeline.cluster_id)
    return is_new_cluster and timeline.start.first > 1


def _has_only_restored_itself(site: ArchivedSite) -> bool:
    """Return whether the site's only restore was a container's automatic restore."""
    assert site.main is not None
    if any(len(_restores(item)) > 1 or _begins_with_file(item) for item in site.all_timelines):
        return False
    cluster = site.main.cluster_id.hex()
    with suppress(ArchiveError):  # A site outside containers needs no access to the markers.
        takeovers = Ownership.read(site.main.location, dict).takeovers
        restores = [item for item in takeovers if item.cluster == cluster]
        return bool(restores) and all(item.is_automatic for item in restores)
    return False


def _write_times(timeline: Timeline, after: int, last: int) -> Iterator[int]:
    """Yield the Unix time of each of the project's writes in a range, which may have gaps."""
    for segment in list(timeline.segments):
        if segment.last <= after or segment.first > last:
            continue
        try:
            entries, _ = timeline.read_segment(segment)
        except (ArchiveFileCorrupt, ArchiveFileMissing):
            yield segment.latest_ms  # The segment may have contained writes.
            continue
        for entry in entries:
            if after < entry.index <= last and _is_project_write(entry):
                yield entry.time_ms
        after = segment.last


def _is_project_write(entry: FeedEntry) -> bool:
    """Return whether an entry is a write that neither `migrate` nor a container would repeat."""
    if entry.command is None or not is_lasting_write(entry):
        return False
    try:
        body = decode_command(entry.command).body
    except MalformedCommand:
        return True
    if not isinstance(body, WriteSet) or body.fence:
        return False
    return not all(
        isinstance(operation, Statement) and any(name in operation.sql for name in HOSTING_TABLES)
        for operation in body.operations
    )
