"""Another node takes over leadership: at the end of a clean stop, when an operator wants it, where one
machine leads more of the databases than its share, and where the leader is of a release without the write lock."""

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

    from raftdjango.node.group import Group

SETTLED_MS = 10_000
"""How long a leader has been one before it looks whether another should be."""
HEARD_MS = 1000
TURN_S = 10.0
"""How long a node waits for its turn at a leader of the first release."""

logger = logging.getLogger("raftdjango.node")
_campaigns: dict[Group, asyncio.Future[None]] = {}


async def hand_over(group: Group, to: str | None = None) -> None:
    """Have that member lead, or any, once the holder of the write lock is done; bounded in time."""
    term, keeper = group.term, group.locks.keeper
    if group.role is not Role.LEADER:
        return
    keeper.pause(DRAIN_S + TRANSFER_S)
    await until(lambda: keeper.holder is None, DRAIN_S)
    try:
        group.core.transfer_leadership(to, monotonic_ms())
    except (NotLeader, TransferRefused) as refusal:
        keeper.pause(0)
        if to is not None:
            logger.warning(
                "Group %s: %s does not take leadership over: %s", group.name, to, refusal
            )
        return
    group.consensus.touch()
    if await until(lambda: group.role is not Role.LEADER, TRANSFER_S):
        how = "handed over" if group.term > term else "given up: too few others are left"
        logger.info("Group %s: leadership was %s", group.name, how)
    else:
        logger.warning("Group %s: no other node took leadership over in time.", group.name)


def ask_to_lead(group: Group) -> None:
    """Take over from a leader of an earlier release, which lets leases of keys pass the holder of the write lock."""
    can_lead = group.node_id in group.core.membership.voters and group.proposals.closed is None
    if not can_lead or not group.has_caught_up or group.leader is None:
        return
    if group.level >= MEMBERS_LEVEL:
        group.proposals.submit_own(HandOver(group.node_id))
    elif group not in _campaigns:
        _campaigns[group] = asyncio.ensure_future(_campaign(group))
        _campaigns[group].add_done_callback(lambda _: _campaigns.pop(group))


async def _campaign(group: Group) -> None:
    """Begin an election, since the first release hands over only when it stops.

    Only a node that has the whole log can win, so it first stops all writes by taking an exclusive turn.
    """
    token, term = proposal_ids.next(), group.term
    told: list[LockState] = []
    group.locks.take(
        LockRequest(proposal_id=token), deadline=group.now() + TURN_S, told=told.append
    )
    try:
        has_turn = await until(lambda: bool(told), TURN_S) and told[0].begun
        if has_turn and group.term == term and group.leader and not group.stopping:
            group.consensus.receive(TimeoutNow(term, group.leader))
            await until(lambda: group.term > term, TRANSFER_S)
    finally:
        group.locks.end(token)


def spread(groups: Collection[Group]) -> None:
    """Hand one group over, if this node leads two more of them than another member does."""
    led = [group for group in groups if group.role is Role.LEADER and group.led_ms > SETTLED_MS]
    if len(led) < 2:
        return
    group = led[-1]
    counts = Counter(member_name(other.leader) for other in groups if other.leader)
    status = group.core.status(monotonic_ms())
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
        group.give_way(least)


async def until(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Wait until it holds; False at the end of the time."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(0.01)
    return True
