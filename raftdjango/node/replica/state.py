"""State shared by a replica's components, such as the applied index and the current source."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir.divergence_marker import DivergenceMarker, write_marker
from raftdjango.formats.entries import MemberRole, member_name
from raftdjango.formats.wire.replica_pb2 import SourceInfo
from raftdjango.node.context import Context
from raftdjango.node.errors import SnapshotNeeded
from raftdjango.node.limits import READY_LAG_MAX
from raftdjango.node.problems import ProblemKind, join_sentences, with_reason
from raftdjango.node.tasks import Tasks

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from raftdjango.formats.system_tables.members import MemberRow
    from raftdjango.formats.wire.replica_pb2 import Position
    from raftdjango.node.context import Process
    from raftdjango.node.replica.database import ReplicaDatabase
    from raftdjango.node.replica.uplink import Uplink


def describe_source_failure(url: str, reason: str) -> str:
    """Return a message explaining why a node cannot be used as a source."""
    return with_reason(f"Cannot use {url} as a source.", reason)


class ReplicaState(Context):
    """A replica's context. Unlike a member's context, it survives reopening the database."""

    def __init__(self, process: Process, name: str, database: Path) -> None:
        super().__init__(process, name, database)
        self.local: ReplicaDatabase | None = None
        """The local database, or None while it is closed."""
        self.term = 0
        self._applied_time_ms = 0
        self.members: dict[str, str] = {}
        """The members' URLs as recorded in the database, keyed by name."""
        self.link: Uplink | None = None
        """The stream to the source, or None unless the database is open and receiving entries."""
        self.source_info = SourceInfo()
        """The most recent state reported by the current or previous source."""
        self.catch_up_index = 0
        """The commit index at the time the replica connected to its source. The replica is not
        ready until it has applied this entry."""
        self.failures: dict[str, str] = {}
        """The error for each failed source, keyed by URL. Cleared when the replica is admitted."""
        self.fault: str | None = None
        """A description of a fault that stops the replica from applying entries and requires
        action by an operator."""
        self._time_sample: tuple[int, float] | None = None
        """The last cluster time received from a source, and the monotonic time of its arrival."""
        self.problems.watch(ProblemKind.CANNOT_FOLLOW, self._describe_cannot_follow)
        self.problems.watch(ProblemKind.NO_SOURCE, self._describe_no_source)
        self.problems.watch(ProblemKind.SOURCE_NOT_READY, self._describe_source_not_ready)
        self.problems.watch(ProblemKind.BEHIND, self._describe_lag)

    def reset_after_open(self) -> None:
        """Reset the state that is left over from the last time the database was closed."""
        self.tasks = Tasks()
        self.snapshot_needed = None
        self.corruption = ""
        self.must_reopen.clear()

    def mark_diverged(self, reason: str, *, has_forked: bool = False) -> None:
        """Request a snapshot, and record the divergence on disk so that it survives a restart."""
        self.reopen(SnapshotNeeded(reason))
        write_marker(self.directory, DivergenceMarker(differs=reason, has_forked=has_forked))

    def record_applied(self, position: Position, format_version: int) -> None:
        """Record the position of the last applied entry and the format version at that entry."""
        self.applied_index = position.index
        self.term = position.term
        self._applied_time_ms = position.cluster_ms
        self.format_version = format_version

    def record_members(self, rows: Iterable[MemberRow]) -> None:
        """Record the URLs of the voters and observers from the database's membership table."""
        serving = (row for row in rows if row.role in {MemberRole.VOTER, MemberRole.OBSERVER})
        self.members = {member_name(row.node_id): row.url for row in serving if row.url}

    @property
    def leader(self) -> str:
        """The name of the leader according to the current source, or "" if it is unknown."""
        return self.source_info.leader if self.link else ""

    @property
    def commit_index(self) -> int:
        """The index of the last entry that the replica knows to be committed."""
        return max(self.source_info.commit_index, self.applied_index)

    @property
    def is_read_only(self) -> bool:
        """Whether there has been no known leader for so long that writes fail immediately."""
        if self.link is not None:
            return self.source_info.is_read_only
        since = self.leaderless_since
        return since is not None and time.monotonic() - since >= self.outage_threshold_s

    @property
    def has_cluster_time(self) -> bool:
        """Whether a source has reported the cluster time since the replica started."""
        return self._time_sample is not None

    def record_cluster_time(self, cluster_time_ms: int) -> None:
        """Record a cluster time that has just been received from the source."""
        self._time_sample = cluster_time_ms, time.monotonic()

    def cluster_time_ms(self) -> int:
        """Return an estimate of the current cluster time."""
        if self._time_sample is None:
            return max(self._applied_time_ms, 1)
        time_ms, received_at = self._time_sample
        return time_ms + int(1000 * (time.monotonic() - received_at))

    def describe_disconnection(self) -> str:
        """Return the reason why the replica is not receiving entries from a source."""
        if self.fault:
            return self.fault
        if self.snapshot_needed:
            summary = with_reason(
                "The replica needs a snapshot of the database.", self.snapshot_needed.reason
            )
        else:
            summary = "The replica has no source."
        failures = [describe_source_failure(url, reason) for url, reason in self.failures.items()]
        return join_sentences(summary, *failures)

    def _describe_cannot_follow(self) -> str:
        if self.fault or self.must_reopen.is_set():
            return self.describe_disconnection()
        return ""

    def _describe_no_source(self) -> str:
        return "" if self.link else self.describe_disconnection()

    def _describe_source_not_ready(self) -> str:
        info = self.source_info
        if not info.reason:
            return ""
        return with_reason(f"The replica's source, {info.name}, is not ready.", info.reason)

    def _describe_lag(self) -> str:
        if self.applied_index >= max(self.catch_up_index, self.commit_index - READY_LAG_MAX):
            return ""
        lag = self.commit_index - self.applied_index
        return f"The replica has not yet applied {lag} of the committed entries."
