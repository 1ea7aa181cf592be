"""Decides which timeline of the archive a command reads. No other module makes this choice.

Several clusters can write to one archive: the production site, the empty cluster that was started
after production was lost, a staging copy. Restoring the wrong one destroys data, so the resolver
raises an error and asks for `--timeline` whenever the choice is in doubt.

Terms
-----

A **site** is the timelines that one installation wrote for all its databases. Sites are ordered
by the first entry of their main database (`default`, if it is replicated).

The **local site** is the site of this machine's cluster. It is ignored with `--timeline`, and on
an empty machine whose raftnode has not been started (where only the machine with the lowest id in
`NODES` reads the archive). If the cluster's history has forked and its own branch cannot be
identified, the command fails (`local_cluster.own_timeline()`).

A site is **used** if anything other than `migrate` and `restore` has written to it. The local
site also counts as used if it has tables and the archive of the `ARCHIVE` setting still lacks
some of its entries after a wait, because those entries might be writes. For the same reason, so
does a site with a timeline whose entries cannot all be read, or that has only base backups.

A database is **seeded** if its timeline has a restore, or does not begin at the first log entry.
That is the case after an adoption or a recovery. It is also the case once retention has pruned the
timeline, so a site that has run for longer than the archive keeps entries counts as seeded.

A site **continues** an earlier site if it is seeded in each database in which the earlier site has
data (`Site.continues()` has two exceptions).

The **candidates** are found by going through the sites from oldest to newest. A used site is always
a candidate. An unused site is a candidate if it continues the latest candidate so far or, if there
is none yet, if it has a seeded database. So a new cluster that was only migrated is not a
candidate, and neither is one whose `restore --all` stopped halfway.

Step 1: the site
----------------

For `restore --all --as-of latest` (or `now`), the first row that matches decides:

    | row | situation                          | result                                          |
    |-----|------------------------------------|-------------------------------------------------|
    | S1  | `--timeline` is given              | the site with a timeline of that name (or else  |
    |     |                                    | prefix) in any database, candidate or not; the  |
    |     |                                    | newest (*) if several match; error if none does |
    | S2  | there is no candidate              | error: "has no site with data"                  |
    | S3  | the local site is a candidate, but | the local site; normally step 2 then fails in   |
    |     | its main database is not archived  | row D4                                          |
    | S4  | the local site is a candidate      | the local site (**), even if a newer one exists |
    | S5  | otherwise                          | the newest (*) candidate (**)                   |

    (*)  Error "Several clusters wrote" if an older one of those sites was still writing after the
         chosen site's first base backup, with a tolerance of two seconds.
    (**) Error "began without the data" if there is a candidate before the chosen site and the
         chosen site does not continue it. This is the cluster that started empty after a disaster
         and has been written to since: only the operator knows which data matters.

Other commands change the table as follows:

* With any other time, "newest" means the last site that had started by then (or else the first
  site). If the time is before the last entry of the local site, S2 and S4 choose the local site
  without an error: a site can always go back in its own history.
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
    |     | local site                           | "does not tell which" if none can be matched  |
    | D2  | `--timeline` is given                | the timeline of that name (or else prefix)    |
    | D3  | the local cluster has a timeline,    | that timeline, preceded by the timelines that |
    |     | and has archived writes or has data  | `raftctl recover` continued it from           |
    | D4  | the database has data and belongs to | error: "nothing of this machine's cluster"    |
    |     | a cluster, and the archive is that   |                                               |
    |     | of the `ARCHIVE` setting             |                                               |
    | D5  | otherwise                            | the other clusters' timelines that ever had   |
    |     |                                      | data, or all timelines if there are none      |

`latest` is the last entry of the newest of these timelines. Except in D3, note (*) applies to them.
If the archive has no timeline of the database at all, the command fails. `now` chooses the same
timelines, but fails if the archive lags behind the running cluster.

Step 3: the entries
-------------------

A cloned disk can append to the local cluster's timeline. Unless `--timeline` is given, the command
fails with "has entries that are not this cluster's" if it would read such entries and the running
raftnode can prove it (`local_cluster.check_entries_are_own()`).
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from django.db import DEFAULT_DB_ALIAS
from django.utils.translation import gettext

from raftdjango.archive import ArchiveError
from raftdjango.archive.reader import TimelineSelector, describe_timelines, has_writes, is_blank
from raftdjango.conf import replicated_aliases
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore import local_cluster
from raftdjango.ops.restore.sites import Site, SiteCatalog

if TYPE_CHECKING:
    from raftdjango.archive import Archive, Timeline


class Scope(Enum):
    """What a command does with the archive, which determines the rules that apply."""

    DATABASE = auto()
    """It reads each database on its own, so step 1 is skipped."""
    READ_SITE = auto()
    """It reads a site without replacing a running cluster's data: `backup --all` and `clone`."""
    RESTORE_SITE = auto()
    """It replaces data of the running cluster."""
    NEW_CLUSTER = auto()
    """Like `RESTORE_SITE`, but on an empty machine, which has no local site."""


