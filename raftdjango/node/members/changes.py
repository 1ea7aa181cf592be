"""Keeps the Raft membership in sync with the replicated members table.

Join requests (`join_requests.py`) and operators modify that table through ordinary log entries
(`ChangeMember`). About once per second, the leader compares the table with the Raft membership and
makes at most one change. A new machine receives the log as a learner and is promoted to a voter
once it has caught up. A voter that is leaving is removed as soon as the other voters can form a
majority without it.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftcore.changes import AddLearner, Demote, Promote, Remove
from raftcore.errors import ChangeRefused, NotLeader
from raftcore.quorum import majority
from raftcore.types import Role
from raftdjango.entries import MEMBERS_FORMAT_VERSION, ChangeMember, MemberRole, member_name
from raftdjango.node.context import Component
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.tasks import run_periodically

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftcore import Status
    from raftcore.changes import Change
    from raftdjango.conf import Settings
    from raftdjango.node.raft.replication import Replication
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")


def contact_timeout_ms(settings: Settings) -> int:
    """Return the time without contact after which a member is considered absent."""
    return 2 * settings.election_timeout_ms


class MembershipChanges(Component):
    """Changes the Raft membership of one group."""

    def __init__(self, state: GroupState, raft: Replication) -> None:
        self._state = state
        self._core = state.core
        self._roster = state.roster
        self._raft = raft
        self._proposals = raft.proposals
        self._pending_promotion: str | None = None
        """The id of the member being promoted. Cleared after the promotion has been logged."""

    async def run(self) -> None:
        await run_periodically(1.0, self._reconcile)

    def _reconcile(self) -> None:
        """If this node is the leader, make the next change that the members table requires."""
        state = self._state
        if (
            state.role is not Role.LEADER
            or state.stopping
            or state.format_version < MEMBERS_FORMAT_VERSION
        ):
            return
        status = self._core.status(monotonic_ms())
        if status.membership_pending or status.transferring or not self._roster.is_bound:
            return
        self._log_completed_promotion(status)
        for change in self._needed_changes(status):
            if self._try_change(change):
                return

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

    def _needed_changes(self, status: Status) -> Iterator[Change]:
        """Yield the changes that would bring the Raft membership in line with the members table.

        As a side effect, propose deleting the row of any member that Raft has already removed.
        """
        membership = status.membership
        for row in self._roster.rows.values():
            member_id = row.node_id
            if row.role is MemberRole.LEAVING:
                if member_id not in membership.members:
                    self._proposals.submit_internal(ChangeMember(member_id, role=MemberRole.GONE))
                elif member_id in membership.learners or self._has_majority_without(
                    status, member_id
                ):
                    yield Remove(member_id)
            elif row.role is not MemberRole.EXPECTED:
                change = self._change_for_role(status, member_id, row.role)
                if change is not None:
                    yield change

    def _change_for_role(self, status: Status, member_id: str, role: MemberRole) -> Change | None:
        """Return the next change needed to give a member its role, or None if there is none."""
        membership = status.membership
        if member_id not in membership.members:
            return AddLearner(member_id)
        if role is MemberRole.OBSERVER and member_id in membership.voters:
            return Demote(member_id) if self._has_majority_without(status, member_id) else None
        if role is MemberRole.VOTER and member_id in membership.learners:
            return Promote(member_id)
        return None

    def _has_majority_without(self, status: Status, voter: str) -> bool:
        """Return whether the responsive voters would still form a majority without `voter`.

        A voter counts only if it has stored the entry that requests the change. Recent contact is
        not enough, because the voter may have crashed just before that entry was sent.
        """
        other_voters = [member for member in status.members if member.voter and member.id != voter]
        responsive_voters = [
            member
            for member in other_voters
            if member.last_contact_ms is not None
            and member.last_contact_ms < contact_timeout_ms(self._state.settings)
            and member.match_index >= self._roster.rows_index
        ]
        return bool(other_voters) and len(responsive_voters) >= majority(len(other_voters))
