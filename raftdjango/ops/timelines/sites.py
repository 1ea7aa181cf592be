"""Groups the archive's timelines into sites. `resolver.py` chooses among the sites.

Each database is a Raft group with its own cluster id and its own timelines, so the names of the
timelines do not show which of them belong together. A site is identified by the timeline of its
main database. Each timeline of the site's other databases carries *marks*: the cluster ids of the
main database on the machines that wrote the timeline.
"""

from __future__ import annotations

import math
from functools import cache, cached_property
from itertools import chain, pairwise
from operator import attrgetter
from typing import TYPE_CHECKING

from raftdjango.conf import backed_up_aliases, group_of
from raftdjango.formats.archive import PointInTimeUnreachable, Timeline, open_archive
from raftdjango.formats.archive.markers import Ownership
from raftdjango.formats.archive.missing_writes import Records
from raftdjango.formats.archive.reader import (
    has_data,
    has_writes,
    is_after_start,
    is_blank,
    main_group,
    start_ms,
)
from raftdjango.formats.archive.time_index import CLOCK_SKEW_MAX_MS
from raftdjango.node.archiving.missing_writes import is_lasting_write
from raftdjango.ops.timelines import local_cluster
from raftdjango.ops.timelines.local_cluster import contains_entry
from raftdjango.shards.databases import KEYS_ALIAS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.formats.archive.markers import Takeover

FORK_DELAY_MAX_MS = 120_000
"""How far apart the forks of two databases can be if the same disk rollback caused both."""


class ArchivedSite:
    """The timelines that one installation of the project has archived."""

    def __init__(
        self,
        main: Timeline | None,
        timelines: Mapping[str, list[Timeline]],
        *,
        has_unarchived_entries: bool = False,
    ) -> None:
        self.main = main
        """The timeline of the main database. It can be None only for the local site."""
        self.timelines = timelines
        """The timelines by database alias, oldest first."""
        self.all_timelines = list(chain.from_iterable(timelines.values()))
        self._has_unarchived_entries = has_unarchived_entries

    @cached_property
    def is_used(self) -> bool:
        """Whether the site may have data that neither `migrate` nor `restore` has written."""
        if self._has_unarchived_entries:
            return True
        return any(has_writes(timeline, application_only=True) for timeline in self.all_timelines)

    @cached_property
    def seeded_aliases(self) -> set[str]:
        """The databases whose data may have come from a restore, an adoption or a recovery."""
        return {
            alias
            for alias, timelines in self.timelines.items()
            if any(timeline.has_external_data for timeline in timelines)
        }

    def continues(self, earlier: ArchivedSite) -> bool:
        """Return whether this site was seeded in each database in which `earlier` has data.

        At least one database must be seeded. This is a heuristic, because the archive does not
        record where the data came from.
        """
        if not self.seeded_aliases:
            return False
        for alias, timelines in earlier.timelines.items():
            if alias in self.seeded_aliases:
                continue
            if alias == KEYS_ALIAS:
                # `restore --all` skips this database if no shard keys are missing from it.
                continue
            if timelines == self.timelines.get(alias):
                # Both sites share this timeline, because `recover --database` was run only for
                # a different database.
                continue
            if any(has_data(timeline) for timeline in timelines):
                return False
        return True

    def is_displaced_by(self, takeover: Takeover) -> bool:
        """Return whether this is another cluster's site, which has not written since a takeover."""
        if self.main is None or self.main.cluster_id.hex() == takeover.cluster:
            return False
        return all(takeover.has_displaced(item.end.latest_ms) for item in self.all_timelines)

    def has_entries_after(self, time_ms: int) -> bool:
        """Return whether any database of the site has archived an entry after this time."""
        return any(time_ms < timeline.end.latest_ms for timeline in self.all_timelines)


