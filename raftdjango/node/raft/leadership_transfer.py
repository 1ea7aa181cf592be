"""Moves the leadership of a group to another node.

A leader hands over when it stops or leaves service, when an operator asks for it, and when its
machine leads more than its share of the groups.
"""

from __future__ import annotations

import logging
from collections import Counter
from typing import TYPE_CHECKING

from raftcore.errors import NotLeader, TransferRefused
from raftcore.types import Role
from raftdjango.entries import member_name
from raftdjango.node.limits import DRAIN_S, TRANSFER_S
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.tasks import wait_until

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftdjango.node.raft.loop import RaftLoop
    from raftdjango.node.raft.state import GroupState
    from raftdjango.write_lock.node import Locks

SETTLED_MS = 10_000
"""How long a node must have led a group before that group counts for balancing."""
HEARD_MS = 1000
"""Balancing hands a group only to a member that has answered within this time."""

logger = logging.getLogger("raftdjango.node")


class LeadershipTransfer:
    """Hands the leadership of one group over. Used only on the event loop."""

    def __init__(self, state: GroupState, raft_loop: RaftLoop, locks: Locks) -> None:
        self.state = state
        self._raft_loop = raft_loop
        self._locks = locks

    def begin_handover(self, to: str | None = None) -> None:
        """Run `hand_over` in the background."""
        self.state.tasks.start(self.hand_over(to))

    async def hand_over(self, to: str | None = None) -> None:
        """If this node leads, make member `to`, or any member, the leader.

        The holder of the write lock may finish first. Each wait has a timeout.
        """
        state, keeper = self.state, self._locks.manager
        term = state.term
        if state.role is not Role.LEADER:
            return
        keeper.pause(DRAIN_S + TRANSFER_S)
        await wait_until(lambda: keeper.holder is None, DRAIN_S)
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
        if await wait_until(lambda: state.role is not Role.LEADER, TRANSFER_S):
            how = "handed over" if state.term > term else "given up: too few others are left"
            logger.info("Group %s: leadership was %s", state.name, how)
        else:
            logger.warning("Group %s: no other node took leadership over in time.", state.name)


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
