"""Leadership transfer (thesis §3.10).

The leader rejects proposals, brings the target's log up to date and tells it to campaign at once.
If no other leader has appeared after an election timeout, the leader continues as before.
"""

from __future__ import annotations

from raftcore import quorum
from raftcore.errors import NotLeader, TransferRefused
from raftcore.messages import TimeoutNow
from raftcore.state import LeaderState, Node, Transfer
from raftcore.state.progress import Progress, ProgressState
from raftcore.types import NodeId


def start(node: Node, to: NodeId | None) -> None:
    """Begin a transfer to `to`, or to the reachable voter with the longest log if `to` is None."""
    leader_state = node.leader_state
    if leader_state is None:
        raise NotLeader(node.leader)
    if to is None:
        to = _best(node, leader_state)
    if to == node.node_id:
        raise TransferRefused(to, "itself")
    if not quorum.is_voter(node.membership, to):
        raise TransferRefused(to, "not a voter")
    if to in node.membership.witnesses:
        raise TransferRefused(to, "witness")
    if leader_state.progress[to].state is ProgressState.SNAPSHOT:
        raise TransferRefused(to, "snapshot")
    if leader_state.transfer is None or leader_state.transfer.to != to:
        leader_state.transfer = Transfer(to, node.now_ms + node.config.election_timeout_ms)
        proceed(node, leader_state, to, leader_state.progress[to])


def proceed(
    node: Node,
    leader_state: LeaderState,
    member: NodeId,
    progress: Progress,
    *,
    again: bool = False,
) -> None:
    """Send TimeoutNow to `member` if it is the transfer's target and has the whole log.

    The message is sent only once, unless `again` is true, which resends it in case it was lost.
    """
    transfer = leader_state.transfer
    if transfer is None or transfer.to != member or (transfer.asked and not again):
        return
    if progress.match_index == node.log.last_index:
        transfer.asked = True
        leader_state.lease_void = True
        node.outbox.send(member, TimeoutNow(node.current_term, node.node_id))


def on_timer(node: Node, leader_state: LeaderState) -> None:
    """Abort a transfer that has timed out, and accept proposals again."""
    if leader_state.transfer is not None and node.now_ms >= leader_state.transfer.deadline_ms:
        leader_state.transfer = None


def _best(node: Node, leader_state: LeaderState) -> NodeId:
    candidates = [
        (-leader_state.progress[voter].match_index, voter)
        for voter in node.other_voters
        if voter not in node.membership.witnesses
        and leader_state.progress[voter].state is not ProgressState.SNAPSHOT
        and leader_state.progress[voter].in_contact(node.now_ms, node.config)
    ]
    if not candidates:
        raise TransferRefused(None, "nobody")
    return min(candidates)[1]
