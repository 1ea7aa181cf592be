"""Finds the local cluster's timeline in the archive and checks that the timeline is up to date.

This module only gathers information. `resolver.py` decides which timeline a command reads.

A timeline is named after its cluster id, but the id alone does not identify a history: a cloned
disk, or a disk that was rolled back to an older image, has the same id. Histories are therefore
compared by cluster time. Two entries with the same log index and the same cluster time are assumed
to be the same entry.
"""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from django.db import Error, connections
from django.utils.translation import gettext

from raftdjango.backends.node_client.local_database import has_project_tables, local_state
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.exceptions import ReplicationError
from raftdjango.formats.archive import PointInTimeUnreachable
from raftdjango.formats.archive.reader import describe_timelines
from raftdjango.formats.data_dir.cluster_id import ORIGIN_BYTES, recovery_count
from raftdjango.formats.entries import Barrier
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.status import Unreachable, get_status, wait_until_open
from raftdjango.ops.local_node import node_client
from raftdjango.utils.files.locations import open_location
from raftdjango.utils.files.socket_paths import socket_address
from raftdjango.utils.files.unix import IS_UNIX
from raftdjango.utils.polling import polling

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.formats.archive import Archive, Timeline
    from raftdjango.formats.system_tables.schema import AppliedState
    from raftdjango.formats.wire.status import ArchiveStatus

STATUS_TIMEOUT_S = 3.0
CATCH_UP_TIMEOUT_S = 15.0
"""Maximum time to wait for the archive to receive the entries that this machine has applied."""
POLL_INTERVAL_S = 0.25
COMPARE_TIMEOUT_S = 15.0
"""Timeout for raftnode requests, and for waiting until the raftnode has checked the archive."""


def has_tables(alias: str) -> bool:
    """Return whether the local database contains any of the project's tables."""
    return has_project_tables(database_path(alias))


def cluster_state(alias: str) -> AppliedState | None:
    """Return the state of the local database, or None if it does not belong to a cluster."""
    state = local_state(database_path(alias))
    return state if state is not None and state.cluster_id else None


def writes_to(archive: Archive) -> bool:
    """Return whether `archive` is at the location specified by the `ARCHIVE` setting."""
    location = get_settings().archive
    return bool(location) and open_location(location).label == archive.location.label


def archive_status(alias: str) -> ArchiveStatus | None:
    """Return the archive status, or None if the raftnode is unavailable or does not archive."""
    try:
        return wait_until_open(alias, timeout_s=STATUS_TIMEOUT_S).get("archive")
    except Unreachable:
        return None


# Identifying the cluster's timeline


def own_timeline(
    alias: str, archive: Archive, timelines: list[Timeline] | None = None
) -> Timeline | None:
    """Return the timeline that has the local database's cluster id, or None if there is none.

    If several timelines have that id, the history has forked. The cluster's own branch is then the
    first of the following that exists:

    1. the timeline that the raftnode reports as its current timeline,
    2. the highest-numbered timeline that contains this machine's last applied entry,
    3. the only timeline that ends before that entry.

    Raise `OperationAborted` if none of these exists. Pass `timelines` to avoid listing the archive
    again.
    """
    state = local_state(database_path(alias))
    if state is None or not state.cluster_id:
        return None
    if timelines is None:
        timelines = archive.timelines(f"{state.cluster_id.hex()}-")
    branches = [timeline for timeline in timelines if timeline.cluster_id == state.cluster_id]
    if not branches:
        return None
    if len(branches) == 1:
        return branches[0]
    return _choose_branch(alias, branches, state)


def _choose_branch(alias: str, branches: list[Timeline], state: AppliedState) -> Timeline:
    """Return the local cluster's branch of a forked history, as described in `own_timeline()`."""
    branches = sorted(branches, key=lambda branch: branch.number)
    status = archive_status(alias)
    for branch in branches:
        if status and branch.name == status["timeline"]:
            return branch
    index = state.applied_index
    cluster_ms = state.time_ms
    if containing_timeline := _last_containing(branches, index, cluster_ms):
        return containing_timeline
    lagging_timelines = [branch for branch in branches if _ends_before(branch, index, cluster_ms)]
    if len(lagging_timelines) == 1:
        return lagging_timelines[0]
    raise OperationAborted(
        gettext(
            "This cluster's history has forked, and only the raftnode can identify the correct "
            "timeline. Start the raftnode, or use --timeline to choose one of these timelines: "
            "%(timelines)s."
        )
        % {"timelines": describe_timelines(branches)}
    )