def scope_for_one_database(alias: str, timeline_name: str) -> Scope:
    """Return the scope of a restore that replaces one whole database.

    Tables alone do not prove that the local cluster has the site's data, because `migrate` creates
    them too. Such a restore therefore chooses a site first, unless the operator has named a
    timeline, or the database is one of several and has no tables (row D5 then finds its data).
    """
    if timeline_name:
        return Scope.DATABASE
    if len(replicated_aliases()) == 1:
        return Scope.RESTORE_SITE
    if not local_cluster.has_tables(alias):
        return Scope.DATABASE
    return Scope.RESTORE_SITE if alias == DEFAULT_DB_ALIAS else Scope.READ_SITE


class TimelineResolver:
    """Applies this module's decision tables for one command. Creating it runs step 1."""

    def __init__(
        self,
        scope: Scope,
        *,
        timeline_name: str = "",
        archive_location: str | None = None,
        time_ms: int | None = None,
    ) -> None:
        """`time_ms` is the time that `--as-of` names, or None for the latest entry."""
        self._timeline_name = timeline_name
        self._catalog: SiteCatalog | None = None
        self._site: Site | None = None
        if scope is not Scope.DATABASE:
            ignore_local = scope is Scope.NEW_CLUSTER or bool(timeline_name)
            self._catalog = SiteCatalog(archive_location, ignore_local=ignore_local)
            self._site = _choose_site(self._catalog, scope, timeline_name, time_ms)

    def timelines(self, alias: str, archive: Archive) -> TimelineSelector:
        """Run step 2: return the timelines to read for one database, oldest first."""
        catalog, site = self._catalog, self._site
        if catalog is None or site is None:
            return _choose_for_database(alias, archive, self._timeline_name, site_has_data=False)
        if site is catalog.local:
            site_has_data = site.is_used or bool(site.seeded_aliases)
            return _choose_for_database(alias, archive, "", site_has_data=site_has_data)
        return _timelines_of_other_site(catalog, site, alias)  # D1

    def check_entries(self, alias: str, timeline: Timeline, index: int) -> None:
        """Run step 3 for the entries of the chosen timeline up to `index`."""
        if not self._timeline_name:
            local_cluster.check_entries_are_own(alias, timeline, index)

    def is_secondary(self, alias: str) -> bool:
        """Return whether a site was chosen, and `alias` is not its main database."""
        return self._catalog is not None and alias != self._catalog.main_alias


def _choose_site(catalog: SiteCatalog, scope: Scope, name: str, time_ms: int | None) -> Site:
    """Run step 1."""
    if name:  # S1
        return _newest(_named_sites(catalog.sites, name), time_ms)

    local = catalog.local
    only_reads = scope is Scope.READ_SITE
    is_in_local_past = time_ms is not None and local.has_entries_after(time_ms)
    trusts_local = only_reads or is_in_local_past
    if trusts_local and local.is_used:
        return local  # The result of S4, without reading the other sites.

    candidates = _candidates(catalog)
    if not candidates:  # S2
        if trusts_local:
            return local
        raise OperationAborted(
            gettext(
                "Nothing was changed, since the archive in %(place)s has no site with data. "
                "Correct ARCHIVE, or name the right place with --archive."
            )
            % {"place": catalog.location_label}
        )

    if local in candidates:
        if local.main is None:  # S3
            return local
        if not trusts_local:  # S4
            _check_continues_previous(local, candidates)
        return local

    chosen = _newest(candidates, time_ms)  # S5
    if not only_reads:
        _check_continues_previous(chosen, candidates)
    return chosen


