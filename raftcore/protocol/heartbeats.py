"""A leader's heartbeats, its read lease, and the checks that make it step down.

A leader steps down when a majority has not responded for an election timeout ("check quorum",
thesis §6.2). A partially connected leader would otherwise prevent the election of a leader that can
commit.
"""

from __future__ import annotations

from raftcore import quorum
from raftcore.messages import Heartbeat
from raftcore.protocol import batching, early_commit, priority, reads
from raftcore.state import LeaderState, Node
from raftcore.state.progress import Progress, ProgressState
from raftcore.types import NodeId

_NEVER_MS = -(1 << 62)


def send_heartbeats(node: Node, leader_state: LeaderState) -> None:
    """Send a heartbeat to every other member."""
    leader_state.broadcast_due_ms = None
    _send(node, leader_state, dict.fromkeys(leader_state.progress, node.log.commit_index))


def _send_for_reads(node: Node, leader_state: LeaderState) -> None:
    """Send a heartbeat to the quorum that answered first last time.

    If that quorum has not answered by the end of the batching interval, `on_broadcast_timer` sends
    a heartbeat to all members, and the fastest of them take over.
    """
    confirmers = leader_state.confirmers
    if not node.config.gather_ms or not quorum.is_quorum(node.membership, confirmers):
        send_heartbeats(node, leader_state)
        return
    if leader_state.broadcast_due_ms is None:
        leader_state.broadcast_due_ms = batching.interval_end_ms(node)
    # A newer commit index would make the followers apply their entries in smaller batches.
    commit_indexes = {
        member: progress.commit_sent
        for member, progress in leader_state.progress.items()
        if member in confirmers
    }
    _send(node, leader_state, commit_indexes)


def _send(node: Node, leader_state: LeaderState, commit_indexes: dict[NodeId, int]) -> None:
    """Send each of these members a heartbeat with its commit index, capped at its match index."""
    leader_state.sequence += 1
    time_ms = node.clock.read(node.now_ms)
    ahead = priority.ahead(node, leader_state)
    for member, commit_index in commit_indexes.items():
        node.outbox.send(
            member,
            Heartbeat(
                term=node.current_term,
                leader=node.node_id,
                leader_commit=min(commit_index, leader_state.progress[member].match_index),
                sequence=leader_state.sequence,
                time_ms=time_ms,
                ahead=ahead.get(member, 0),
            ),
        )
    reads.join_round(node, leader_state)


def send_periodic(node: Node, leader_state: LeaderState) -> None:
    """Send the periodic heartbeats, and schedule the next ones.

    Heartbeats sent for reads do not reschedule the timer. The timer also checks whether the leader
    must step down, and a stream of reads must not postpone that check.
    """
    leader_state.heartbeat_due_ms = node.now_ms + node.config.heartbeat_ms
    leader_state.heartbeats_sent.append((leader_state.sequence + 1, node.now_ms))
    send_heartbeats(node, leader_state)


def record_response(leader_state: LeaderState, progress: Progress, sequence: int) -> bool:
    """Record a follower's response to heartbeat `sequence`, and return whether that heartbeat was
    periodic.

    The time of contact is the time at which the heartbeat was sent, because a delayed response
    proves nothing about any later time. A heartbeat that was sent for a read uses the time of the
    preceding periodic heartbeat.
    """
    if sequence > leader_state.sequence:
        return False
    progress.answered_sequence = max(sequence, progress.answered_sequence)
    for number, sent_ms in reversed(leader_state.heartbeats_sent):
        if number <= sequence:
            progress.contact_ms = max(sent_ms, progress.contact_ms or sent_ms)
            return number == sequence
    return False


def lease_until_ms(node: Node, leader_state: LeaderState) -> int | None:
    """Return when the leader's read lease ends, or None if it has no lease (thesis §6.4.1).

    No other node can win an election before that time, for the following reasons.

    A voter that answers a heartbeat promises to vote for no other node for an election timeout,
    measured on its own clock from the heartbeat's arrival. On the leader's clock that is at least
    `election_timeout_ms / (1 + clock_drift)` from the sending. One millisecond at either end
    accounts for rounding.

    A quorum has made this promise. A candidate needs a quorum of the membership in its own log,
    which is this leader's membership or an adjacent one: the leader serves reads only after it has
    committed an entry of its term, and later memberships follow one at a time. So the two quorums
    share a voter, and that voter's promise holds in each case:

    * If the voter hears of a later term, the promise stands, since it does not depend on the term.
    * If the voter restarts, it votes for no other node for a whole election timeout. If it is the
      only voter, see `election.start_alone`.
    * If the voter follows a later leader, that leader was elected, so the lease had already ended.
    * If this leader sends TimeoutNow, which frees voters from their promise, it first gives up its
      lease for the rest of the term (`lease_void`). A late TimeoutNow of an earlier term starts an
      election in this term at most, and this term already has its leader.

    A node that restarts with a shorter election timeout or without `lease_reads` breaks its
    promise. To change either setting, stop all members for an election timeout.
    """
    config = node.config
    if not config.lease_reads or leader_state.lease_void:
        return None

    def contact_ms(member: NodeId) -> int:
        if member == node.node_id:
            return node.now_ms
        progress = leader_state.progress.get(member)
        last_contact_ms = progress.contact_ms if progress is not None else None
        return _NEVER_MS if last_contact_ms is None else last_contact_ms

    granted_ms = quorum.reached(node.membership, contact_ms)
    duration_ms = int((config.election_timeout_ms - 1) / (1 + config.clock_drift)) - 1
    return None if granted_ms == _NEVER_MS else granted_ms + duration_ms