def timeline_lineage(own: Timeline, timelines: list[Timeline]) -> list[Timeline]:
    """Return the ancestors of `own`, oldest first, and then `own` itself.

    A timeline has a parent if its cluster was created by `raftctl recover`.
    """
    lineage = [own]
    while (parent := _parent(lineage[0], timelines)) is not None:
        lineage.insert(0, parent)
    return lineage


def _parent(child: Timeline, timelines: list[Timeline]) -> Timeline | None:
    """Return the timeline from which `child` was recovered, or None if the parent is unknown."""
    generation = recovery_count(child.cluster_id)
    earlier = _earlier_generations(child, timelines)
    if not earlier or not child.segments:
        return None
    first_segment = child.segments[0]
    if not child.is_intact(first_segment):
        return None
    index = first_segment.first - 1
    _, cluster_ms = child.read_segment(first_segment)
    if containing_timeline := _last_containing(earlier, index, cluster_ms):
        return containing_timeline
    # The previous cluster may have been lost before it archived its last entries.
    lagging_timelines = [
        timeline
        for timeline in earlier
        if _ends_before(timeline, index, cluster_ms)
        and recovery_count(timeline.cluster_id) == generation - 1
    ]
    return lagging_timelines[0] if len(lagging_timelines) == 1 else None


def _earlier_generations(child: Timeline, timelines: list[Timeline]) -> list[Timeline]:
    """Return the timelines that have the same origin as `child` but fewer recoveries."""
    origin = child.cluster_id[-ORIGIN_BYTES:]
    generation = recovery_count(child.cluster_id)
    return [
        timeline
        for timeline in timelines
        if timeline.cluster_id.endswith(origin) and recovery_count(timeline.cluster_id) < generation
    ]


def _last_containing(timelines: list[Timeline], index: int, cluster_ms: int) -> Timeline | None:
    """Return the last timeline in the list that contains the given entry, or None."""
    matches = [timeline for timeline in timelines if contains_entry(timeline, index, cluster_ms)]
    return matches[-1] if matches else None


def contains_entry(timeline: Timeline, index: int, cluster_ms: int) -> bool:
    try:
        return next(timeline.entries(index, index)).cluster_ms == cluster_ms
    except PointInTimeUnreachable:
        return False


def _ends_before(timeline: Timeline, index: int, cluster_ms: int) -> bool:
    return timeline.end.last < index and timeline.end.cluster_ms <= cluster_ms


# Waiting for the archive to catch up


class _Flusher:
    """Makes the nodes archive the heartbeat entries that they have deferred."""

    def __init__(self) -> None:
        self._flushed_aliases: set[str] = set()

    def flush(self, alias: str, status: ArchiveStatus | None) -> None:
        """Commit a barrier if entries are waiting, but only once for each database.

        A barrier is never deferred, and it reaches whichever node writes the archive.
        """
        if alias in self._flushed_aliases or not status or not status["deferred_entries"]:
            return
        with suppress(Error):  # If the cluster has lost its leader, the nodes stop deferring.
            proposer = replication_of(connections[alias]).proposer
            proposer.propose(Barrier(), timeout_s=STATUS_TIMEOUT_S)
            self._flushed_aliases.add(alias)


def is_archive_behind(alias: str, timeline: Timeline, index: int | None = None) -> bool:
    """Wait for `timeline` to catch up with the local database. Return whether it is still behind.

    Return False without waiting if the local cluster does not write to `timeline`. `index` is as
    for `wait_for_archive()`.
    """
    state = cluster_state(alias)
    if state is None or state.cluster_id != timeline.cluster_id:
        return False
    status = archive_status(alias)
    is_own = status is None or status["timeline"] in {None, timeline.name}
    return is_own and not wait_for_archive(alias, timeline, index)


def wait_for_archive(alias: str, timeline: Timeline, index: int | None = None) -> bool:
    """Wait until the entry at `index` can be restored. Return False if the wait fails.

    `index` defaults to the last entry that this machine has applied.
    """
    if index is None:
        state = local_state(database_path(alias))
        index = state.applied_index if state else 0
    deadline = time.monotonic() + CATCH_UP_TIMEOUT_S
    flusher = _Flusher()
    while not timeline.bases_for(index):
        if time.monotonic() > deadline or not (status := archive_status(alias)):
            return False
        flusher.flush(alias, status)
        time.sleep(POLL_INTERVAL_S)
        timeline.refresh()
    return True


