"""Opens the archive of one database, and finds the timeline that has a moment."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from raftdjango.archive.errors import ArchiveError
from raftdjango.archive.timeline import CLOCK_SKEW_MS, Timeline, local_time
from raftdjango.conf import get_settings
from raftdjango.files.places import open_place

if TYPE_CHECKING:
    import os

    from raftdjango.archive.timeline import Moment
    from raftdjango.files.places import Place

_TIMELINE = re.compile(r"(?:[0-9a-f]{2})+-[1-9][0-9]*")


class Archive:
    """All that clusters have archived in one place for one group."""

    def __init__(self, place: Place, group: str) -> None:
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

    def at_time(self, time_ms: int, timeline: str = "") -> Moment:
        """Return the moment after the last entry up to a Unix time."""
        found = self.existing(timeline)
        *earlier, chosen = [each for each in found if each.times()[0] <= time_ms] or found[:1]
        began_ms = chosen.times()[0]
        if rivals := [each for each in earlier if each.times()[1] > began_ms + CLOCK_SKEW_MS]:
            raise ArchiveError(
                f"Several clusters wrote to {self.place.label} at the same time. Name the timeline "
                f"that you mean: {described([*rivals, chosen])}."
            )
        return chosen.at_time(time_ms)

    def at_index(self, index: int, timeline: str = "") -> Moment:
        """Return the moment after an entry, in the newest timeline that has it."""
        found = self.existing(timeline)
        having = [each for each in found if each.bases_for(index)]
        begun = [each for each in found if min([*each.bases, *each.segments]).first <= index]
        return (having or begun or found)[-1].at_index(index)

    def existing(self, beginning: str) -> list[Timeline]:
        """Return what `timelines()` does. If that is nothing, raise what the archive has."""
        if found := self.timelines(beginning):
            return found
        if beginning and (found := self.timelines()):
            raise ArchiveError(
                f"The archive has no timeline {beginning}. It has: {described(found)}."
            )
        raise ArchiveError(f"There is no archive of {self.group} in {self.place.label} yet.")


def open_archive(group: str, where: str | os.PathLike[str] | None = None) -> Archive:
    """Return a group's archive in a folder or a storage, by default in that of `ARCHIVE`."""
    if not (where := where or get_settings().archive):
        raise ArchiveError("The project has no archive, since RAFTDJANGO['ARCHIVE'] is not set.")
    return Archive(open_place(where), group)


def described(timelines: list[Timeline]) -> str:
    """Return the timelines' names with their times, so that an operator can choose one."""
    return ", ".join(
        f"{each.name} ({' to '.join(map(local_time, each.times()))})" for each in timelines
    )
