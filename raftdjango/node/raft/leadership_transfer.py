"""Transfers the leadership of a group to another node.

A leader transfers its leadership when it stops or goes out of service, when an operator requests a
transfer, or when its machine leads a disproportionate number of groups. A slow leader would delay
every machine's writes, so a machine that has just returned or is late is avoided.

Balancing never moves a group whose leader the operator has chosen. That choice ends when another
node becomes the leader, for example because the chosen node has restarted.
"""

from __future__ import annotations

import logging
from collections import Counter
from typing import TYPE_CHECKING

from raftcore.errors import NotLeader, TransferRefused
from raftcore.types import Role
from raftdjango.formats.entries import member_name
from raftdjango.formats.wire.peer_pb2 import MemberInfo, MemberReport
from raftdjango.node.limits import DRAIN_TIMEOUT_S, TRANSFER_TIMEOUT_S
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.tasks import wait_until
from raftdjango.node.write_lock.leader import HANDOVER_REPORTS_TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftcore import Status
    from raftdjango.node.raft.loop import RaftLoop
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.write_lock.node import Locks

LEADER_AGE_MS_MIN = 10_000
"""Minimum time that a node must lead a group before the group can be rebalanced."""
OBSERVATION_PERIOD_S = 10.0
"""Time that a raftnode needs after its start to find out whether it is late, and to report that."""
RECENT_CONTACT_MS = 1000
"""A member must have responded within this time to be chosen as the new leader when balancing."""

logger = logging.getLogger("raftdjango.node")


class LeadershipTransfer:
    """Transfers the leadership of one group. Use this class only on the event loop."""

    def __init__(self, state: GroupState, raft_loop: RaftLoop, locks: Locks) -> None:
        self.state = state
        self._raft_loop = raft_loop
        self._locks = locks
        self._chosen_in_term: int | None = None

    @property
    def is_chosen(self) -> bool:
        """Whether the operator has chosen this node as the leader."""
        return self._chosen_in_term is not None

    def on_requested(self, to: str, term: int) -> None:
        """Handle an operator's request for a transfer, which was committed in `term`."""
        if to == self.state.node_id:
            self._chosen_in_term = term
            self.on_leader()
        else:
            self._chosen_in_term = None
            self.begin_handover(to)

    def on_leader(self) -> None:
        """Forget the operator's choice if another node has been elected since."""
        state = self.state
        if self._chosen_in_term is None or state.leader in {None, state.node_id}:
            return
        if state.term > self._chosen_in_term:
            self._chosen_in_term = None

    def begin_handover(self, to: str | None = None, *, is_balancing: bool = False) -> None:
        """Run `hand_over` in the background."""
        self.state.tasks.start(self.hand_over(to, is_balancing=is_balancing))

    async def hand_over(self, to: str | None = None, *, is_balancing: bool = False) -> None:
        """Transfer the leadership to the member `to`, or to any voter if `to` is None.

        Do nothing unless this node is the leader. The holder of the write lock is given time to
        finish first. Every wait has a timeout.
        """
        state = self.state
        lock_manager = self._locks.manager
        term = state.term
        if state.role is not Role.LEADER:
            return
        lock_manager.pause(DRAIN_TIMEOUT_S + TRANSFER_TIMEOUT_S)
        await wait_until(lambda: lock_manager.holder is None, DRAIN_TIMEOUT_S)
        if is_balancing and self.is_chosen:  # The operator's request arrived during the wait.
            lock_manager.pause(0)
            return
        try:
            state.core.transfer_leadership(to or self._choose_successor(), monotonic_ms())
        except (NotLeader, TransferRefused) as error:
            lock_manager.pause(0)
            if to is not None:
                logger.warning(
                    "Group %s: Could not transfer leadership to %s: %s", state.name, to, error
                )
            return
        self._raft_loop.schedule_step()
        if not await wait_until(lambda: state.role is not Role.LEADER, TRANSFER_TIMEOUT_S):
            logger.warning(
                "Group %s: Timed out waiting for another node to take over as leader.", state.name
            )
        elif state.term > term:
            logger.info("Group %s: Leadership was handed over.", state.name)
            # The new leader waits for this node's lock report, so a stopping node must send it.
            await wait_until(lambda: self._locks.is_report_acknowledged, HANDOVER_REPORTS_TIMEOUT_S)
        else:
            logger.info(
                "Group %s: This node stepped down as leader because too few other nodes remain.",
                state.name,
            )

    def is_fit_to_lead(self, member: str) -> bool:
        """Return whether a member is ready, and has run for a while without being late."""
        peer = self.state.peers[member]
        report = peer.last(MemberReport, OBSERVATION_PERIOD_S)
        if report is None or report.reason or report.uptime_s < OBSERVATION_PERIOD_S:
            return False
        return not self._is_late(member)

    def _is_late(self, member: str) -> bool:
        info = self.state.peers[member].last(MemberInfo, OBSERVATION_PERIOD_S)
        return info is not None and info.is_late

    def _choose_successor(self) -> str | None:
        """Return a fit voter if another voter is late. None leaves the choice to the Raft core."""
        voters = _responsive_voters(self.state.core.status(monotonic_ms()))
        if not any(map(self._is_late, voters)):
            return None
        return next(filter(self.is_fit_to_lead, voters), None)


def balance_leaders(groups: Collection[LeadershipTransfer]) -> None:
    """Transfer one group's leadership if this node leads at least two more groups than a peer."""
    led_groups = [
        group
        for group in groups
        if group.state.role is Role.LEADER and group.state.role_age_ms > LEADER_AGE_MS_MIN
    ]
    movable_groups = [group for group in led_groups if not group.is_chosen]
    if len(led_groups) >= 2 and movable_groups:
        _hand_over_if_unbalanced(movable_groups[-1], groups)


def _hand_over_if_unbalanced(
    group: LeadershipTransfer, groups: Collection[LeadershipTransfer]
) -> None:
    group_count_by_leader = Counter(
        member_name(other.state.leader) for other in groups if other.state.leader
    )
    status = group.state.core.status(monotonic_ms())
    target = min(
        filter(group.is_fit_to_lead, _responsive_voters(status)),
        key=lambda voter: group_count_by_leader[member_name(voter)],
        default=None,
    )
    if target is None:
        return
    own_count = group_count_by_leader[member_name(status.node_id)]
    target_count = group_count_by_leader[member_name(target)]
    if own_count - target_count > 1:
        group.begin_handover(target, is_balancing=True)


def _responsive_voters(status: Status) -> list[str]:
    """Return the ids of the other voters that have recently responded to the leader."""
    return [
        member.id
        for member in status.members
        if member.voter
        and member.id != status.node_id
        and member.last_contact_ms is not None
        and member.last_contact_ms < RECENT_CONTACT_MS
    ]
