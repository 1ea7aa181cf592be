"""Chooses the timelines of all databases at once, so that they are those of one site."""

from __future__ import annotations

from functools import cache, cached_property
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.archive import ArchiveError, Timeline, open_archive
from raftdjango.archive.reader import Choice, described, has_data, has_writes, is_blank, main_group
from raftdjango.client.local_database import has_project_tables, local_state
from raftdjango.conf import database_path, group_of, replicated_aliases
from raftdjango.ops import as_of, timelines
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.status import polling
from raftdjango.shards.databases import KEYS_ALIAS

if TYPE_CHECKING:
    from collections.abc import Mapping


class Site:
    """What one site has archived: the timeline of its main database, and those of each alias."""

    def __init__(self, main: Timeline | None, of: Mapping[str, list[Timeline]]) -> None:
        self.main, self.of = main, of

    @cached_property
    def is_used(self) -> bool:
        """Whether anything has written to it but `migrate` and `restore`."""
        return any(has_writes(each, by_use=True) for found in self.of.values() for each in found)

    @cached_property
    def filled(self) -> set[str]:
        """The databases that have got their data from elsewhere, as by a restore."""
        return {alias for alias, found in self.of.items() if any(t.was_filled for t in found)}

    def continues(self, earlier: Site) -> bool:
        """Return whether it was given data in each database in which the other one has some."""
        return bool(self.filled) and all(
            alias in self.filled
            or alias == KEYS_ALIAS  # `restore --all` leaves it alone if it has all keys.
            or of == self.of.get(alias)  # `recover --database` has left it as it was.
            or not any(map(has_data, of))
            for alias, of in earlier.of.items()
        )

    def counts_after(self, earlier: list[Site]) -> bool:
        """Return False for a site that was only migrated, or whose restore did not finish."""
        return self.is_used or (self.continues(earlier[-1]) if earlier else bool(self.filled))


