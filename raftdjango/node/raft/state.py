"""The context of a member's parts: this node's role and progress in one group."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.types import Role
from raftdjango.entries import member_name
from raftdjango.node.errors import SnapshotNeeded
from raftdjango.node.guards.member_context import MemberContext
from raftdjango.node.link.peers import Peers
from raftdjango.node.problems import Kind
from raftdjango.node.raft.catching_up import catch_up
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.raft.watermarks import note_lost_entries
from raftdjango.wire.peer_pb2 import MemberReport

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.node.context import Handlers, Process
    from raftdjango.node.link.interface import PeerItem
    from raftdjango.node.raft.opening import OpenedGroup
    from raftdjango.system_tables.members import MemberRow
    from raftdjango.system_tables.schema import AppliedState

HEARD_S = 3.0
"""A member whose last report is older does not count as one that serves."""


class GroupState(MemberContext):
    """What lasts from one opening of a member's group to its closing.

    Role, term and leader are those that the core last reported. They differ from the core's own
    until its effects are carried out, and after a full disk has stopped it.
    """

    handlers: Handlers

    def __init__(self, process: Process, opened: OpenedGroup) -> None:
        super().__init__(process, opened.identity.group, opened.database)
        self.opened, self.core, self.roster = opened, opened.core, opened.roster
        self.node_id = opened.node_id
        """This node's id in Raft. For a machine that joined later, it includes the incarnation."""
        self.peers, self.history = Peers(), opened.history
        self.applied_index = opened.applier.state.applied_index
        self.format_version = opened.applier.state.format_version
        self.term = opened.store.hard_state.current_term
        self.role = Role.FOLLOWER
        self.role_since_ms = 0
        self.leader: str | None = None
        self.has_caught_up = False
        """Whether the database shows all that was committed when this node first heard of a leader."""
        self.applied_elsewhere = 0
        """The last entry on which this node was stuck although another member has applied it."""
        self.process.serving_machines[self.name] = self._serving

    @property
    def applied_state(self) -> AppliedState:
        return self.opened.applier.state

    def apply_log_to(self, snapshot: Path) -> None:
        log = self.opened.store
        catch_up(snapshot, log, log.last_index)

    def mark_log_as_lost(self) -> None:
        note_lost_entries(self.directory)

    @property
    def is_alone(self) -> bool:
        return not self.roster.members.keys() - {self.machine}

    @property
    def another_machine_serves(self) -> bool:
        serving = [
            found
            for each in self.process.serving_machines.values()
            if (found := each()) is not None
        ]
        return bool(serving and set.intersection(*serving))

    def _serving(self) -> set[str] | None:
        if not self.cluster_id:  # A database that is being added keeps no machine out of service.
            return None
        return {
            member_name(member)
            for member, each in self.peers.recent(MemberReport, HEARD_S).items()
            if not each.reason or each.reason_code == Kind.NO_LEADER.code
        }

    @property
    def commit_index(self) -> int:
        """The last entry that this node knows to be committed."""
        return self.core.commit_index

    @property
    def role_age_ms(self) -> int:
        """The time since role, term or leader last changed."""
        return monotonic_ms() - self.role_since_ms

    @property
    def is_read_only(self) -> bool:
        """Whether the cluster has been without a leader for so long that writes need not wait."""
        since = self.leaderless_since
        return since is not None and bool(self.cluster_id) and self.now() - since >= self.outage_s

    def at_left_addresses(self) -> list[MemberRow]:
        """Return the silent members that the table has at an address which the cluster has left."""
        return [
            row
            for name, row in self.roster.members.items()
            if row.url in self.roster.left and not self.transport.is_admitted(name)
        ]

    def cluster_time_ms(self) -> int:
        """Estimate the present cluster time."""
        return self.core.cluster_time_ms(monotonic_ms())

    def send_to_all(self, item: PeerItem) -> None:
        """Send a message to all other members."""
        for member in self.roster.members.values():
            if member.node_id != self.node_id:
                self.transport.send(member.node_id, item)

    def request_snapshot(self, reason: str, index_min: int = 1) -> None:
        """Have the database replaced with another member's copy as of `index_min` or later."""
        # A damaged file is kept. Another would be overwritten, and the lost writes with it.
        if self.corruption or not self.problems[Kind.LOST_WRITES]:
            self.reopen(
                SnapshotNeeded(reason, max(self.applied_index, index_min, self.applied_elsewhere))
            )
