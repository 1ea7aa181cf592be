"""The context for a member's components, including this node's role and progress in the group."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.types import Role
from raftdjango.formats.entries import member_name
from raftdjango.formats.wire.peer_pb2 import MemberReport
from raftdjango.node.errors import SnapshotNeeded
from raftdjango.node.guards.member_context import MemberContext
from raftdjango.node.link.peers import Peers
from raftdjango.node.problems import ProblemKind
from raftdjango.node.raft.catching_up import catch_up
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.raft.ticker import Ticker
from raftdjango.node.raft.watermarks import mark_entries_lost

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.formats.system_tables.members import MemberRow
    from raftdjango.formats.system_tables.schema import AppliedState
    from raftdjango.node.context import Handlers, Process
    from raftdjango.node.link.interface import PeerItem
    from raftdjango.node.raft.opening import OpenedGroup

REPORT_AGE_S_MAX = 3.0
"""A member counts as serving requests only if its last report is at most this old."""


class GroupState(MemberContext):
    """The state of an open group on a member. Reopening the group creates a new instance.

    `role`, `term` and `leader` are the values that the core last reported. They can differ from the
    core's own values while effects are pending, or after a full disk has stopped the core.
    """

    handlers: Handlers

    def __init__(self, process: Process, opened: OpenedGroup) -> None:
        super().__init__(process, opened.identity.group, opened.database)
        self.opened = opened
        self.core = opened.core
        self.roster = opened.roster
        self.node_id = opened.node_id
        """This node's Raft id, which includes the incarnation for a node that joined later."""
        self.peers = Peers()
        self.ticker = Ticker()
        self.problems.on_change = self.ticker.wake
        self.history = opened.history
        self.applied_index = opened.applier.state.applied_index
        self.applied_term = opened.applier.state.applied_term
        self.format_version = opened.applier.state.format_version
        self.term = opened.store.hard_state.current_term
        self.role = Role.FOLLOWER
        self.role_since_ms = 0
        self.leader: str | None = None
        self.has_caught_up = False
        """Whether the database contains all entries that were committed when this node first
        learned of a leader."""
        self.is_entry_too_large = False
        """Whether the next entry has repeatedly filled the disk."""
        self.applied_elsewhere_index = 0
        """The index of the last entry that was stuck on this node but applied by another member."""
        self.process.serving_machines[self.name] = self._serving_machines

    @property
    def applied_state(self) -> AppliedState:
        return self.opened.applier.state

    def apply_log_to(self, snapshot: Path) -> None:
        log = self.opened.store
        catch_up(snapshot, log, log.last_index)

    def mark_log_as_lost(self) -> None:
        mark_entries_lost(self.directory)

    @property
    def is_alone(self) -> bool:
        return not self.roster.members.keys() - {self.machine}

    @property
    def another_machine_serves(self) -> bool:
        machines_per_group = []
        for get_serving_machines in self.process.serving_machines.values():
            machines = get_serving_machines()
            if machines is not None:
                machines_per_group.append(machines)
        return bool(machines_per_group and set.intersection(*machines_per_group))

    @property
    def has_serving_peer(self) -> bool:
        """Whether another member's container is serving visitors."""
        reports = self.peers.recent(MemberReport, REPORT_AGE_S_MAX)
        return any(report.is_serving for report in reports.values())

    def _serving_machines(self) -> set[str] | None:
        if not self.cluster_id:
            # A database that is still being added must not take any machine out of service.
            return None
        return {
            member_name(member)
            for member, report in self.peers.recent(MemberReport, REPORT_AGE_S_MAX).items()
            if not report.reason or report.reason_code == ProblemKind.NO_LEADER.code
        }

    @property
    def commit_index(self) -> int:
        """The index of the last entry that this node knows to be committed."""
        return self.core.commit_index

    @property
    def role_age_ms(self) -> int:
        """The time since the role, the term or the leader last changed."""
        return monotonic_ms() - self.role_since_ms

    @property
    def is_read_only(self) -> bool:
        """Whether the cluster has had no leader for so long that writes should fail immediately."""
        since = self.leaderless_since
        return (
            since is not None
            and bool(self.cluster_id)
            and self.now() - since >= self.outage_threshold_s
        )

    def members_at_abandoned_addresses(self) -> list[MemberRow]:
        """Return the unreachable members that are still listed at an abandoned address."""
        return [
            row
            for name, row in self.roster.members.items()
            if row.url in self.roster.abandoned_addresses and not self.transport.is_admitted(name)
        ]

    def cluster_time_ms(self) -> int:
        """Return an estimate of the current cluster time."""
        return self.core.cluster_time_ms(monotonic_ms())

    def send_to_all(self, item: PeerItem) -> None:
        """Send a message to all other members."""
        for member in self.roster.members.values():
            if member.node_id != self.node_id:
                self.transport.send(member.node_id, item)

    def request_snapshot(self, reason: str, index_min: int = 1) -> None:
        """Request that the database be replaced with a snapshot taken at `index_min` or later.

        `reason` is shown to the operator and must be a complete sentence.
        """
        # Installing a snapshot would overwrite any writes that the cluster has lost. A corrupt file
        # is the exception, because it is quarantined rather than overwritten.
        if self.corruption or not self.problems[ProblemKind.LOST_WRITES]:
            required_index = max(self.applied_index, index_min, self.applied_elsewhere_index)
            self.reopen(SnapshotNeeded(reason, required_index))
