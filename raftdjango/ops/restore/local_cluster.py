"""Relates this machine's cluster to the archive: which timeline it writes, and how far it has got.

This module only establishes facts. `resolver.py` decides which timeline a command reads.

A timeline is named after its cluster id, but the id alone does not identify a history: a cloned
disk, or a disk that was rolled back to an older image, has the same id. Histories are therefore
compared by cluster time. Two entries with the same log index and the same cluster time are taken
to be the same entry.
"""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.archive import PointInTimeUnreachable
from raftdjango.archive.reader import describe_timelines
from raftdjango.client.local_database import has_project_tables, local_state
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.data_dir.cluster_id import ORIGIN_BYTES, recovery_count
from raftdjango.exceptions import ReplicationError
from raftdjango.fileio.locations import open_location
from raftdjango.fileio.unix import IS_UNIX
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.status import Unreachable, get_status, polling, wait_until_open
from raftdjango.ops.local_node import node_client

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.archive import Archive, Timeline
    from raftdjango.system_tables.schema import AppliedState
    from raftdjango.wire.status import ArchiveStatus

STATUS_TIMEOUT_S = 3.0
CATCH_UP_S = 15.0
"""How long to wait for the archive to receive the entries that this machine has applied."""
POLL_S = 0.25
COMPARE_TIMEOUT_S = 15.0
"""How long the raftnode may take to answer, and to compare the archive with its log."""


def has_tables(alias: str) -> bool:
    """Return whether this machine's database has any table of the project."""
    return has_project_tables(database_path(alias))


def cluster_state(alias: str) -> AppliedState | None:
    """Return the state of this machine's database, or None if it belongs to no cluster."""
    state = local_state(database_path(alias))
    return state if state is not None and state.cluster_id else None


def writes_to(archive: Archive) -> bool:
    """Return whether `archive` is the one that the `ARCHIVE` setting names."""
    location = get_settings().archive
    return bool(location) and open_location(location).label == archive.location.label


def archive_status(alias: str) -> ArchiveStatus | None:
    """Return the raftnode's archive status, or None if it is not running or does not archive."""
    try:
        return wait_until_open(alias, timeout_s=STATUS_TIMEOUT_S).get("archive")
    except Unreachable:
        return None


# Which timeline the cluster writes


def own_timeline(
    alias: str, archive: Archive, timelines: list[Timeline] | None = None
) -> Timeline | None:
    """Return the timeline with the cluster id of this machine's database, if there is one.

    If several timelines have that id, the history has forked. The cluster's own branch is then:

    1. the timeline that the raftnode says it writes, or else
    2. the highest-numbered timeline that contains this machine's last applied entry, or else
    3. the only timeline that ends before that entry.

    If none of these exists, raise `OperationAborted`. Pass `timelines` if they are already listed.
    """
    state = local_state(database_path(alias))
    if state is None or not state.cluster_id:
        return None
    if timelines is None:
        timelines = archive.timelines(f"{state.cluster_id.hex()}-")
    branches = [timeline for timeline in timelines if timeline.cluster_id == state.cluster_id]
    if len(branches) < 2:
        return branches[0] if branches else None

    branches.sort(key=lambda branch: branch.number)
    status = archive_status(alias)
    for branch in branches:
        if status and branch.name == status["timeline"]:
            return branch
    index, cluster_ms = state.applied_index, state.time_ms
    if containing := [branch for branch in branches if _contains(branch, index, cluster_ms)]:
        return containing[-1]
    behind = [branch for branch in branches if _ends_before(branch, index, cluster_ms)]
    if len(behind) == 1:
        return behind[0]
    raise OperationAborted(
        gettext(
            "This cluster's history has forked, and only its raftnode knows which timeline is its "
            "own. Start that, or name one with --timeline: %(found)s."
        )
        % {"found": describe_timelines(branches)}
    )


def with_ancestors(own: Timeline, timelines: list[Timeline]) -> list[Timeline]:
    """Return the timelines that `raftctl recover` continued `own` from, followed by `own`."""
    lineage = [own]
    while (parent := _parent(lineage[0], timelines)) is not None:
        lineage.insert(0, parent)
    return lineage


def _parent(child: Timeline, timelines: list[Timeline]) -> Timeline | None:
    """Return the timeline that leads to the first entry of `child`, or None if that is in doubt."""
    origin = child.cluster_id[-ORIGIN_BYTES:]
    generation = recovery_count(child.cluster_id)
    earlier = [
        timeline
        for timeline in timelines
        if timeline.cluster_id.endswith(origin) and recovery_count(timeline.cluster_id) < generation
    ]
    if not earlier or not child.segments:
        return None
    first_segment = child.segments[0]
    if not child.is_intact(first_segment):
        return None
    index = first_segment.first - 1
    _, cluster_ms = child.read_segment(first_segment)
    if containing := [timeline for timeline in earlier if _contains(timeline, index, cluster_ms)]:
        return containing[-1]
    # The lost cluster may not have archived its last entries.
    behind = [
        timeline
        for timeline in earlier
        if _ends_before(timeline, index, cluster_ms)
        and recovery_count(timeline.cluster_id) == generation - 1
    ]
    return behind[0] if len(behind) == 1 else None