class Sites:
    """The sites in an archive, of which a name or a moment means one."""

    def __init__(self, where: str | None, *, is_member: bool = True) -> None:
        """Without `is_member`, this machine's databases count for nothing."""
        groups = {group_of(alias): alias for alias in replicated_aliases()}
        self.main_alias = groups[main_group(groups)]
        self._archives = {alias: open_archive(group, where) for group, alias in groups.items()}
        self._marks = cache(Timeline.marks)
        self._list(is_member=is_member)
        if is_member and not self._own.is_used:
            has_all = self._await_own_entries()
            self._list(is_member=True)
            self._own.is_used |= not has_all  # Nobody knows what the archive lacks.
        self._chosen = self._own

    def _list(self, *, is_member: bool) -> None:
        self._found = {alias: archive.timelines() for alias, archive in self._archives.items()}
        own = {
            alias: [timeline]
            for alias, found in self._found.items()
            if is_member
            and (timeline := timelines.own_timeline(alias, self._archives[alias], found))
        }
        self._own = Site(own[self.main_alias][0] if self.main_alias in own else None, own)

    def choose(self, name: str, time_ms: int | None, *, must_be_sure: bool) -> None:
        """Take the named site, or this machine's, or else the one that ran at a time or last.

        With `must_be_sure`, refuse a site without data, and one that began empty after another,
        unless this machine's site goes back in its own history.
        """
        goes_back = time_ms is not None and any(
            time_ms < each.end.latest_ms for of in self._own.of.values() for each in of
        )
        if self._own.is_used and not name and (goes_back or not must_be_sure):
            return
        mains = self._found[self.main_alias]
        sites = [self._own if each is self._own.main else self._site_of(each) for each in mains]
        if name:
            self._chosen = self._among(self._named(sites, name), time_ms)
            return
        counted: list[Site] = []
        for site in [*sites, *[self._own] * (self._own.main is None)]:
            counted += [site] * site.counts_after(counted)
        if counted and self._own not in counted:
            self._chosen = self._among(counted, time_ms)
        is_own_past = goes_back and self._chosen is self._own
        if not must_be_sure or is_own_past or (self._chosen.main is None and counted):
            return
        if not counted:
            raise CommandRefused(
                gettext(
                    "Nothing was changed, since the archive in %(place)s has no site with data. "
                    "Correct ARCHIVE, or name the right place with --archive."
                )
                % {"place": self._archives[self.main_alias].place.label}
            )
        earlier = counted[: counted.index(self._chosen)]
        if earlier and not self._chosen.continues(earlier[-1]):
            old, new = _mains([earlier[-1], self._chosen])
            raise CommandRefused(
                gettext(
                    "Nothing was changed. The site %(new)s began without the data of the site "
                    "%(old)s, and has been written to. To bring the earlier one back, in place of "
                    "those writes, add: --timeline %(name)s. Or name the later one."
                )
                % {"new": described([new]), "old": described([old]), "name": old.name}
            )

    def choice(self, alias: str) -> Choice:
        """Return the chosen site's timelines of one database."""
        archive, site = self._archives[alias], self._chosen
        if site is self._own:
            return timelines.choose(alias, archive, only_own=site.is_used or bool(site.filled))
        if found := site.of[alias]:
            return Choice(found)
        raise CommandRefused(
            gettext(
                "The archive does not tell which timeline of %(alias)s is that of the site "
                "%(site)s. It has: %(found)s. Take each database by itself, with --database and "
                "--timeline in place of --all."
            )
            % {
                "alias": alias,
                "site": described(_mains([site])),
                "found": described(self._found[alias]) or gettext("none"),
            }
        )

    def _await_own_entries(self) -> bool:
        """Wait until the archive tells what this cluster has done. Return whether it does."""
        applied = {
            alias: state.applied_index
            for alias, archive in self._archives.items()
            if timelines.is_in_settings(archive)
            and has_project_tables(database_path(alias))
            and (state := local_state(database_path(alias)))
            and state.cluster_id
        }
        for _ in polling(as_of.CATCH_UP_S, as_of.POLL_S):
            for alias, index in list(applied.items()):
                own = timelines.own_timeline(alias, self._archives[alias])
                if own is not None and own.end.last >= index:
                    del applied[alias]
            if not applied or not timelines.archiving(self.main_alias):
                break
        return not applied

    def _site_of(self, main: Timeline) -> Site:
        others = {
            alias: self._beside(main, alias) for alias in self._found if alias != self.main_alias
        }
        return Site(main, {self.main_alias: [main], **others})

    def _beside(self, main: Timeline, alias: str) -> list[Timeline]:
        """Return the timelines that another database wrote on the machines that wrote `main`."""
        mains, own = self._found[self.main_alias], self._own.of.get(alias, [])
        marks = {main.cluster_id, *self._marks(main)}
        found = [each for each in self._found[alias] if marks & self._marks(each)]
        if sum(each.cluster_id == main.cluster_id for each in mains) > 1:  # The site has forked.
            found = [each for each in found if each.number == main.number] or found
        if found:
            return [each for each in found if not is_blank(each)] or found
        # Release 0.3 wrote no marks. A site's timelines begin while its main one runs.
        found = [
            each
            for each in self._found[alias]
            if each not in own
            and not self._marks(each)
            and _apart_ms(each, main) == min(_apart_ms(each, other) for other in mains)
        ]
        found = [each for each in found if not is_blank(each)] or found[:1]
        return [] if found[1:] else found

    def _named(self, sites: list[Site], name: str) -> list[Site]:
        """Return the sites that have the timeline of this name, of whichever database."""
        for matches in (str.__eq__, str.startswith):
            if found := [
                site
                for site in sites
                if any(matches(each.name, name) for of in site.of.values() for each in of)
            ]:
                return found
        raise ArchiveError(
            f"The archive has no timeline {name}. It has: {described(_mains(sites)) or 'none'}."
        )

    def _among(self, sites: list[Site], time_ms: int | None) -> Site:
        choice = Choice(_mains(sites))
        main = choice.newest() if time_ms is None else choice.running_at(time_ms)
        return next(site for site in sites if site.main is main)


def _mains(sites: list[Site]) -> list[Timeline]:
    return [site.main for site in sites if site.main is not None]


def _apart_ms(timeline: Timeline, main: Timeline) -> int:
    """Return how long before or after the time of `main` a timeline began."""
    began_ms, (first_ms, last_ms) = timeline.times()[0], main.times()
    return max(first_ms - began_ms, began_ms - last_ms, 0)