class SiteCatalog:
    """All sites in an archive, including the site of this machine's cluster."""

    def __init__(self, location: str | None, *, ignore_local: bool) -> None:
        """List the archive's timelines. If `ignore_local` is true, leave the local site empty."""
        aliases = {group_of(alias): alias for alias in backed_up_aliases()}
        self.main_alias = aliases[main_group(aliases)]
        self._archives = {alias: open_archive(group, location) for group, alias in aliases.items()}
        self.location_label = self._archives[self.main_alias].location.label
        self._marks = cache(Timeline.marks)
        self.timelines = self._list_timelines()
        """All timelines by database alias, oldest first."""
        self.local = ArchivedSite(None, {})
        if ignore_local:
            return
        self.local = self._local_site()
        if not self.local.is_used:
            # The cluster's first writes may not have reached the archive yet.
            is_complete = local_cluster.wait_for_all_archives(self._archives, self.main_alias)
            self.timelines = self._list_timelines()
            self.local = self._local_site(has_unarchived_entries=not is_complete)

    @cached_property
    def sites(self) -> list[ArchivedSite]:
        """One site for each timeline of the main database, oldest first."""
        return [
            self.local if main is self.local.main else self._site_of(main)
            for main in self.timelines[self.main_alias]
        ]

    def omit_unused_forks(self, name: str) -> None:
        """Forget the forks of an old disk that ran briefly, after which the current disk returned.

        Such forks have no writes of their own, but would make the site's history ambiguous forever.
        Call this before using `sites`. A fork is kept if `name` refers to one of its timelines.
        """
        for main in _find_outlasted(self.timelines[self.main_alias]):
            forks = self._forks_beside(main)
            if all(self._is_unused(fork, name) for fork in forks):
                self._omit(forks)

    def omit_outdated_forks(self, name: str) -> None:
        """Forget the forks of an old disk that are missing writes, and have none of their own.

        Call this before using `sites`. A fork is kept if it belongs to the local site, or if `name`
        refers to one of its timelines.
        """
        for forks in self._forks_by_rollback():
            is_named = name and any(fork.name.startswith(name) for fork in forks)
            if not is_named and not self._are_local(forks) and self._branch_ahead_of(forks):
                self._omit(forks)

    def branch_ahead_of_local(self) -> Timeline | None:
        """Return the branch with later writes, if the local site is an unused fork of it."""
        for forks in filter(self._are_local, self._forks_by_rollback()):
            # The fork's first writes may not have reached the archive yet.
            if self._branch_ahead_of(forks) and local_cluster.wait_for_all_archives(
                self._archives, self.main_alias
            ):
                for fork in forks:
                    fork.refresh()
                return self._branch_ahead_of(forks)
        return None

    def _are_local(self, forks: list[Timeline]) -> bool:
        return not set(forks).isdisjoint(self.local.all_timelines)

    def _omit(self, forks: list[Timeline]) -> None:
        for alias, timelines in self.timelines.items():
            self.timelines[alias] = [item for item in timelines if item not in forks]

    def _forks_by_rollback(self) -> list[list[Timeline]]:
        """Group the forks that began together, with at most one per database, oldest first."""
        forks = [
            (alias, timeline)
            for alias, timelines in self.timelines.items()
            for timeline in timelines
            if timeline.number > 1
        ]
        groups: list[dict[str, Timeline]] = []
        previous_ms = 0
        for alias, fork in sorted(forks, key=lambda item: start_ms(item[1])):
            is_later = start_ms(fork) - previous_ms > FORK_DELAY_MAX_MS
            if not groups or is_later or alias in groups[-1]:
                groups.append({})
            groups[-1][alias] = fork
            previous_ms = start_ms(fork)
        return [list(group.values()) for group in groups]

    def _branch_ahead_of(self, timelines: list[Timeline]) -> Timeline | None:
        """Return a branch whose writes these forks are missing, unless they have their own."""
        forks = []
        for timeline in timelines:
            alias = next(alias for alias, items in self.timelines.items() if timeline in items)
            branches = self._branches(alias, timeline.cluster_id)
            earlier_branches = branches[: branches.index(timeline)]
            if not earlier_branches:
                return None
            forks.append(Fork(timeline, earlier_branches))
        if not all(map(Fork.is_untouched, forks)):
            return None
        return next((fork.previous for fork in forks if fork.is_missing_writes()), None)

    def _forks_beside(self, main: Timeline) -> list[Timeline]:
        """Return the outlasted forks of all databases that began at the same time as `main`."""
        forks = chain.from_iterable(map(_find_outlasted, self.timelines.values()))
        return [fork for fork in forks if abs(start_ms(fork) - start_ms(main)) <= FORK_DELAY_MAX_MS]

    def _is_unused(self, fork: Timeline, name: str) -> bool:
        if fork in self.local.all_timelines or (name and fork.name.startswith(name)):
            return False
        # The cluster that has outlasted a watched fork has recorded any writes that it is missing.
        records = Records(fork)
        return records.is_watched and not records.findings

    def without_displaced(
        self, sites: list[ArchivedSite], time_ms: int | None
    ) -> list[ArchivedSite]:
        """Omit the sites from which another of `sites` had reclaimed the archive by a given time.

        The operator has chosen that site's data over theirs. The local site is never omitted.
        """
        clusters = {site.main.cluster_id.hex() for site in sites if site.main}
        reclaim = self._last_reclaim(clusters, time_ms) if len(clusters) > 1 else None
        if reclaim is None:
            return sites
        return [site for site in sites if site is self.local or not site.is_displaced_by(reclaim)]

    def _last_reclaim(self, clusters: set[str], time_ms: int | None) -> Takeover | None:
        """Return the last takeover with which one of the clusters has kept its own data."""
        ownership = Ownership.read(self._archives[self.main_alias].location, dict)
        for takeover in reversed(ownership.takeovers):
            has_happened = time_ms is None or takeover.time_ms <= time_ms
            if has_happened and takeover.cluster in clusters and not takeover.source:
                return takeover
        return None

    def is_ambiguous(self, site: ArchivedSite, alias: str, time_ms: int | None) -> bool:
        """Return whether several branches of a database could belong to `site` at a given time.

        If `time_ms` is None, check the end of the site's history.
        """
        assert site.main is not None
        if alias == self.main_alias or len(self._branch_numbers(site.main)) == 1:
            return False
        matched, *further_matches = site.timelines[alias]
        end_ms = _end_of_branch_ms(site.main, self.timelines[self.main_alias])
        time_ms = min(time_ms or end_ms, end_ms)
        return bool(further_matches) or any(
            _competes_with(timeline, matched, time_ms) for timeline in self.timelines[alias]
        )

    def branches_in_use(self, name: str, time_ms: int | None) -> dict[str, Timeline]:
        """Return the branch of each database that accompanied the timeline `name` at a time.

        If `time_ms` is None, use the end of that timeline. Return nothing unless the branches of
        every database have followed one another, as they do after rollbacks but not with a clone.
        """
        branches_by_alias = self._branches_of_site(name)
        pairs = list(chain.from_iterable(map(pairwise, branches_by_alias.values())))
        if not pairs or any(is_after_start(earlier.end, later) for earlier, later in pairs):
            return {}
        alias, named = next(
            (alias, branch)
            for alias, branches in branches_by_alias.items()
            for branch in branches
            if branch.name == name
        )
        branches = branches_by_alias[alias]
        end_ms = math.inf
        if named is not branches[-1]:
            successor = branches[branches.index(named) + 1]
            # A branch that began together with the successor belongs to the same rollback.
            before_fork_ms = start_ms(successor) - 2 * CLOCK_SKEW_MAX_MS
            end_ms = min(_end_of_branch_ms(named, branches), before_fork_ms)
        return _latest_started(branches_by_alias, min(time_ms or end_ms, end_ms)) | {alias: named}

    def _branches_of_site(self, name: str) -> dict[str, list[Timeline]]:
        """Return each database's branches in the only site that has the timeline `name`."""
        mains = {main.cluster_id: main for main in self.timelines[self.main_alias]}
        matches = [
            site
            for site in map(self._all_branches, mains.values())
            if any(item.name == name for item in chain.from_iterable(site.values()))
        ]
        return matches[0] if len(matches) == 1 else {}

    def _all_branches(self, main: Timeline) -> dict[str, list[Timeline]]:
        found = {self.main_alias: self._branches(self.main_alias, main.cluster_id)}
        for alias in self.timelines.keys() - {self.main_alias}:
            cluster_ids = {item.cluster_id for item in self._match_by_marks(main, alias)}
            if len(cluster_ids) == 1:
                found[alias] = self._branches(alias, *cluster_ids)
        return found

    def _branches(self, alias: str, cluster_id: bytes) -> list[Timeline]:
        """Return a database's timelines that have a cluster id, in the order of their numbers."""
        branches = [item for item in self.timelines[alias] if item.cluster_id == cluster_id]
        return sorted(branches, key=attrgetter("number"))

    def _branch_numbers(self, main: Timeline) -> list[int]:
        """Return the sorted numbers of all timelines that have the same cluster id as `main`."""
        return [branch.number for branch in self._branches(self.main_alias, main.cluster_id)]

    def _list_timelines(self) -> dict[str, list[Timeline]]:
        return {alias: archive.timelines() for alias, archive in self._archives.items()}

    def _local_site(self, *, has_unarchived_entries: bool = False) -> ArchivedSite:
        own = {}
        for alias, archive in self._archives.items():
            if timeline := local_cluster.own_timeline(alias, archive, self.timelines[alias]):
                own[alias] = [timeline]
        main = own[self.main_alias][0] if self.main_alias in own else None
        return ArchivedSite(main, own, has_unarchived_entries=has_unarchived_entries)

    def _site_of(self, main: Timeline) -> ArchivedSite:
        timelines = {self.main_alias: [main]}
        for alias in self.timelines:
            if alias != self.main_alias:
                marked = self._match_by_marks(main, alias)
                timelines[alias] = marked or self._match_by_time(main, alias)
        return ArchivedSite(main, timelines)

    def _match_by_marks(self, main: Timeline, alias: str) -> list[Timeline]:
        """Return the timelines of `alias` that were written on the same machines as `main`."""
        marks = {main.cluster_id, *self._marks(main)}
        matches = [timeline for timeline in self.timelines[alias] if marks & self._marks(timeline)]
        # All branches of a forked site have the same marks. Each database numbers its own branches,
        # so the numbers correspond only if both databases have forked equally often.
        if sorted(timeline.number for timeline in matches) == self._branch_numbers(main):
            matches = [timeline for timeline in matches if timeline.number == main.number]
        return _without_blank(matches) or matches

    def _match_by_time(self, main: Timeline, alias: str) -> list[Timeline]:
        """Match unmarked timelines to `main` by time. Return no timelines if several match.

        Release 0.3 did not write marks. An unmarked timeline is assigned to the main timeline whose
        time range includes the unmarked timeline's start. If there is no such main timeline, the
        closest in time is used.
        """
        main_timelines = self.timelines[self.main_alias]
        local_timelines = self.local.timelines.get(alias, [])
        matches = [
            timeline
            for timeline in self.timelines[alias]
            if timeline not in local_timelines
            and not self._marks(timeline)
            and _distance_ms(timeline, main)
            == min(_distance_ms(timeline, other) for other in main_timelines)
        ]
        matches = _without_blank(matches) or matches[:1]
        return matches if len(matches) == 1 else []


