"""Keeps the Raft membership in sync with the replicated members table.

Join requests (`join_requests.py`) and operators modify that table through ordinary log entries
(`ChangeMember`). About once per second, the leader compares the table with the Raft membership and
makes at most one change. A new machine receives the log as a learner and is promoted to a voter
once it has caught up. `LeaderView` decides which change comes next.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore.changes import AddLearner, Demote, Promote, Remove
from raftcore.errors import ChangeRefused, NotLeader
from raftcore.quorum import majority
from raftcore.types import Role
from raftdjango.formats.entries import MEMBERS_FORMAT_VERSION, ChangeMember, MemberRole, member_name
from raftdjango.formats.wire.lock_limits import LOCK_DRAIN_TIMEOUT_S
from raftdjango.formats.wire.peer_pb2 import LockMessage
from raftdjango.node.context import Component
from raftdjango.node.problems import ProblemKind
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.tasks import run_periodically

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftcore import Membership, MemberStatus, Status
    from raftcore.changes import Change
    from raftdjango.conf import Settings
    from raftdjango.node.context import Handlers
    from raftdjango.node.raft.replication import RaftReplication
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

SILENT_ROUNDS = 3
"""After a DRAINING, this many messages must go unanswered, because a busy member may reply late."""
NOTICE_LIFETIME_S = 6.0
"""A member returns to service this long after the last DRAIN, in case its removal was postponed."""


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


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderView:
    """The leader's view of the members. A slow member may be neither responsive nor lost.

    The members table says what the membership should become, but Raft gets there one change at a
    time, and any machine can fail in between. No intermediate membership may survive fewer failures
    than both the first and the last. Therefore, the changes are made in this order:

    1. Remove or demote the outgoing voters that are lost. They enlarge the majority without
       contributing to it.
    2. Add and remove learners, which does not affect the majority.
    3. Promote learners, but only if writes would continue when the new voter fails.
    4. Remove or demote the outgoing voters that are running, once no promotion is outstanding. An
       even number of voters does not wait, because it survives as many failures with one voter
       fewer. Waiting would make the majority depend on a machine that is about to be shut down.

    The order depends only on the current state, so a new leader can continue where any earlier
    leader stopped.
    """

    membership: Membership
    wanted_roles: Mapping[str, MemberRole]
    """The role of each member id in the members table."""
    responsive_ids: frozenset[str]
    """The members that can be relied on to commit a change."""
    lost_ids: frozenset[str]
    """The members that have stopped responding or have been replaced."""

    def safe_changes(self) -> Iterator[Change]:
        """Yield the candidates for the next change, in order of preference."""
        voters = self.membership.voters
        learners = self.membership.learners
        incoming = self._with_role(MemberRole.VOTER) - voters
        outgoing = self._with_role(MemberRole.LEAVING, MemberRole.OBSERVER) & voters
        staying = self._with_role(MemberRole.VOTER, MemberRole.OBSERVER)

        yield from self._retire(outgoing & self.lost_ids)
        yield from map(AddLearner, sorted(staying - self.membership.members))
        yield from map(Remove, sorted(self._with_role(MemberRole.LEAVING) & learners))
        # A single voter is exempt, because its cluster could otherwise never grow.
        if len(voters) == 1 or len(voters & self.responsive_ids) >= majority(len(voters) + 1):
            yield from map(Promote, sorted(incoming & learners))
        if not incoming or len(voters) % 2 == 0:
            # A voter that is not responsive may have crashed just now, so it goes first.
            yield from self._retire(outgoing - self.responsive_ids - self.lost_ids)
            yield from self._retire(outgoing & self.responsive_ids)

    def _with_role(self, *roles: MemberRole) -> set[str]:
        return {member for member, role in self.wanted_roles.items() if role in roles}

    def _retire(self, voters: set[str]) -> Iterator[Change]:
        """Yield the removal or demotion of each voter without which a majority still responds."""
        for voter in sorted(voters):
            others = self.membership.voters - {voter}
            if len(others & self.responsive_ids) >= majority(len(others)):
                is_leaving = self.wanted_roles[voter] is MemberRole.LEAVING
                yield Remove(voter) if is_leaving else Demote(voter)


@dataclass(slots=True)
class _Departure:
    member: str
    started_at: float
    checked_at: float
    rounds_left: int = 1


class Departures:
    """The leader's and the departing member's sides of the exchange, for one group.

    A removed member can no longer commit, so it must drain first (see `write_lock/drain.py`). The
    member cannot tell when to begin, because its removal may wait a long time for another machine's
    promotion. The leader therefore sends DRAIN once a second when the removal is due, and proceeds
    as soon as the member no longer responds with DRAINING.
    """

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._departure: _Departure | None = None

    def drain(self, member: str) -> bool:
        """Ask a member to drain, and return whether it can be removed. Call this once a second."""
        now = self._state.now()
        departure = self._departure
        if (
            departure is None
            or departure.member != member
            or now - departure.checked_at > NOTICE_LIFETIME_S
        ):
            departure = _Departure(member, started_at=now, checked_at=now)
            self._departure = departure
        is_drained = departure.rounds_left <= 0
        departure.rounds_left -= 1
        departure.checked_at = now
        self._send(member, LockMessage.DRAIN)
        return is_drained or now - departure.started_at >= LOCK_DRAIN_TIMEOUT_S

    def on_message(self, sender: str, message: LockMessage) -> None:
        """Handle a DRAIN or DRAINING message."""
        if message.kind == LockMessage.DRAIN:
            drain = self._state.process.drain
            drain.begin(until=self._state.now() + NOTICE_LIFETIME_S)
            if not drain.is_complete():
                self._send(sender, LockMessage.DRAINING)
        elif self._departure is not None and self._departure.member == sender:
            self._departure.rounds_left = SILENT_ROUNDS

    def _send(self, to: str, kind: LockMessage.Kind) -> None:
        if to == self._state.node_id:
            self.on_message(to, LockMessage(kind=kind))
        else:
            self._state.transport.send(to, LockMessage(kind=kind))
