"""Makes Raft's membership follow the replicated table of members.

Joining machines (`join_requests.py`) and operators change that table with ordinary log entries
(`ChangeMember`). About once a second, the leader compares the table with Raft's membership and makes
one change. A new machine receives the log as a learner, and becomes a voter when it has caught up. A
leaving voter is removed as soon as the other voters form a majority without it.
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


def silence_limit_ms(settings: Settings) -> int:
    """Return for how long a member must be silent before it counts as absent."""
    return 2 * settings.election_timeout_ms


class MembershipChanges(Component):
    """Changes the Raft membership of one group."""

    def __init__(self, state: GroupState, raft: Replication) -> None:
        self._state = state
        self._core = state.core
        self._roster = state.roster
        self._raft = raft
        self._proposals = raft.proposals
        self._promoted = ""
        """The member whose promotion this leader has begun, and not yet reported as done."""

    async def run(self) -> None:
        await run_periodically(1.0, self._lead)

    def _lead(self) -> None:
        """As the leader, make the next change that the table of members asks for, if any."""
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
        promoted, self._promoted = self._promoted, ""
        if promoted in status.membership.voters:
            logger.info("The change is done: node %s is a voting member.", member_name(promoted))
        for change in self._needed_changes(status):
            try:
                self._core.change_membership([change], monotonic_ms())
            except (ChangeRefused, NotLeader) as refusal:
                # Most often the reason is a learner that has not caught up yet.
                logger.debug("%s was refused: %s", change, refusal)
                continue
            self._raft.loop.touch()
            logger.info("The members change: %s %s", type(change).__name__, change.id)
            self._promoted = change.id if isinstance(change, Promote) else ""
            return

    def _needed_changes(self, status: Status) -> Iterator[Change]:
        voters, learners = status.membership.voters, status.membership.learners
        for row in self._roster.rows.values():
            name = row.node_id
            if row.role is MemberRole.LEAVING:
                if name not in status.membership.members:
                    self._proposals.submit_internal(ChangeMember(name, role=MemberRole.GONE))
                elif name in learners or self._can_spare(status, name):
                    yield Remove(name)
            elif row.role is MemberRole.EXPECTED:
                continue
            elif name not in status.membership.members:
                yield AddLearner(name)
            elif row.role is MemberRole.OBSERVER and name in voters:
                if self._can_spare(status, name):
                    yield Demote(name)
            elif row.role is MemberRole.VOTER and name in learners:
                yield Promote(name)

    def _can_spare(self, status: Status, voter: str) -> bool:
        """Return whether the other voters that are responding form a majority without `voter`.

        A voter counts only if it has stored the entry that requests the change, because it may have
        crashed just before that entry.
        """
        others = [member for member in status.members if member.voter and member.id != voter]
        heard = [
            member
            for member in others
            if member.last_contact_ms is not None
            and member.last_contact_ms < silence_limit_ms(self._state.settings)
            and member.match_index >= self._roster.rows_index
        ]
        return bool(others) and len(heard) >= majority(len(others))
