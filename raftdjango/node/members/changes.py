"""Keeps the Raft membership in sync with the replicated members table.

Join requests (`join_requests.py`) and operators modify that table through ordinary log entries
(`ChangeMember`). About once per second, the leader compares the table with the Raft membership and
makes at most one change. A new machine receives the log as a learner and is promoted to a voter
once it has caught up. `change_order.py` decides which change comes next.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftcore.changes import Promote, Remove
from raftcore.errors import ChangeRefused, NotLeader
from raftcore.types import Role
from raftdjango.formats.entries import MEMBERS_FORMAT_VERSION, ChangeMember, MemberRole, member_name
from raftdjango.formats.wire.peer_pb2 import LockMessage
from raftdjango.node.context import Component
from raftdjango.node.members.change_order import LeaderView
from raftdjango.node.members.departures import Departures
from raftdjango.node.problems import ProblemKind
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.tasks import run_periodically

if TYPE_CHECKING:
    from raftcore import MemberStatus, Status
    from raftcore.changes import Change
    from raftdjango.conf import Settings
    from raftdjango.node.context import Handlers
    from raftdjango.node.raft.replication import RaftReplication
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")


def contact_timeout_ms(settings: Settings) -> int:
    """Return the time without contact after which a member is considered absent."""
    return 2 * settings.election_timeout_ms


class MembershipChanges(Component):
    """Changes the Raft membership of one group."""

    def __init__(self, state: GroupState, raft: RaftReplication) -> None:
        self._state = state
        self._core = state.core
        self._roster = state.roster
        self._raft = raft
        self._proposals = raft.proposals
        self._departures = Departures(state)
        self._pending_promotion: str | None = None
        """The id of the member being promoted. Cleared after the promotion has been logged."""
        state.problems.watch(ProblemKind.PARTLY_REMOVED, self._describe_partial_removal)

    def handlers(self) -> Handlers:
        return {LockMessage: self._departures.on_message}

    async def run(self) -> None:
        await run_periodically(1.0, self._reconcile)

    def _describe_partial_removal(self) -> str:
        """Report that other groups have removed this node, unless this group is about to."""
        state = self._state
        row = self._roster.rows.get(state.node_id)
        if row is None or row.role is MemberRole.LEAVING:
            return ""
        return state.process.removals.describe(state.machine)

    def _reconcile(self) -> None:
        """If this node is the leader, make the next change that the members table requires."""
        if not self._may_change_membership():
            return
        status = self._core.status(monotonic_ms())
        if status.membership_pending or status.transferring or not self._roster.is_bound:
            return
        self._log_completed_promotion(status)
        self._delete_rows_of_removed_members(status)
        view = self._build_view(status)
        for change in view.safe_changes():
            removes_running_member = isinstance(change, Remove) and change.id not in view.lost_ids
            if removes_running_member and not self._departures.drain(change.id):
                return
            if self._try_change(change):
                return

    def _may_change_membership(self) -> bool:
        state = self._state
        return (
            state.role is Role.LEADER
            and not state.stopping
            and state.format_version >= MEMBERS_FORMAT_VERSION
            # Until a new leader has applied an entry of its own term, its members table may be
            # older than the Raft membership, and it would undo the previous leader's changes.
            and state.applied_term == state.term
        )

    def _log_completed_promotion(self, status: Status) -> None:
        member_id = self._pending_promotion
        self._pending_promotion = None
        if member_id is not None and member_id in status.membership.voters:
            logger.info("Node %s is now a voting member.", member_name(member_id))

    def _try_change(self, change: Change) -> bool:
        """Start a membership change and return whether the Raft core accepted it."""
        try:
            self._core.change_membership([change], monotonic_ms())
        except (ChangeRefused, NotLeader) as error:
            # The most common cause is a learner that has not caught up yet.
            logger.debug("Membership change %s was rejected: %s", change, error)
            return False
        self._raft.loop.schedule_step()
        logger.info("Starting a membership change: %s %s.", type(change).__name__, change.id)
        self._pending_promotion = change.id if isinstance(change, Promote) else None
        return True

    def _delete_rows_of_removed_members(self, status: Status) -> None:
        for row in self._roster.rows.values():
            if row.role is MemberRole.LEAVING and row.node_id not in status.membership.members:
                self._proposals.submit_internal(ChangeMember(row.node_id, role=MemberRole.GONE))

    def _build_view(self, status: Status) -> LeaderView:
        lost_ids = frozenset(member.id for member in status.members if self._is_lost(member))
        # A member is responsive only if it has stored the entry that requests the change. Recent
        # contact is not enough, because it may have crashed just before that entry was sent.
        informed_ids = frozenset(
            member.id for member in status.members if member.match_index >= self._roster.rows_index
        )
        return LeaderView(
            membership=status.membership,
            wanted_roles={row.node_id: row.role for row in self._roster.rows.values()},
            responsive_ids=informed_ids - lost_ids,
            lost_ids=lost_ids,
        )

    def _is_lost(self, member: MemberStatus) -> bool:
        """Return whether a member has been replaced or has stopped responding to this leader."""
        current_row = self._roster.members.get(member_name(member.id))
        if current_row is not None and current_row.node_id != member.id:
            return True
        silence_ms = member.last_contact_ms
        if silence_ms is None:
            silence_ms = self._state.role_age_ms
        return silence_ms >= contact_timeout_ms(self._state.settings)
