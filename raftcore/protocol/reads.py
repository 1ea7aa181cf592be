"""Linearizable reads that append nothing to the log (ReadIndex, thesis §6.4).

The leader records its commit index as the read index. A quorum then confirms that it is still the
leader, by answering a heartbeat sent after the read began. Any state machine that has applied the
read index may then serve the read. The heartbeat's number identifies such a round. The leader
assigns that number itself, so a duplicated request cannot be mistaken for another. All reads that
arrive during one round share the next.

A follower may have committed entries that the leader has not (see `early_commit`), and reported
them to its clients. The read index covers these entries too, and the round ends only when the
leader has committed them. So no member ever waits for an index that the next leader's log may never
reach.

Followers and learners get the read index from the leader, with one `ReadIndex` request at a time
for all their waiting reads. The request's number serves only to match the response. The module
`heartbeats` sends the heartbeats.
"""

from __future__ import annotations

from raftcore import quorum
from raftcore.effects import ReadRefusal
from raftcore.messages import ReadIndex, ReadIndexResponse
from raftcore.protocol import batching, early_commit
from raftcore.state import LeaderState, Node
from raftcore.state.reads import ConfirmedReads, ReadIndexRequest, ReadRound
from raftcore.types import NodeId


def ask(node: Node) -> int:
    """Begin a read, and return the id that its `ReadReady` or `ReadRefused` will carry."""
    reads = node.reads
    reads.last_id += 1
    reads.pending += 1
    if reads.pending > node.config.reads_max:
        reads.refuse([reads.last_id], "busy")
    elif node.config.witness:
        reads.refuse([reads.last_id], "witness")
    else:
        reads.waiting.append(reads.last_id)
    return reads.last_id


def on_read_index(node: Node, message: ReadIndex) -> None:
    """Queue a member's request for a read index, or reject it if this node cannot serve it."""
    if message.term > node.current_term:
        node.become_follower(message.term, None)
    leader_state = node.leader_state
    if (
        leader_state is None
        or message.term < node.current_term
        or message.follower not in leader_state.progress
    ):
        _answer(node, message.follower, message.request, None)
        return
    _end_earlier_terms(node)
    node.reads.forwarded[message.follower] = message.request
    batching.hurry(node, message.follower)


def on_read_index_response(node: Node, message: ReadIndexResponse) -> None:
    """Assign the leader's read index to the reads that requested it, or reject them if the leader
    did not grant the request.
    """
    if not node.answers_present_term(message.term):
        return
    reads, asked = node.reads, node.reads.asked
    if asked is None or (asked.term, asked.request) != (message.term, message.request):
        return
    reads.asked = None
    if message.granted:
        reads.confirmed.append(ConfirmedReads(message.index, asked.reads, node.now_ms))
    else:
        reads.refuse(asked.reads, "leader lost")


def ask_again(node: Node) -> None:
    """Resend the pending `ReadIndex` request after a heartbeat interval, in case it was lost."""
    asked = node.reads.asked
    if asked is not None and node.now_ms - asked.sent_ms >= node.config.heartbeat_ms:
        asked.sent_ms = node.now_ms
        node.outbox.send(asked.leader, ReadIndex(asked.term, node.node_id, asked.request))


def next_timer(node: Node) -> int | None:
    """Return when `on_timer` will next reject a read, or None if no read can time out."""
    asked, given_up_ms = node.reads.asked, _given_up_ms(node)
    if asked is None or given_up_ms is None:
        return given_up_ms if asked is None else asked.deadline_ms
    return min(asked.deadline_ms, given_up_ms)


def on_timer(node: Node) -> None:
    """Reject the reads that timed out waiting for a read index, or for that index to commit."""
    asked, given_up_ms = node.reads.asked, _given_up_ms(node)
    if asked is not None and node.now_ms >= asked.deadline_ms:
        node.reads.asked = None
        node.reads.refuse(asked.reads, "no answer")
    if given_up_ms is not None and node.now_ms >= given_up_ms:
        give_up(node, "no answer")


def give_up(node: Node, reason: ReadRefusal) -> None:
    """Reject the reads whose index is not committed on this node, because there is no leader left
    to report the commit.
    """
    confirmed, commit_index = node.reads.confirmed, node.log.commit_index
    while confirmed and confirmed[-1].index > commit_index:
        node.reads.refuse(confirmed.pop().reads, reason)


