"""Opens the archive of one database, and finds the timeline that has a moment."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from raftdjango.archive.errors import ArchiveError
from raftdjango.archive.time_index import SKEW_MS, Dating
from raftdjango.archive.timeline import MomentMissing, Timeline, local_time
from raftdjango.conf import get_settings
from raftdjango.entries import MalformedCommand, Restore, WriteSet, decode_command
from raftdjango.fileio.locations import open_location

if TYPE_CHECKING:
    import os
    from collections.abc import Iterable

    from raftdjango.archive.files import ArchiveFile
    from raftdjango.archive.time_index import Present
    from raftdjango.archive.timeline import Moment
    from raftdjango.fileio.locations import Location

_TIMELINE = re.compile(r"(?:[0-9a-f]{2})+-[1-9][0-9]*")


class Archive:
    """All that clusters have archived in one place for one group."""

    def __init__(self, place: Location, group: str) -> None:
        self.place = place
        self.group = group

    def names(self) -> list[str]:
        """Return the names of the timelines, without listing their files."""
        return [name for name in self.place.list(self.group)[0] if _TIMELINE.fullmatch(name)]

    def timeline(self, name: str) -> Timeline:
        """Return a timeline that may not exist yet, and has not listed its files."""
        return Timeline(self.place, self.group, name)

    def timelines(self, beginning: str = "") -> list[Timeline]:
        """Return the timelines whose names begin so, the oldest first."""
        found = [self.timeline(name) for name in self.names() if name.startswith(beginning)]
        for timeline in found:
            timeline.refresh()
        return sorted((each for each in found if each.bases or each.segments), key=Timeline.times)

    def existing(self, beginning: str) -> list[Timeline]:
        """Return the timeline of this name, or those that begin so, or raise what there is."""
        if found := self.timelines(beginning):
            return [each for each in found if each.name == beginning] or found
        if beginning and (found := self.timelines()):
            raise ArchiveError(
                f"The archive has no timeline {beginning}. It has: {described(found)}."
            )
        raise ArchiveError(f"There is no archive of {self.group} in {self.place.label} yet.")


class Choice:
    """The timelines among which a time or an index chooses, the oldest first."""

    def __init__(self, timelines: list[Timeline], *, is_one_site: bool = False) -> None:
        """With `is_one_site`, each timeline counts only up to where the next one continues it."""
        self.timelines = timelines
        self._is_one_site = is_one_site

    def last_of(self, timeline: Timeline) -> int:
        """Return the last entry of a timeline that counts, even if the archive lacks it."""
        later = self.timelines[self.timelines.index(timeline) + 1 :]
        return later[0].start.first - 1 if later and self._is_one_site else timeline.end.last

    def running_at(self, time_ms: int) -> Timeline:
        """Return the last timeline that had begun at a time, or else the first."""
        begun = [each for each in self.timelines if each.times()[0] <= time_ms]
        return self._undisputed((begun or self.timelines[:1])[-1])

    def at_time(self, time_ms: int, present: Present | None = None) -> Moment:
        """Return the moment after the last entry up to a Unix time."""
        timeline = self.running_at(time_ms)
        moment = Dating(timeline, time_ms, present=present).moment(time_ms)
        if moment.index > (last := self.last_of(timeline)):
            raise MomentMissing(
                f"At that time {timeline.name} had entries that this cluster has not taken over.",
                timeline.latest(last),
            )
        if moment.index == timeline.end.last < last:
            raise timeline.missing(moment.index + 1)
        return moment

    def at_index(self, index: int) -> Moment:
        """Return the moment after an entry, in the newest timeline that has it."""
        having = [e for e in self.timelines if e.bases_for(index) and index <= self.last_of(e)]
        begun = [each for each in self.timelines if each.start.first <= index]
        return self._undisputed((having or begun or self.timelines[:1])[-1]).at_index(index)

    def newest(self) -> Timeline:
        """Return the timeline that began last."""
        return self._undisputed(self.timelines[-1])

    def _undisputed(self, chosen: Timeline) -> Timeline:
        earlier = [] if self._is_one_site else self.timelines[: self.timelines.index(chosen)]
        if rivals := [each for each in earlier if wrote_beside(each.end, chosen)]:
            raise ArchiveError(
                f"Several clusters wrote to {chosen.place.label} at the same time. Name the one "
                f"that you mean with --timeline: {described([*rivals, chosen])}."
            )
        return chosen


def wrote_beside(piece: ArchiveFile, timeline: Timeline) -> bool:
    """Return whether another timeline got a piece after this one had begun."""
    # The first entries of a fork are older than the fork, and its first base is not.
    began_ms = (timeline.bases or timeline.segments)[0].earliest_ms
    return piece.latest_ms > began_ms + SKEW_MS


def main_group(groups: Iterable[str]) -> str:
    """Return the group whose timeline stands for a site. Those of the others name its cluster."""
    return min(groups, key=lambda group: (group != "default", group))


def has_writes(timeline: Timeline, *, by_use: bool = False) -> bool:
    """Return whether any entry of a timeline has changed the project's data, or may have.

    With `by_use`, restores and the writes of `migrate` do not count.
    """

    def counts(body: object) -> bool:
        if by_use:
            return isinstance(body, WriteSet) and not body.fence
        return isinstance(body, WriteSet | Restore)

    if not timeline.segments:
        return bool(timeline.bases)
    try:
        return any(
            each.is_applied and counts(decode_command(each.command).body)
            for each in timeline.entries(timeline.segments[0].first, timeline.end.last)
            if each.command
        )
    except (MomentMissing, MalformedCommand):
        return True


def has_data(timeline: Timeline) -> bool:
    """Return whether a timeline's database has had more than `migrate` has given it."""
    return timeline.was_filled or has_writes(timeline, by_use=True)


def is_blank(timeline: Timeline) -> bool:
    """Return whether a timeline shows that its cluster has never had any data."""
    return timeline.start.first == 1 and not has_writes(timeline)


def open_archive(group: str, where: str | os.PathLike[str] | None = None) -> Archive:
    """Return a group's archive in a folder or a storage, by default in that of `ARCHIVE`."""
    if not (where := where or get_settings().archive):
        raise ArchiveError("The project has no archive, since RAFTDJANGO['ARCHIVE'] is not set.")
    return Archive(open_location(where), group)


def described(timelines: list[Timeline]) -> str:
    """Return the timelines' names with their times, so that an operator can choose one."""
    return ", ".join(
        f"{each.name} ({' to '.join(map(local_time, each.times()))})" for each in timelines
    )
