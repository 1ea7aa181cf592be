"""How a leader sends snapshots to followers that need compacted entries (paper §7).

The driver transfers the snapshot while heartbeats continue. A follower gets one snapshot at a time.
The transfer ends when the driver reports its result, when the follower acknowledges an index from
which the log can continue, or when the leader steps down. After the driver's report the leader
probes the follower, so a wrong report costs only a message. A witness needs only the snapshot's
metadata, which the core sends as an ordinary message and repeats like any probe.
"""

from __future__ import annotations

from dataclasses import replace

from raftcore.effects import SendSnapshot
from raftcore.messages import Snapshot
from raftcore.state import LeaderState, Node
from raftcore.state.progress import Progress, ProgressState
from raftcore.types import NodeId, SnapshotMeta


def send(
    node: Node, leader_state: LeaderState, member: NodeId, progress: Progress, *, through: int
) -> None:
    """Send the newest snapshot to a follower whose next entry has been compacted, if one is due.

    `through` is the last index that the follower may receive; a snapshot beyond it has to wait.
    """
    meta = node.log.snapshot
    if meta is None or not node.config.snapshots or meta.index > through:
        return
    if member in node.membership.witnesses:
        _send_to_witness(node, leader_state, member, progress, meta)
    elif progress.state is not ProgressState.SNAPSHOT and _may_send(node, progress):
        progress.send_snapshot(meta.index, leader_state.next_session())
        leader_state.snapshots.append(
            SendSnapshot(member, _message(node, progress, meta), node.log.writes.after_state)
        )


def sent(node: Node, member: NodeId, message: Snapshot, *, ok: bool) -> None:
    """Resume probing a follower after the driver has completed (`ok`) or abandoned a snapshot
    transfer.
    """
    leader_state = node.leader_state
    progress = leader_state.progress.get(member) if leader_state is not None else None
    if (
        leader_state is None
        or progress is None
        or progress.state is not ProgressState.SNAPSHOT
        or (message.term, message.session) != (node.current_term, progress.session)
    ):
        # The report concerns a transfer from an earlier term, or a transfer that has already ended.
        return
    if ok:
        progress.probe(progress.snapshot_index + 1, leader_state.next_session())
    else:
        progress.snapshot_due_ms = node.now_ms + node.config.election_timeout_ms
        progress.probe(progress.match_index + 1, leader_state.next_session())


def _may_send(node: Node, progress: Progress) -> bool:
    # Send nothing to an unreachable follower. Its heartbeat responses will show when it is back.
    heard_ms = progress.heard_ms
    return (
        node.now_ms >= progress.snapshot_due_ms
        and heard_ms is not None
        and node.now_ms - heard_ms < node.config.election_timeout_ms
    )


def _send_to_witness(
    node: Node, leader_state: LeaderState, member: NodeId, progress: Progress, meta: SnapshotMeta
) -> None:
    if progress.state is not ProgressState.PROBE or progress.check_due:
        progress.probe(progress.next_index, leader_state.next_session())
    if not progress.probe_sent:
        progress.probe_sent = True
        node.outbox.send(member, _message(node, progress, replace(meta, size=0)))


def _message(node: Node, progress: Progress, meta: SnapshotMeta) -> Snapshot:
    return Snapshot(node.current_term, node.node_id, progress.session, meta)