def _candidates(catalog: SiteCatalog) -> list[Site]:
    """Return the candidates, oldest first."""
    sites = list(catalog.sites)
    if catalog.local.main is None:
        sites.append(catalog.local)
    candidates: list[Site] = []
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


def _named_sites(sites: list[Site], name: str) -> list[Site]:
    """Return the sites that have a timeline with this name, or else with this prefix."""
    for matches in (str.__eq__, str.startswith):
        found = [
            site
            for site in sites
            if any(matches(timeline.name, name) for timeline in site.all_timelines)
        ]
        if found:
            return found
    available = describe_timelines(_main_timelines(sites)) or "none"
    raise ArchiveError(f"The archive has no timeline {name}. It has: {available}.")


def _newest(sites: list[Site], time_ms: int | None) -> Site:
    """Return the site that started last, or last before `time_ms`. `TimelineSelector` enforces note (*)."""
    choice = TimelineSelector(_main_timelines(sites))
    main = choice.newest() if time_ms is None else choice.running_at(time_ms)
    return next(site for site in sites if site.main is main)


def _check_continues_previous(chosen: Site, candidates: list[Site]) -> None:
    """Enforce note (**)."""
    position = candidates.index(chosen)
    if position == 0 or chosen.continues(candidates[position - 1]):
        return
    old, new = _main_timelines([candidates[position - 1], chosen])
    raise OperationAborted(
        gettext(
            "Nothing was changed. The site %(new)s began without the data of the site "
            "%(old)s, and has been written to. To bring the earlier one back, in place of "
            "those writes, add: --timeline %(name)s. Or name the later one."
        )
        % {"new": describe_timelines([new]), "old": describe_timelines([old]), "name": old.name}
    )


def _timelines_of_other_site(catalog: SiteCatalog, site: Site, alias: str) -> TimelineSelector:
    """Apply row D1."""
    if timelines := site.timelines[alias]:
        return TimelineSelector(timelines)
    raise OperationAborted(
        gettext(
            "The archive does not tell which timeline of %(alias)s is that of the site "
            "%(site)s. It has: %(found)s. Take each database by itself, with --database and "
            "--timeline in place of --all."
        )
        % {
            "alias": alias,
            "site": describe_timelines(_main_timelines([site])),
            "found": describe_timelines(catalog.timelines[alias]) or gettext("none"),
        }
    )


def _choose_for_database(
    alias: str, archive: Archive, name: str, *, site_has_data: bool
) -> TimelineSelector:
    """Apply rows D2 to D5. If the archive has no timeline of the database, raise `ArchiveError`."""
    timelines = archive.find_timelines(name)
    if name:  # D2
        return TimelineSelector(timelines)

    own = local_cluster.own_timeline(alias, archive, timelines)
    has_data = site_has_data or local_cluster.has_tables(alias)
    if own is not None and (has_data or has_writes(own)):  # D3
        return TimelineSelector(local_cluster.with_ancestors(own, timelines), is_one_site=True)

    if has_data and local_cluster.cluster_state(alias) and local_cluster.writes_to(archive):  # D4
        raise OperationAborted(
            gettext(
                "The archive has nothing of this machine's cluster. See why: manage.py raftctl "
                "status. It has %(others)s. To take another cluster's data, name it, as in: "
                "--timeline %(name)s"
            )
            % {"others": describe_timelines(timelines), "name": timelines[-1].name}
        )

    others = [timeline for timeline in timelines if timeline is not own and not is_blank(timeline)]
    return TimelineSelector(others or timelines)  # D5


def _main_timelines(sites: list[Site]) -> list[Timeline]:
    return [site.main for site in sites if site.main is not None]