def serve_reads(node: Node) -> None:
    """Advance the waiting reads, which a leader confirms by request, lease or heartbeats."""
    if not node.reads.active:
        return
    reads.dispatch(node)
    leader_state = node.leader_state
    if leader_state is None:
        return
    reads.confirm(node, leader_state)  # A round may have been waiting for a commit.
    reads.grant_self_confirming(node, leader_state)
    if not reads.may_serve(node):
        return
    until_ms = lease_until_ms(node, leader_state)
    is_behind = node.log.commit_index < early_commit.highest_commit_index(node, leader_state)
    if until_ms is not None and node.now_ms < until_ms and not is_behind:
        reads.grant_waiting(node)
    elif len(node.reads.rounds) < node.config.inflight_max:
        _send_for_reads(node, leader_state)


def on_broadcast_timer(node: Node, leader_state: LeaderState) -> None:
    """Send heartbeats to all members if the usual quorum is late in confirming reads."""
    due_ms, rounds = leader_state.broadcast_due_ms, node.reads.rounds
    if due_ms is None or node.now_ms < due_ms:
        return
    leader_state.broadcast_due_ms = None
    if rounds and rounds[-1].sequence > leader_state.confirmed_sequence:
        send_heartbeats(node, leader_state)


def quorum_contact_ms(node: Node, leader_state: LeaderState) -> int:
    """Return the latest time at which a quorum is known to have followed this leader."""

    def contact_ms(member: NodeId) -> int:
        if member == node.node_id:
            return node.now_ms
        progress = leader_state.progress.get(member)
        if progress is None or progress.contact_ms is None:
            return leader_state.since_ms
        return progress.contact_ms

    return quorum.reached(node.membership, contact_ms)


def on_timer(node: Node, leader_state: LeaderState) -> None:
    """When heartbeats are due, step down if the quorum, the disk or commitment has stalled, and
    otherwise send them.
    """
    config, now_ms = node.config, node.now_ms
    if now_ms < leader_state.heartbeat_due_ms:
        return
    was_suspended = now_ms - leader_state.heartbeat_due_ms >= config.election_timeout_ms // 2
    if was_suspended and not leader_state.grace_given:
        # This process was suspended and sent no heartbeats, so the silence proves nothing. Give the
        # followers one more election timeout, but only once.
        leader_state.grace_given = True
        leader_state.grace_until_ms = now_ms + config.election_timeout_ms
    commit_stalled = _commit_stalled(node, leader_state)
    if now_ms >= leader_state.grace_until_ms:
        silent_ms = now_ms - quorum_contact_ms(node, leader_state)
        if silent_ms >= config.election_timeout_ms or _disk_stalled(node) or commit_stalled:
            node.become_follower(node.current_term, None)
            return
        leader_state.grace_given = False
    send_periodic(node, leader_state)


def _commit_stalled(node: Node, leader_state: LeaderState) -> bool:
    # Heartbeats are small and are sent separately from entries, so entries may be lost even though
    # heartbeats arrive. The leader does not step down if any voter makes progress, since a slow
    # follower would be no faster under another leader. Nor does it step down while a voter is
    # receiving a snapshot, since only the driver knows how long that may take.
    stall_ms, log = node.config.commit_stall_ms, node.log
    others = [
        leader_state.progress[voter]
        for voter in node.other_voters
        if voter in leader_state.progress
    ]
    matched = sum(progress.match_index for progress in others)
    moved = (log.commit_index, matched)
    if moved != leader_state.moved or log.commit_index == log.last_index or not others:
        leader_state.moved = moved
        leader_state.moved_ms = node.now_ms
    stalled = bool(stall_ms) and node.now_ms - leader_state.moved_ms >= stall_ms
    return stalled and all(progress.state is not ProgressState.SNAPSHOT for progress in others)


def _disk_stalled(node: Node) -> bool:
    since_ms = node.log.writes.waiting_since_ms
    return (
        since_ms is not None
        and node.now_ms - since_ms >= node.config.write_stall_ms
        and bool(node.other_voters)
    )
