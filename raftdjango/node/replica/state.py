"""The context of a replica's parts: its progress in one group, and its source."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from raftdjango.data_dir.divergence_marker import DivergenceMarker, write_marker
from raftdjango.entries import MemberRole, member_name
from raftdjango.node.context import Context
from raftdjango.node.errors import SnapshotNeeded
from raftdjango.node.limits import READY_LAG_MAX
from raftdjango.node.problems import Kind
from raftdjango.node.tasks import Tasks
from raftdjango.wire.replica_pb2 import SourceInfo

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from raftdjango.node.context import Process
    from raftdjango.node.replica.database import ReplicaDatabase
    from raftdjango.node.replica.uplink import Uplink
    from raftdjango.system_tables.members import MemberRow
    from raftdjango.wire.replica_pb2 import Position


class ReplicaState(Context):
    """Unlike a member's context, this outlasts the openings of the database."""

    def __init__(self, process: Process, name: str, database: Path) -> None:
        super().__init__(process, name, database)
        self.local: ReplicaDatabase | None = None
        """The database, while it is open."""
        self.term = self._applied_ms = 0
        self.members: dict[str, str] = {}
        """The URLs of the members by name, as the database has them."""
        self.link: Uplink | None = None
        """The stream to the source, while the database is in order and is fed through it."""
        self.facts = SourceInfo()
        """What the present or the last source has said."""
        self.goal_index = 0
        """The commit index when the replica came to its source. It is not ready before that entry."""
        self.failures: dict[str, str] = {}
        """Why each address did not feed this replica, since one has last done so."""
        self.fault = ""
        """What keeps the replica from applying entries, and needs an operator."""
        self._time: tuple[int, float] | None = None
        watch = self.problems.watch
        watch(
            Kind.CANNOT_FOLLOW,
            lambda: self.why_unfed() if self.fault or self.must_reopen.is_set() else "",
        )
        watch(Kind.NO_SOURCE, lambda: "" if self.link else self.why_unfed())
        watch(Kind.SOURCE_NOT_READY, self._describe_source)
        watch(Kind.BEHIND, self._describe_lag)

    def begin_anew(self) -> None:
        """Forget what ended the last opening."""
        self.tasks, self.snapshot_needed, self.corruption = Tasks(), None, ""
        self.must_reopen.clear()

    def differs(self, reason: str, *, has_forked: bool = False) -> None:
        """Have the database replaced, also after a restart, because it is not the cluster's."""
        self.reopen(SnapshotNeeded(reason))
        write_marker(self.directory, DivergenceMarker(differs=reason, has_forked=has_forked))

    def note_applied(self, last: Position, format_version: int) -> None:
        """Take the last entry that the database shows."""
        self.applied_index, self.term, self._applied_ms = last.index, last.term, last.cluster_ms
        self.format_version = format_version

    def note_members(self, rows: Iterable[MemberRow]) -> None:
        """Take the table of members that the database has."""
        serving = (row for row in rows if row.role in {MemberRole.VOTER, MemberRole.OBSERVER})
        self.members = {member_name(row.node_id): row.url for row in serving if row.url}

    @property
    def leader(self) -> str:
        """The leader that the present source knows, or ""."""
        return self.facts.leader if self.link else ""

    @property
    def commit_index(self) -> int:
        """The last entry that the replica knows to be committed."""
        return max(self.facts.commit_index, self.applied_index)

    @property
    def is_read_only(self) -> bool:
        """Whether the replica has known no leader for so long that writes need not wait."""
        since = self.leaderless_since
        if self.link is not None:
            return self.facts.is_read_only
        return since is not None and time.monotonic() - since >= self.outage_s

    @property
    def knows_time(self) -> bool:
        """Whether a source has told the cluster time since the replica started."""
        return self._time is not None

    def note_time(self, cluster_time_ms: int) -> None:
        """Take the cluster time that has just come from the source."""
        self._time = cluster_time_ms, time.monotonic()

    def cluster_time_ms(self) -> int:
        """Estimate the present cluster time."""
        if self._time is None:
            return max(self._applied_ms, 1)
        time_ms, heard_at = self._time
        return time_ms + int(1000 * (time.monotonic() - heard_at))

    def why_unfed(self) -> str:
        """Return why the replica has no `link`."""
        if self.fault:
            return self.fault
        failures = "; ".join(f"{url}: {reason}" for url, reason in self.failures.items())
        what = (
            f"{self.snapshot_needed.reason}, so it takes a copy"
            if self.snapshot_needed
            else "it has no source"
        )
        return f"{what} ({failures})" if failures else what

    def _describe_source(self) -> str:
        facts = self.facts
        return facts.reason and f"its source {facts.name} is not ready: {facts.reason}"

    def _describe_lag(self) -> str:
        is_behind = self.applied_index < max(self.goal_index, self.commit_index - READY_LAG_MAX)
        lag = self.commit_index - self.applied_index
        return f"{lag} committed entries are not applied yet" if is_behind else ""
