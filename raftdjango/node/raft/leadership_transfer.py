"""Moves the leadership of a group to another node.

A leader hands over when it stops or leaves service, when an operator asks for it, and when its
machine leads more than its share of the groups. A follower asks to take over from a leader whose
release has no write lock.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from typing import TYPE_CHECKING

from raftcore.errors import NotLeader, TransferRefused
from raftcore.messages import TimeoutNow
from raftcore.types import Role
from raftdjango.client import proposal_ids
from raftdjango.entries import MEMBERS_LEVEL, HandOver, member_name
from raftdjango.node.limits import DRAIN_S, TRANSFER_S
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.wire.worker_pb2 import LockRequest, LockState

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from raftdjango.node.proposals.pending import Proposals
    from raftdjango.node.raft.loop import RaftLoop
    from raftdjango.node.state import GroupState
    from raftdjango.write_lock.node import Locks

SETTLED_MS = 10_000
"""How long a node must have led a group before that group counts for balancing."""
HEARD_MS = 1000
"""Balancing hands a group only to a member that has answered within this time."""
LEGACY_LOCK_WAIT_S = 10.0
"""How long a node waits for the exclusive lock of a leader of the first release."""

logger = logging.getLogger("raftdjango.node")


class LeadershipTransfer:
    """Hands the leadership of one group over, or takes it. Used only on the event loop."""

    def __init__(
        self, state: GroupState, raft_loop: RaftLoop, proposals: Proposals, locks: Locks
    ) -> None:
        self.state = state
        self._raft_loop = raft_loop
        self._proposals = proposals
        self._locks = locks
        # The event loop keeps only weak references to its tasks.
        self._handover: asyncio.Future[None] | None = None
        self._campaign: asyncio.Future[None] | None = None

    def begin_handover(self, to: str | None = None) -> None:
        """Run `hand_over` in the background."""
        self._handover = asyncio.ensure_future(self.hand_over(to))

    async def hand_over(self, to: str | None = None) -> None:
        """If this node leads, make member `to`, or any member, the leader.

        The holder of the write lock may finish first. Each wait has a timeout.
        """
        state, keeper = self.state, self._locks.keeper
        term = state.term
        if state.role is not Role.LEADER:
            return
        keeper.pause(DRAIN_S + TRANSFER_S)
        await until(lambda: keeper.holder is None, DRAIN_S)
        try:
            state.core.transfer_leadership(to, monotonic_ms())
        except (NotLeader, TransferRefused) as refusal:
            keeper.pause(0)
            if to is not None:
                logger.warning(
                    "Group %s: %s does not take leadership over: %s", state.name, to, refusal
                )
            return
        self._raft_loop.touch()
        if await until(lambda: state.role is not Role.LEADER, TRANSFER_S):
            how = "handed over" if state.term > term else "given up: too few others are left"
            logger.info("Group %s: leadership was %s", state.name, how)
        else:
            logger.warning("Group %s: no other node took leadership over in time.", state.name)

    def take_over_from_legacy_leader(self) -> None:
        """Try to replace a leader whose release has no write lock.

        Such a leader appends key leases while another transaction holds the lock.
        """
        state = self.state
        can_lead = state.node_id in state.core.membership.voters and self._proposals.closed is None
        if not can_lead or not state.has_caught_up or state.leader is None:
            return
        if state.level >= MEMBERS_LEVEL:
            self._proposals.submit_own(HandOver(state.node_id))
        elif self._campaign is None or self._campaign.done():
            self._campaign = asyncio.ensure_future(self._start_election())

    async def _start_election(self) -> None:
        """Force an election, because a leader of the first release hands over only when it stops.

        Only a node with the whole log can win, so this node first stops all writes by taking that
        leader's exclusive lock.
        """
        state = self.state
        token, term = proposal_ids.next(), state.term
        answers: list[LockState] = []
        deadline = state.now() + LEGACY_LOCK_WAIT_S
        self._locks.take(LockRequest(proposal_id=token), deadline=deadline, answered=answers.append)
        try:
            has_lock = await until(lambda: bool(answers), LEGACY_LOCK_WAIT_S) and answers[0].granted
            if has_lock and state.term == term and state.leader and not state.stopping:
                self._raft_loop.receive(TimeoutNow(term, state.leader))
                await until(lambda: state.term > term, TRANSFER_S)
        finally:
            self._locks.end(token)


def balance_leaders(groups: Collection[LeadershipTransfer]) -> None:
    """Hand one group over if this node leads at least two groups more than another member."""
    led = [
        group
        for group in groups
        if group.state.role is Role.LEADER and group.state.role_age_ms > SETTLED_MS
    ]
    if len(led) < 2:
        return
    group = led[-1]
    counts = Counter(member_name(other.state.leader) for other in groups if other.state.leader)
    status = group.state.core.status(monotonic_ms())
    voters = [
        each.id
        for each in status.members
        if each.voter
        and each.id != status.node_id
        and each.last_contact_ms is not None
        and each.last_contact_ms < HEARD_MS
    ]
    least = min(voters, key=lambda voter: counts[member_name(voter)], default=None)
    if least is not None and counts[member_name(status.node_id)] - counts[member_name(least)] > 1:
        group.begin_handover(least)


async def until(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Wait until the condition is true, and return False if the timeout comes first."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(0.01)
    return True
