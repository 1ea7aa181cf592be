"""Decides which timeline of the archive a command reads. No other module makes this choice.

Several clusters can write to one archive, for example the production site, an empty cluster that
was started after production was lost, and a staging clone. Restoring from the wrong cluster
destroys data, so the resolver raises an error and asks for `--timeline` if the choice is ambiguous.

Terms
-----

A **site** is the set of timelines that one installation wrote for all its databases. Sites are
ordered by the first entry of their main database (`default`, if it is replicated).

The **local site** is the site of this machine's cluster. It is ignored with `--timeline`, and on
an empty machine whose raftnode has not been started (where only the machine with the lowest id in
`NODES` reads the archive). A restore also ignores it in a container that has never claimed the
archive. If the cluster's history has forked and its own branch cannot be identified, the command
fails (`local_cluster.own_timeline()`).

A fork that has no writes of its own is ignored if an earlier branch has outlasted it, unless it
belongs to the local site or `--timeline` names it (`SiteCatalog.omit_unused_forks()`). It is also
ignored if the previous branch has later writes that the operator has not dismissed
(`SiteCatalog.omit_outdated_forks()`). If such a fork is the local site, restoring the latest data
fails instead, because only the operator knows whether those writes are the site's or a clone's.

A site is **used** if anything other than `migrate` and `restore` has written to it. Cache
entries and channel messages do not count, because a restore discards them. The local site also
counts as used if it has tables and, after a wait, some of its entries are still missing from the
configured archive, because those entries might be writes. For the same reason, a site counts as
used if one of its timelines has unreadable entries or consists only of base backups.

A database is **seeded** if its timeline contains a restore or does not begin at the first log
entry. The latter is the case after an adoption or a recovery, and also after the timeline has been
pruned. A site that has run for longer than the retention period therefore counts as seeded.

A site **continues** an earlier site if it is seeded in each database in which the earlier site has
data (`ArchivedSite.continues()` has two exceptions).

The **candidates** are found by going through the sites from oldest to newest. A used site is always
a candidate. An unused site is a candidate if it continues the latest candidate so far or, if there
is none yet, if it has a seeded database. A new cluster on which only `migrate` has run is therefore
not a candidate, and neither is a cluster whose `restore --all` was interrupted. If a candidate
has reclaimed the archive, the other candidates that have not written since then are dropped
(`SiteCatalog.without_displaced()`).

A site may have been lost before it uploaded a base backup that its latest data needs. Unless
`--timeline` or a time is given, such a site counts as it was at the last time at which all its
databases can be rebuilt, or not at all if there is no such time (`missing_bases.py`). The command
then says what is missing. This never applies to the local site.

Step 1: the site
----------------

For `restore --all --as-of latest` (or `now`), the first row that matches decides:

    | row | situation                          | result                                          |
    |-----|------------------------------------|-------------------------------------------------|
    | S1  | `--timeline` is given              | the site with a timeline of that name (or else  |
    |     |                                    | prefix) in any database, candidate or not; the  |
    |     |                                    | newest (*) if several match; error if none does |
    | S2  | there is no candidate              | error: "contains no site with data"             |
    | S3  | the local site is a candidate, but | the local site; normally step 2 then fails in   |
    |     | its main database is not archived  | row D4                                          |
    | S4  | the local site is a candidate      | the local site (**), even if a newer one exists |
    | S5  | otherwise                          | the newest (*) candidate (**)                   |

    (*)  Error "Several clusters wrote" if an older one of those sites was still writing after the
         chosen site's first base backup, with a tolerance of two seconds.
    (**) Error "started without the data" if there is a candidate before the chosen site and the
         chosen site does not continue it. This happens when a cluster starts empty after a disaster
         and then receives writes. Only the operator can decide which data to keep.

Other commands change the table as follows:

* With any other time, "newest" means the last site that had started by then, or the first site if
  none had. If the time is before the last entry of the local site, S2 and S4 choose the local site
  without an error, because a site can always return to an earlier point in its own history.
* `backup --all` and `clone` replace no data of a running cluster, so S2 chooses the local site and
  (**) does not apply.
* A log index, `--missing-rows`, `history` and the backup of one database skip step 1. For the
  restore of one database, see `scope_for_one_database()`.

Step 2: the timelines of each database
--------------------------------------

The first row that matches decides. "Has data" means that the local database has tables, or that
step 1 chose the local site and that site is used or seeded. With `restore --all`, `--timeline`
always leads to D1; row D2 is for the commands that skip step 1.

    | row | situation                            | result                                        |
    |-----|--------------------------------------|-----------------------------------------------|
    | D1  | step 1 chose a site other than the   | that site's timelines of the database; error  |
    |     | local site                           | "Cannot determine" if none can be matched     |
    | D2  | `--timeline` is given                | the timeline of that name (or else prefix)    |
    | D3  | the local cluster has a timeline,    | that timeline, preceded by the timelines that |
    |     | and has archived writes or has data  | `raftctl recover` continued it from           |
    | D4  | the database has data and belongs to | error: "no data from this machine's cluster"  |
    |     | a cluster, and the archive is that   |                                               |
    |     | of the `ARCHIVE` setting             |                                               |
    | D5  | otherwise                            | the other clusters' timelines that ever had   |
    |     |                                      | data, or all timelines if there are none      |

In D1, if `--timeline` names one of the site's timelines of the database, only that timeline is
read. No timeline can be matched if this database and the main database have both forked, but not
equally often, or if the times of the branches contradict their numbers. The exception is a
`--timeline` that names a branch of any database in a site whose disks have been rolled back. The
other databases are then read from the branches that were in use at the same time.

`latest` is the last entry of the newest of these timelines. Except in D3, note (*) applies to them.
If the archive has no timeline of the database at all, the command fails. `now` chooses the same
timelines, but fails if the archive lags behind the running cluster.

Step 3: the entries
-------------------

A cloned disk can append to the local cluster's timeline. Unless `--timeline` is given, the command
fails with "entries that do not belong to this cluster" if it would read such entries and the
running raftnode can prove that they are foreign (`local_cluster.check_entries_are_own()`).
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from django.db import DEFAULT_DB_ALIAS
from django.utils.translation import gettext

from raftdjango.conf import backed_up_aliases, group_of, main_alias
from raftdjango.formats.archive import ArchiveError, open_archive
from raftdjango.formats.archive.reader import (
    TimelineSelector,
    describe_timelines,
    has_writes,
    is_blank,
)
from raftdjango.ops import archive_claim
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.timelines import local_cluster
from raftdjango.ops.timelines.missing_bases import RestorableSites, ShortenedSite
from raftdjango.ops.timelines.sites import ArchivedSite, SiteCatalog
from raftdjango.utils.advice import command, instruction

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftdjango.formats.archive import Archive, PointInTime, Timeline


class Scope(Enum):
    """How a command uses the archive. The scope determines which selection rules apply."""

    DATABASE = auto()
    """The command reads each database independently, without choosing a site first."""
    READ_SITE = auto()
    """The command reads a site without replacing live data, as `backup --all` and `clone` do."""
    RESTORE_SITE = auto()
    """The command replaces data in the running cluster."""
    NEW_CLUSTER = auto()
    """The command restores a site on an empty machine, so there is no local site."""


def scope_for_one_database(alias: str, timeline_name: str) -> Scope:
    """Return the scope of a restore that replaces one whole database.

    The existence of tables does not prove that the local cluster has the site's data, because
    `migrate` also creates tables. Such a restore therefore chooses a site first, unless the
    operator has named a timeline, or the database is one of several and has no tables (row D5 then
    finds its data).
    """
    if timeline_name:
        return Scope.DATABASE
    if len(backed_up_aliases()) == 1:
        return Scope.RESTORE_SITE
    if not local_cluster.has_tables(alias):
        return Scope.DATABASE
    return Scope.RESTORE_SITE if alias == DEFAULT_DB_ALIAS else Scope.READ_SITE


class TimelineResolver:
    """Chooses timelines for one command, using the decision tables in the module docstring."""

    def __init__(
        self,
        scope: Scope,
        *,
        timeline_name: str = "",
        archive_location: str | None = None,
        time_ms: int | None = None,
        excluded_aliases: Collection[str] = (),
    ) -> None:
        """Choose the site (step 1), unless the scope is `Scope.DATABASE`.

        `time_ms` is the time given with `--as-of`, or None for the latest entry.
        """
        self._timeline_name = timeline_name
        self._time_ms = time_ms
        self._catalog: SiteCatalog | None = None
        self._site: ArchivedSite | None = None
        self._branch_by_alias: dict[str, Timeline] = {}
        self.omissions = ""
        """What the chosen site is missing because the latest data cannot be rebuilt, or ""."""
        if scope is Scope.DATABASE:
            return
        ignore_local = (
            scope is Scope.NEW_CLUSTER
            or bool(timeline_name)
            or _is_newcomer(scope, archive_location)
        )
        catalog = SiteCatalog(archive_location, ignore_local=ignore_local)
        self._catalog = catalog
        catalog.omit_unused_forks(timeline_name)
        catalog.omit_outdated_forks(timeline_name)
        if timeline_name:  # S1
            self._branch_by_alias = catalog.branches_in_use(timeline_name, time_ms)
            self._site = _newest(_named_sites(catalog.sites, timeline_name), time_ms)
        elif time_ms is None:
            self._choose_latest(catalog, scope, catalog.timelines.keys() - set(excluded_aliases))
        else:
            self._site = _choose_site(catalog, scope, time_ms)

    def _choose_latest(self, catalog: SiteCatalog, scope: Scope, aliases: Collection[str]) -> None:
        if scope is Scope.RESTORE_SITE:
            _check_local_is_latest(catalog)
        restorable = RestorableSites(catalog, aliases)
        self._site = _choose_site(catalog, scope, None, restorable)
        if self._site is not catalog.local:
            self.omissions = restorable.describe_omissions(self._site)

    def restorable_end(self, alias: str) -> PointInTime | None:
        """Return the last entry to read, if a missing base backup has shortened the chosen site."""
        return self._site.ends.get(alias) if isinstance(self._site, ShortenedSite) else None

    def timelines(self, alias: str, archive: Archive) -> TimelineSelector:
        """Return the timelines to read for one database, oldest first (step 2)."""
        if alias in self._branch_by_alias:
            return TimelineSelector([self._branch_by_alias[alias]])
        catalog = self._catalog
        site = self._site
        # The catalog omits a database that is reserved for the cache.
        if catalog is None or site is None or alias not in catalog.timelines:
            return _choose_for_database(alias, archive, self._timeline_name, site_has_data=False)
        if site is catalog.local:
            site_has_data = site.is_used or bool(site.seeded_aliases)
            return _choose_for_database(alias, archive, "", site_has_data=site_has_data)
        return _timelines_of_other_site(catalog, site, alias, self._timeline_name, self._time_ms)

    def check_entries(self, alias: str, timeline: Timeline, index: int) -> None:
        """Check the chosen timeline for foreign entries up to `index` (step 3)."""
        if not self._timeline_name:
            local_cluster.check_entries_are_own(alias, timeline, index)

    def is_secondary(self, alias: str) -> bool:
        """Return whether a site was chosen and `alias` is not its main database."""
        return self._catalog is not None and alias != self._catalog.main_alias


def _is_newcomer(scope: Scope, location: str | None) -> bool:
    """Return whether a container is restoring from an archive to which it has never written."""
    if scope is not Scope.RESTORE_SITE or not archive_claim.is_missing():
        return False
    return not local_cluster.own_timeline(
        main_alias(), open_archive(group_of(main_alias()), location)
    )


def _check_local_is_latest(catalog: SiteCatalog) -> None:
    """Raise `OperationAborted` if "latest" could mean the writes that the local site is missing."""
    if branch := catalog.branch_ahead_of_local():
        raise OperationAborted(
            gettext(
                "The archive's timeline %(name)s has writes that this site is missing. Either the "
                "site's disks were rolled back, or a clone of them has written to the archive. If "
                "the writes are a clone's, %(dismissal)s. To restore them, add: --timeline %(name)s"
            )
            % {"name": branch.name, "dismissal": instruction("restore", "--dismiss", branch.name)}
        )


def _choose_site(
    catalog: SiteCatalog,
    scope: Scope,
    time_ms: int | None,
    restorable: RestorableSites | None = None,
) -> ArchivedSite:
    """Choose the site to read, following rows S2 to S5 in the module docstring."""
    local = catalog.local
    is_read_only = scope is Scope.READ_SITE
    is_in_local_past = time_ms is not None and local.has_entries_after(time_ms)
    trusts_local = is_read_only or is_in_local_past
    if trusts_local and local.is_used:
        return local  # Row S4 would choose the local site, so skip reading the other sites.
    sites = restorable.sites if restorable else catalog.sites
    if candidates := catalog.without_displaced(_candidates(sites, local), time_ms):
        return _choose_candidate(
            candidates, local, time_ms, trusts_local=trusts_local, is_read_only=is_read_only
        )
    if restorable:  # S2
        _check_nothing_is_omitted(restorable)
    if trusts_local:
        return local
    raise OperationAborted(
        gettext(
            "Nothing was changed, because the archive in %(location)s contains no site with data. "
            "Correct the ARCHIVE setting, or specify the correct location with --archive."
        )
        % {"location": catalog.location_label}
    )


def _check_nothing_is_omitted(restorable: RestorableSites) -> None:
    """Raise `OperationAborted` if the archive has a site, although none can be rebuilt."""
    if restorable.describe_omissions(None):
        raise OperationAborted(
            gettext(
                "Nothing was changed. The site was lost before it had uploaded a base backup of "
                "each database, and the archive has no earlier data that can be restored. If the "
                "site's disks still exist, start it from them. If it has a daily backup, "
                "%(restore)s. Otherwise, %(import)s with the data from which it started."
            )
            % {
                "restore": instruction("restore", "--run", "latest"),
                "import": instruction("import", "DIRECTORY", "--replace"),
            }
        )


def _choose_candidate(
    candidates: list[ArchivedSite],
    local: ArchivedSite,
    time_ms: int | None,
    *,
    trusts_local: bool,
    is_read_only: bool,
) -> ArchivedSite:
    """Choose among the candidate sites, following rows S3 to S5 in the module docstring."""
    if local in candidates:
        if local.main is None:  # S3
            return local
        if not trusts_local:  # S4
            _check_continues_previous(local, candidates)
        return local

    chosen = _newest(candidates, time_ms)  # S5
    if not is_read_only:
        _check_continues_previous(chosen, candidates)
    return chosen


def _candidates(sites: list[ArchivedSite], local: ArchivedSite) -> list[ArchivedSite]:
    """Return the sites that are candidates for a restore, oldest first."""
    if local.main is None:
        sites = [*sites, local]
    candidates: list[ArchivedSite] = []
    for site in sites:
        if site.is_used:
            is_candidate = True
        elif candidates:
            is_candidate = site.continues(candidates[-1])
        else:
            is_candidate = bool(site.seeded_aliases)
        if is_candidate:
            candidates.append(site)
    return candidates


def _named_sites(sites: list[ArchivedSite], name: str) -> list[ArchivedSite]:
    """Return the sites that have a timeline called `name`, falling back to a prefix match."""
    for matches in (str.__eq__, str.startswith):
        matching_sites = [
            site
            for site in sites
            if any(matches(timeline.name, name) for timeline in site.all_timelines)
        ]
        if matching_sites:
            return matching_sites
    available = describe_timelines(_main_timelines(sites)) or "none"
    raise ArchiveError(f"The archive has no timeline {name}. Available timelines: {available}.")


def _newest(sites: list[ArchivedSite], time_ms: int | None) -> ArchivedSite:
    """Return the site that started last. If `time_ms` is given, prefer sites started by then.

    `TimelineSelector` raises an error if an older site was still writing. See note (*) in the
    module docstring.
    """
    selector = TimelineSelector(_main_timelines(sites))
    main = selector.newest() if time_ms is None else selector.running_at(time_ms)
    return next(site for site in sites if site.main is main)


def _check_continues_previous(chosen: ArchivedSite, candidates: list[ArchivedSite]) -> None:
    """Raise `OperationAborted` if `chosen` started without the data of the previous candidate."""
    position = candidates.index(chosen)
    if position == 0 or chosen.continues(candidates[position - 1]):
        return
    old, new = _main_timelines([candidates[position - 1], chosen])
    raise OperationAborted(
        gettext(
            "Nothing was changed. The site %(new)s started without the data of the earlier site "
            "%(old)s and has received writes since then. To restore the earlier site and discard "
            "those writes, add --timeline %(name)s to the command. To restore the newer site, pass "
            "its name to --timeline instead."
        )
        % {"new": describe_timelines([new]), "old": describe_timelines([old]), "name": old.name}
    )


def _timelines_of_other_site(
    catalog: SiteCatalog, site: ArchivedSite, alias: str, name: str, time_ms: int | None
) -> TimelineSelector:
    """Return the timelines of a database when the chosen site is not the local site (row D1)."""
    assert site.main is not None
    timelines = site.timelines[alias]
    if timelines and not catalog.is_ambiguous(site, alias, time_ms):
        if not site.main.name.startswith(name):
            timelines = _named_timelines(timelines, name) or timelines
        return TimelineSelector(timelines)
    raise OperationAborted(
        gettext(
            "Cannot determine which timeline of the database %(alias)s belongs to the site "
            "%(site)s. Available timelines: %(timelines)s. Create a directory, and save each "
            "database in it with '%(command)s', adding --timeline. You can then import or clone "
            "that directory."
        )
        % {
            "alias": alias,
            "site": describe_timelines(_main_timelines([site])),
            "timelines": describe_timelines(catalog.timelines[alias]) or gettext("none"),
            "command": command(
                "backup", "DIRECTORY/ALIAS.sqlite3", "--as-of", "TIME", "--database", "ALIAS"
            ),
        }
    )


def _named_timelines(timelines: list[Timeline], name: str) -> list[Timeline]:
    """Return the timeline called `name`, falling back to a prefix match."""
    matches = [timeline for timeline in timelines if timeline.name.startswith(name)]
    return [timeline for timeline in matches if timeline.name == name] or matches


def _choose_for_database(
    alias: str, archive: Archive, name: str, *, site_has_data: bool
) -> TimelineSelector:
    """Choose a database's timelines, following rows D2 to D5 in the module docstring.

    Raise `ArchiveError` if the archive contains no timeline for the database.
    """
    timelines = archive.find_timelines(name)
    if name:  # D2
        return TimelineSelector(timelines)

    own = local_cluster.own_timeline(alias, archive, timelines)
    has_data = site_has_data or local_cluster.has_tables(alias)
    if own is not None and (has_data or has_writes(own)):  # D3
        return TimelineSelector(local_cluster.timeline_lineage(own, timelines), is_single_site=True)

    if has_data and local_cluster.cluster_state(alias) and local_cluster.writes_to(archive):  # D4
        raise OperationAborted(
            gettext(
                "The archive contains no data from this machine's cluster. To find out why, "
                "%(advice)s. Available timelines: %(others)s. To use another cluster's data, "
                "specify its timeline, for example: --timeline %(name)s"
            )
            % {
                "others": describe_timelines(timelines),
                "name": timelines[-1].name,
                "advice": instruction("status"),
            }
        )

    return TimelineSelector(_other_timelines_or_all(timelines, own))  # D5


def _other_timelines_or_all(timelines: list[Timeline], own: Timeline | None) -> list[Timeline]:
    """Return the non-blank timelines of other clusters, falling back to all timelines."""
    others = [timeline for timeline in timelines if timeline is not own and not is_blank(timeline)]
    return others or timelines


def _main_timelines(sites: list[ArchivedSite]) -> list[Timeline]:
    return [site.main for site in sites if site.main is not None]