def _end_of_branch_ms(branch: Timeline, timelines: list[Timeline]) -> int:
    """Return until when a branch among a database's timelines was in use, even if it was idle."""
    fork_times = [
        start_ms(other) - FORK_DELAY_MAX_MS
        for other in timelines
        if other.cluster_id == branch.cluster_id and other.number > branch.number
    ]
    return max(branch.end.latest_ms, min(fork_times, default=0))


def _latest_started(
    branches_by_alias: Mapping[str, list[Timeline]], time_ms: float
) -> dict[str, Timeline]:
    return {
        alias: branch
        for alias, branches in branches_by_alias.items()
        for branch in branches
        if start_ms(branch) <= time_ms + CLOCK_SKEW_MAX_MS
    }


def _competes_with(other: Timeline, matched: Timeline, time_ms: int) -> bool:
    """Return whether `other` is a branch that had replaced `matched` or was written alongside it.

    Equal numbers prove nothing in either case. The databases may have forked on separate occasions,
    or a cloned disk may have kept the old branch of one database and the new branch of another.
    """
    if other is matched or other.cluster_id != matched.cluster_id:
        return False
    if other.number > matched.number:
        return start_ms(other) + CLOCK_SKEW_MAX_MS < time_ms
    return is_after_start(other.end, matched)