def _given_up_ms(node: Node) -> int | None:
    # While this node hears from a leader, the missing entries may still arrive.
    confirmed, heard_ms = node.reads.confirmed, node.heard_leader_ms
    if not confirmed or confirmed[-1].index <= node.log.commit_index:
        return None
    since_ms = confirmed[-1].since_ms
    last_ms = since_ms if heard_ms is None else max(since_ms, heard_ms)
    return last_ms + node.config.election_timeout_ms


def dispatch(node: Node) -> None:
    """Reject the reads that depended on a former leader. On a follower, ask the leader for a read
    index for the waiting reads.
    """
    reads = node.reads
    _end_earlier_terms(node)
    asked = reads.asked
    if asked is not None and (asked.term, asked.leader) != (node.current_term, node.leader):
        reads.asked = None
        reads.refuse(asked.reads, "leader lost")
    if node.leader_state is None and reads.waiting and reads.asked is None:
        _ask_leader(node)


def may_serve(node: Node) -> bool:
    """Return whether this node is the leader, has waiting reads, and has committed an entry of its
    term.

    "If the leader has not yet marked an entry from its current term committed, it waits until it
    has done so" (thesis §6.4). Before that it may not know which entries are committed.
    """
    reads = node.reads
    return (
        node.leader_state is not None
        and bool(reads.waiting or reads.forwarded)
        and node.log.term(node.log.commit_index) == node.current_term
    )


def join_round(node: Node, leader_state: LeaderState) -> None:
    """Put all waiting reads into a round, which responses to the heartbeat just queued will
    confirm.
    """
    if not may_serve(node):
        return
    _end_earlier_terms(node)
    reads, index = node.reads, early_commit.highest_commit_index(node, leader_state)
    reads.rounds.append(ReadRound(leader_state.sequence, index, reads.waiting, reads.forwarded))
    reads.waiting, reads.forwarded = [], {}
    confirm(node, leader_state)


def confirm(node: Node, leader_state: LeaderState) -> None:
    """Grant the reads of every round that a quorum has answered and whose index is committed."""
    rounds = node.reads.rounds
    if not rounds or node.reads.served_term != node.current_term:
        return

    def answered(member: NodeId) -> int:
        if member == node.node_id:
            return leader_state.sequence
        progress = leader_state.progress.get(member)
        return progress.answered_sequence if progress else 0

    sequence = quorum.reached(node.membership, answered)
    while rounds and rounds[0].sequence <= sequence and rounds[0].index <= node.log.commit_index:
        done = rounds.popleft()
        _grant(node, done.index, done.here, done.forwarded)


def grant_waiting(node: Node) -> None:
    """Grant all waiting reads without a round of heartbeats. The leader must hold a valid lease."""
    reads = node.reads
    _grant(node, node.log.commit_index, reads.waiting, reads.forwarded)
    reads.waiting, reads.forwarded = [], {}


def _grant(node: Node, index: int, local_reads: list[int], forwarded: dict[NodeId, int]) -> None:
    if local_reads:
        node.reads.confirmed.append(ConfirmedReads(index, local_reads, node.now_ms))
    for follower, request in forwarded.items():
        _answer(node, follower, request, index)


def _end_earlier_terms(node: Node) -> None:
    # Heartbeat numbers restart in each term. If the rounds of an earlier term were kept, this
    # term's heartbeats would confirm them.
    reads = node.reads
    if node.leader_state is not None and reads.served_term == node.current_term:
        return
    reads.served_term = node.current_term
    for lost in reads.rounds:
        reads.refuse(lost.here, "leader lost")
    for requests in (*(lost.forwarded for lost in reads.rounds), reads.forwarded):
        for follower, request in requests.items():
            _answer(node, follower, request, None)
    reads.rounds.clear()
    reads.forwarded = {}


def _answer(node: Node, follower: NodeId, request: int, index: int | None) -> None:
    node.outbox.send(
        follower,
        ReadIndexResponse(
            term=node.current_term,
            leader=node.node_id,
            request=request,
            granted=index is not None,
            index=index or 0,
        ),
    )


def _ask_leader(node: Node) -> None:
    reads, leader = node.reads, node.leader
    waiting, reads.waiting = reads.waiting, []
    if leader is None:
        reads.refuse(waiting, "no leader")
        return
    request, now_ms = reads.next_request, node.now_ms
    reads.next_request += 1
    reads.asked = ReadIndexRequest(
        leader,
        node.current_term,
        request,
        waiting,
        sent_ms=now_ms,
        deadline_ms=now_ms + node.config.election_timeout_ms,
    )
    node.outbox.send(leader, ReadIndex(node.current_term, node.node_id, request))