def _contains(timeline: Timeline, index: int, cluster_ms: int) -> bool:
    try:
        return next(timeline.entries(index, index)).cluster_ms == cluster_ms
    except PointInTimeUnreachable:
        return False


def _ends_before(timeline: Timeline, index: int, cluster_ms: int) -> bool:
    return timeline.end.last < index and timeline.end.cluster_ms <= cluster_ms


# How far the archive has got


def lags(alias: str, timeline: Timeline) -> bool:
    """Return whether `timeline` is the cluster's own and, after a wait, lacks applied entries."""
    state = cluster_state(alias)
    if state is None or state.cluster_id != timeline.cluster_id:
        return False
    status = archive_status(alias)
    is_own = status is None or status["timeline"] in {None, timeline.name}
    return is_own and not wait_for_archive(alias, timeline)


def wait_for_archive(alias: str, timeline: Timeline, index: int | None = None) -> bool:
    """Wait until the entry at `index` can be restored, and return whether it can.

    The default is the last entry that this machine has applied.
    """
    if index is None:
        state = local_state(database_path(alias))
        index = state.applied_index if state else 0
    deadline = time.monotonic() + CATCH_UP_S
    while not timeline.bases_for(index):
        if time.monotonic() > deadline or not archive_status(alias):
            return False
        time.sleep(POLL_S)
        timeline.refresh()
    return True


def wait_for_all_archives(archives: Mapping[str, Archive], main_alias: str) -> bool:
    """Wait until the archives have all entries applied here, and return whether they do.

    Databases without tables are skipped, and so are archives that the cluster does not write to.
    """
    awaited = {}
    for alias, archive in archives.items():
        if writes_to(archive) and has_tables(alias) and (state := cluster_state(alias)):
            awaited[alias] = state.applied_index
    for _ in polling(CATCH_UP_S, POLL_S):
        for alias, index in list(awaited.items()):
            own = own_timeline(alias, archives[alias])
            if own is not None and own.end.last >= index:
                del awaited[alias]
        if not awaited or not archive_status(main_alias):
            break
    return not awaited


# Whether the entries are the cluster's own


def check_entries_are_own(alias: str, timeline: Timeline, index: int) -> None:
    """Raise `OperationAborted` if the cluster's timeline has foreign entries up to `index`.

    A cloned disk can append to the timeline, and the timeline keeps writes that the cluster has
    lost. The raftnodes then start a new timeline, but only once they have noticed. Without a
    running raftnode the check passes, because this machine might simply be behind.
    """
    state = cluster_state(alias)
    if state is None or state.cluster_id != timeline.cluster_id or not has_tables(alias):
        return
    with suppress(Unreachable):
        if _raftnode_is_listening(alias) and _has_foreign_entries(alias, timeline, index):
            raise OperationAborted(
                gettext(
                    "The archive's timeline %(name)s has entries that are not this cluster's. "
                    "Either a copy of its disks has written there, or it has lost writes, as when "
                    "disks are put back. Its raftnodes go on in a new timeline: run this again in "
                    "a minute. To take the other entries all the same, add: --timeline %(name)s"
                )
                % {"name": timeline.name}
            )


def _raftnode_is_listening(alias: str) -> bool:
    """Probe the raftnode's socket. A status request would wait for a raftnode to start."""
    if not IS_UNIX:
        return False
    with suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(COMPARE_TIMEOUT_S)
        probe.connect(str(get_settings().socket_path(group_of(alias))))
        return True
    return False


def _has_foreign_entries(alias: str, timeline: Timeline, index: int) -> bool:
    """Return True only if the timeline provably differs from the cluster's log."""
    for _ in polling(COMPARE_TIMEOUT_S):
        status = get_status(alias, timeout_s=COMPARE_TIMEOUT_S)
        if (state := local_state(database_path(alias))) is None:
            break
        with suppress(PointInTimeUnreachable):
            (entry,) = timeline.entries(state.applied_index, state.applied_index)
            if entry.cluster_ms != state.time_ms:
                return True
            if index <= entry.index:
                break
        if index > state.applied_index:
            with suppress(ReplicationError):  # Without a majority, this machine may be behind.
                if node_client(alias).refresh(timeout_s=COMPARE_TIMEOUT_S) < index:
                    return True
            continue
        # The archive is behind this database, so rely on the raftnode's comparison with its log.
        archive = status.get("archive")
        if not archive or archive["error"]:
            break
        if archive["timeline"] not in {None, timeline.name}:
            return True
        if index <= (archive["index"] or 0):
            break
    return False