def _find_outlasted(timelines: list[Timeline]) -> list[Timeline]:
    return [fork for fork in timelines if any(_has_outlasted(item, fork) for item in timelines)]


def _has_outlasted(original: Timeline, fork: Timeline) -> bool:
    """Return whether a cluster has continued in an earlier branch after a fork had ended."""
    is_earlier_branch = original.cluster_id == fork.cluster_id and original.number < fork.number
    return is_earlier_branch and original.end.latest_ms > fork.end.latest_ms + CLOCK_SKEW_MAX_MS


def _without_blank(timelines: list[Timeline]) -> list[Timeline]:
    return [timeline for timeline in timelines if not is_blank(timeline)]


def _distance_ms(timeline: Timeline, main: Timeline) -> int:
    """Return how far the start of `timeline` is from the time range of `main` (0 if inside)."""
    started_ms = timeline.times()[0]
    first_ms, last_ms = main.times()
    return max(first_ms - started_ms, started_ms - last_ms, 0)


class Fork:
    """Compares a fork with the earlier branches of the same database.

    The raftnode of an old disk forks the archive as soon as it starts, even if the site then
    refuses to serve. Such a fork is the newest timeline, but restoring it would discard the writes
    of the branch that it has left. The comparison reads the entries, because the raftnode may have
    been stopped before it could record the missing writes.
    """

    def __init__(self, timeline: Timeline, earlier_branches: list[Timeline]) -> None:
        """`earlier_branches` must be sorted from oldest to newest, and must not be empty."""
        self.timeline = timeline
        self._earlier_branches = earlier_branches
        self.previous = earlier_branches[-1]

    def is_untouched(self) -> bool:
        """Return whether nobody has written to the fork or dismissed the writes that it omits."""
        own_records = Records(self.timeline)
        # Releases before 0.9, whose timelines are not watched, cannot record a dismissal.
        if own_records.findings or not own_records.is_watched:
            return False
        records = Records(self.previous)
        findings = [item for item in records.findings if item.missing_from == self.timeline.name]
        if findings and not records.open_findings(self.timeline.name):
            return False
        return self._begins_at_divergence() and not _has_other_writes(
            self.timeline, self.timeline.start.first, self._earlier_branches
        )

    def is_missing_writes(self) -> bool:
        first = max(self.timeline.start.first, self.previous.start.first)
        return _has_other_writes(self.previous, first, [self.timeline])

    def _begins_at_divergence(self) -> bool:
        """Return False if pruning or log compaction may have hidden the fork's first writes."""
        fork = self.timeline
        if not fork.segments or not fork.is_intact(fork.segments[0]):
            return False
        index = fork.start.first - 1
        if all(index < branch.start.first for branch in self._earlier_branches):
            return True  # The disk is older than anything that the earlier branches have kept.
        _, cluster_ms = fork.read_segment(fork.segments[0])
        return any(contains_entry(branch, index, cluster_ms) for branch in self._earlier_branches)


def _has_other_writes(timeline: Timeline, first: int, others: list[Timeline]) -> bool:
    """Return whether a timeline may have a write from index `first` on that no other one has."""
    try:
        return any(
            not any(contains_entry(other, entry.index, entry.cluster_ms) for other in others)
            for entry in filter(is_lasting_write, timeline.entries(first, timeline.end.last))
        )
    except PointInTimeUnreachable:
        return True
