"""Decides which of the archive's timelines a command reads: those of this machine's own cluster."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.archive import MomentMissing
from raftdjango.archive.reader import Choice, described, has_writes, is_blank
from raftdjango.client.local_database import has_project_tables, local_state
from raftdjango.conf import database_path, get_settings
from raftdjango.data_dir.cluster_id import ORIGIN_BYTES, recoveries
from raftdjango.files.places import open_place
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.status import Unreachable, wait_until_open

if TYPE_CHECKING:
    from raftdjango.archive import Archive, Timeline
    from raftdjango.wire.status import ArchiveStatus

STATUS_TIMEOUT_S = 3.0


def choose(alias: str, archive: Archive, name: str = "", *, only_own: bool = False) -> Choice:
    """Return the timelines that `--timeline` names, or else this cluster's and its ancestors'.

    A machine that has no data of its own may read any, and so may one that names another archive.
    `only_own` says that the site has data, even if this database has none.
    """
    found = archive.existing(name)
    if name:
        return Choice(found)
    own = own_timeline(alias, archive, found)
    has_tables = only_own or has_project_tables(database_path(alias))
    if own is not None and (has_tables or has_writes(own)):
        return Choice(_with_ancestors(own, found), is_one_site=True)
    state = local_state(database_path(alias))
    if has_tables and state and state.cluster_id and is_in_settings(archive):
        raise CommandRefused(
            gettext(
                "The archive has nothing of this machine's cluster. See why: manage.py raftctl "
                "status. It has %(others)s. To take another cluster's data, name it, as in: "
                "--timeline %(name)s"
            )
            % {"others": described(found), "name": found[-1].name}
        )
    return Choice([each for each in found if each is not own and not is_blank(each)] or found)


def own_timeline(
    alias: str, archive: Archive, among: list[Timeline] | None = None
) -> Timeline | None:
    """Return the timeline that the cluster of this machine's database writes, if there is one."""
    if (state := local_state(database_path(alias))) is None or not state.cluster_id:
        return None
    if among is None:
        among = archive.timelines(f"{state.cluster_id.hex()}-")
    found = [each for each in among if each.cluster_id == state.cluster_id]
    if len(found) < 2:
        return found[0] if found else None
    # Disks that were put back, and copies of them, have the same cluster id.
    status, found = archiving(alias), sorted(found, key=lambda each: each.number)
    index, cluster_ms = state.applied_index, state.time_ms
    own = [each for each in found if status and each.name == status["timeline"]] or [
        each for each in found if _cluster_ms(each, index) == cluster_ms
    ]
    behind = [each for each in found if _ends_before(each, index, cluster_ms)]
    if own or len(behind) == 1:
        return (own or behind)[-1]
    raise CommandRefused(
        gettext(
            "This cluster's history has forked, and only its raftnode knows which timeline is its "
            "own. Start that, or name one with --timeline: %(found)s."
        )
        % {"found": described(found)}
    )


def archiving(alias: str) -> ArchiveStatus | None:
    """Return what this machine's raftnode says of the archive, if it runs and writes one."""
    try:
        return wait_until_open(alias, timeout_s=STATUS_TIMEOUT_S).get("archive")
    except Unreachable:
        return None


def is_in_settings(archive: Archive) -> bool:
    """Return whether this is the archive that the project writes."""
    where = get_settings().archive
    return bool(where) and open_place(where).label == archive.place.label


def _with_ancestors(own: Timeline, found: list[Timeline]) -> list[Timeline]:
    """Return a timeline, after those from which `raftctl recover` has made it."""
    line = [own]
    while (parent := _parent(line[0], found)) is not None:
        line.insert(0, parent)
    return line


def _parent(child: Timeline, found: list[Timeline]) -> Timeline | None:
    """Return the timeline whose entries lead to another's first, unless that is in doubt."""
    origin, count = child.cluster_id[-ORIGIN_BYTES:], recoveries(child.cluster_id)
    earlier = [
        each
        for each in found
        if each.cluster_id.endswith(origin) and recoveries(each.cluster_id) < count
    ]
    if not earlier or not child.segments:
        return None
    start = child.segments[0]
    if not child.is_sound(start):
        return None
    index, cluster_ms = start.first - 1, child.read_segment(start)[1]
    if joined := [each for each in earlier if _cluster_ms(each, index) == cluster_ms]:
        return joined[-1]
    # The cluster that was lost may not have archived its last entries.
    behind = [each for each in earlier if _ends_before(each, index, cluster_ms)]
    behind = [each for each in behind if recoveries(each.cluster_id) == count - 1]
    return behind[0] if len(behind) == 1 else None


def _cluster_ms(timeline: Timeline, index: int) -> int | None:
    with suppress(MomentMissing):
        return next(timeline.entries(index, index)).cluster_ms
    return None


def _ends_before(timeline: Timeline, index: int, cluster_ms: int) -> bool:
    return timeline.end.last < index and timeline.end.cluster_ms <= cluster_ms
