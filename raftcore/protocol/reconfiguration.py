"""How a leader changes the membership (paper §6; thesis chapter 4).

A leader makes one change at a time, and none before an entry of its own term is committed.
Otherwise two leaders could continue from the same membership with majorities that share no node.
This is the erratum to thesis §4.1: https://groups.google.com/g/raft-dev/c/t4xj6dJTP6E.

A membership is in force as soon as it is appended. Only after it is committed does the leader leave
a joint configuration, step down if it is no longer a voter, and notify removed nodes.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftcore import changes, quorum
from raftcore.codec import encode_membership
from raftcore.errors import ChangeRefused, NotLeader
from raftcore.messages import Removed, TimeoutNow
from raftcore.state import LeaderState, Node
from raftcore.state.progress import Progress
from raftcore.types import EntryKind, Membership, NodeId


def change(
    node: Node, wanted: Sequence[changes.Change], mode: changes.JointMode, based_on: int | None
) -> tuple[int, int]:
    """Append the membership that results from `wanted`, and return the entry's index and term."""
    leader_state = _ready(node, based_on)
    if node.membership.joint:
        raise ChangeRefused(
            "in progress", "A joint configuration is in force; ask again when it is left."
        )

    def caught_up(member: NodeId) -> bool:
        progress = leader_state.progress.get(member)
        return progress is not None and progress.caught_up(node.now_ms, node.config)

    return _append(
        node, leader_state, changes.apply_changes(node.membership, wanted, mode, caught_up)
    )


def leave_joint(node: Node) -> tuple[int, int]:
    """Append the membership that ends the joint configuration, and return the entry's index and
    term.
    """
    leader_state = _ready(node, None)
    if not node.membership.joint:
        raise ChangeRefused(
            "not joint", "No joint configuration is in force; there is nothing to do."
        )
    return _append(node, leader_state, changes.after_joint(node.membership))


def follow_up(node: Node) -> None:
    """Once the membership is committed, notify removed nodes, leave a joint configuration, or step
    down if this leader is no longer a voter.

    Every `take_effects` calls this, so it also finishes a change that a leadership transfer delayed
    or that an earlier leader began.
    """
    leader_state, log, membership = node.leader_state, node.log, node.membership
    if leader_state is None or log.membership_index > log.commit_index:
        return
    for member in leader_state.leaving:
        node.outbox.send(member, Removed(node.current_term, node.node_id))
    leader_state.leaving = []
    if membership.joint:
        if not membership.auto_leave or log.term(log.commit_index) != node.current_term:
            return
        # The leader appends this entry automatically, and the limit on uncommitted bytes does not
        # apply. During a leadership transfer, leaving the joint configuration is left to the next
        # leader.
        if leader_state.transfer is None:
            _append(node, leader_state, changes.after_joint(membership))
    elif not quorum.is_voter(membership, node.node_id):
        _step_down(node, leader_state)


def _ready(node: Node, based_on: int | None) -> LeaderState:
    log, leader_state = node.log, node.leader_state
    if leader_state is None:
        raise NotLeader(node.leader)
    if leader_state.transfer is not None:
        raise ChangeRefused("transferring", "Leadership is being handed over; ask the new leader.")
    if log.term(log.commit_index) != node.current_term:
        raise ChangeRefused(
            "nothing committed",
            "This leader has not committed an entry of its own term yet; ask again when it has.",
        )
    if log.membership_index > log.commit_index:
        raise ChangeRefused(
            "in progress", "The change before is not committed; ask again when it is."
        )
    if based_on is not None and based_on != log.membership_index:
        raise ChangeRefused(
            "outdated",
            f"The membership was changed by entry {log.membership_index}; what was asked for is "
            f"based on that of entry {based_on}. Look again, and ask for what is still wanted.",
        )
    return leader_state


def _append(node: Node, leader_state: LeaderState, membership: Membership) -> tuple[int, int]:
    index = node.append(EntryKind.MEMBERSHIP, encode_membership(membership))
    _reconcile(node, leader_state)
    return index, node.current_term


def _reconcile(node: Node, leader_state: LeaderState) -> None:
    """Start replicating to new members, and stop replicating to removed members."""
    old_progress = leader_state.progress
    members = sorted(node.membership.members - {node.node_id})
    leader_state.leaving += [member for member in old_progress if member not in members]
    next_index = node.log.last_index
    leader_state.progress = {
        member: old_progress.get(member) or Progress(next_index, leader_state.next_session())
        for member in members
    }


def _step_down(node: Node, leader_state: LeaderState) -> None:
    # "The leader steps down (returns to follower state) once it has committed the C_new log entry"
    # (paper §6). It asks the best remaining voter to campaign at once, which saves an election
    # timeout (thesis §4.2.2).
    successors = [
        (-leader_state.progress[voter].match_index, voter)
        for voter in sorted(node.membership.voters - node.membership.witnesses)
    ]
    node.outbox.send(min(successors)[1], TimeoutNow(node.current_term, node.node_id))
    node.become_follower(node.current_term, None)