def wait_for_all_archives(archives: Mapping[str, Archive], main_alias: str) -> bool:
    """Wait until all locally applied entries are archived. Return False if the wait fails."""
    awaited_indexes_by_alias = _indexes_to_await(archives)
    flusher = _Flusher()
    for _ in polling(CATCH_UP_TIMEOUT_S, POLL_INTERVAL_S):
        for alias, index in list(awaited_indexes_by_alias.items()):
            own = own_timeline(alias, archives[alias])
            if own is not None and own.end.last >= index:
                del awaited_indexes_by_alias[alias]
        if not awaited_indexes_by_alias or not archive_status(main_alias):
            break
        for alias in awaited_indexes_by_alias:
            flusher.flush(alias, archive_status(alias))
    return not awaited_indexes_by_alias


def _indexes_to_await(archives: Mapping[str, Archive]) -> dict[str, int]:
    """Return the applied index of each local database, by alias.

    Skip a database if it has no tables or if the cluster does not write to its archive.
    """
    indexes = {}
    for alias, archive in archives.items():
        if writes_to(archive) and has_tables(alias) and (state := cluster_state(alias)):
            indexes[alias] = state.applied_index
    return indexes


# Detecting foreign entries


def check_entries_are_own(alias: str, timeline: Timeline, index: int) -> None:
    """Raise `OperationAborted` if the cluster's timeline has foreign entries up to `index`.

    A foreign entry is an entry that is not in the cluster's log. Either a node on a cloned disk
    appended the entry, or the cluster lost the entry after archiving it. The raftnodes start a new
    timeline in both cases, but only after they detect the mismatch. The check passes if no raftnode
    is running, because this machine might simply be behind.
    """
    state = cluster_state(alias)
    if state is None or state.cluster_id != timeline.cluster_id or not has_tables(alias):
        return
    with suppress(Unreachable):
        if _raftnode_is_listening(alias) and _has_foreign_entries(alias, timeline, index):
            raise OperationAborted(
                gettext(
                    "The archive's timeline %(name)s contains entries that do not belong to this "
                    "cluster. Either a clone of the cluster's disks has written to the timeline, "
                    "or the cluster has lost writes, for example because its disks were rolled "
                    "back. The raftnodes will switch to a new timeline, so run this command again "
                    "in a minute. To use these entries anyway, add: --timeline %(name)s"
                )
                % {"name": timeline.name}
            )


def _raftnode_is_listening(alias: str) -> bool:
    """Return whether the raftnode's socket accepts connections.

    This probes the socket directly, because a status request would wait for the raftnode to start.
    """
    if not IS_UNIX:
        return False
    with suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(COMPARE_TIMEOUT_S)
        with socket_address(get_settings().socket_path(group_of(alias))) as address:
            probe.connect(address)
        return True
    return False


def _has_foreign_entries(alias: str, timeline: Timeline, index: int) -> bool:
    """Return True only if the timeline is proven to have diverged from the cluster's log."""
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
            if _is_beyond_cluster_log(alias, index):
                return True
            continue
        result = _raftnode_comparison(status.get("archive"), timeline, index)
        if result is not None:
            return result
    return False


def _is_beyond_cluster_log(alias: str, index: int) -> bool:
    """Catch up with the cluster, and return whether the cluster's log ends before `index`."""
    try:
        return node_client(alias).refresh(timeout_s=COMPARE_TIMEOUT_S) < index
    except ReplicationError:
        return False  # Without a majority, this machine may simply be behind.


def _raftnode_comparison(
    status: ArchiveStatus | None, timeline: Timeline, index: int
) -> bool | None:
    """Return whether the raftnode has found foreign entries, or None if it is still checking.

    When the archive is behind the local database, it does not contain the last applied entry, so
    that entry cannot be compared. Instead, the raftnode compares the archive with the Raft log, and
    switches to another timeline if the two have diverged.
    """
    if not status or status["error"]:
        return False
    if status["timeline"] not in {None, timeline.name}:
        return True
    if index <= (status["index"] or 0):
        return False
    return None
