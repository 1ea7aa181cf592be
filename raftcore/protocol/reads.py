"""Linearizable reads that append nothing to the log (ReadIndex, thesis §6.4).

The leader records its commit index as the read index. A quorum then confirms that it is still the
leader, by showing that they were in its term after the read began. Any state machine that has
applied the read index may then serve the read. There are two kinds of confirmation:

* A round of heartbeats, which the module `heartbeats` sends. The heartbeat's number identifies the
  round. The leader assigns that number itself, so a duplicated request cannot be mistaken for
  another.
* A follower's `ReadIndex` request, if that follower and the leader form a quorum. The request may
  be arbitrarily old when it arrives, so it confirms only the reads that the follower sent it for.

A follower may have committed entries that the leader has not (see `early_commit`), and reported
them to its clients. The read index covers these entries too. The next leader's log may never reach
such an index, so a follower rejects the reads that still wait for it when the term ends.

Several rounds or requests can be in flight, so that a new read need not wait for an earlier one.
A confirmation also covers all earlier rounds or requests, but never a later one.
`docs/internals/read-index.md` has the safety argument.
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
    node.reads.forwarded[message.follower] = message
    # If the request needs a round of heartbeats, the member can catch up in the meantime.
    batching.release(node, message.follower, node.log.commit_index)


def on_read_index_response(node: Node, message: ReadIndexResponse) -> None:
    """Assign the leader's read index to the reads of this request and of all earlier requests, or
    reject them if the leader did not grant the request.
    """
    if not node.answers_present_term(message.term):
        return
    answered = node.reads.take_asked(message.term, message.request)
    if not message.granted:
        node.reads.refuse(answered, "leader lost")
    elif answered:
        node.reads.confirm(ConfirmedReads(message.index, message.term, answered, node.now_ms))


def ask_again(node: Node) -> None:
    """Resend the newest `ReadIndex` request after a heartbeat interval, in case it was lost."""
    asked = node.reads.asked
    if asked and node.now_ms - asked[-1].sent_ms >= node.config.heartbeat_ms:
        _send_request(node, asked[-1])


def next_timer(node: Node) -> int | None:
    """Return when `on_timer` will next reject a read, or None if no read can time out."""
    asked, given_up_ms = node.reads.asked, _given_up_ms(node)
    if not asked:
        return given_up_ms
    return asked[0].deadline_ms if given_up_ms is None else min(asked[0].deadline_ms, given_up_ms)


def on_timer(node: Node) -> None:
    """Reject the reads that timed out waiting for a read index, or for that index to commit."""
    asked, given_up_ms = node.reads.asked, _given_up_ms(node)
    while asked and node.now_ms >= asked[0].deadline_ms:
        node.reads.refuse(asked.popleft().reads, "no answer")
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
    while asked and (asked[0].term, asked[0].leader) != (node.current_term, node.leader):
        reads.refuse(asked.popleft().reads, "leader lost")
    if reads.confirmed and reads.confirmed[-1].term != node.current_term:
        give_up(node, "leader lost")
    if node.leader_state is None and reads.waiting and len(asked) < node.config.inflight_max:
        _ask_leader(node)


def ready_index(node: Node) -> int:
    """Return the highest read index for which the driver may receive a `ReadReady`."""
    applied_index = node.apply_state.applied_index
    if node.config.early_reads:
        return max(applied_index, min(node.log.commit_index, node.log.stable_index))
    return applied_index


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


def grant_self_confirming(node: Node, leader_state: LeaderState) -> None:
    """Grant the requests of the followers that form a quorum with this leader.

    Such a request shows that its sender was still in this term after its reads began, which is all
    that a heartbeat response would show.
    """
    forwarded = node.reads.forwarded
    if not forwarded or not may_serve(node):
        return
    index = early_commit.highest_commit_index(node, leader_state)
    for follower, message in list(forwarded.items()):
        is_usable = message.accepts_uncommitted or index <= node.log.commit_index
        if is_usable and _forms_quorum_with(node, follower):
            _grant(node, index, [], {follower: forwarded.pop(follower)})


def is_read_index(node: Node, leader: NodeId, index: int) -> bool:
    """Return whether a leader's last index, obtained outside this protocol, is a read index.

    This is the rule of `grant_self_confirming`, checked by the node that asked. The two nodes form
    a quorum, and neither had left this term when the leader reported its index.
    """
    log = node.log
    return (
        leader == node.leader
        and log.first_index - 1 <= index <= log.commit_index
        and log.term(index) == node.current_term
        and _forms_quorum_with(node, leader)
    )


def _forms_quorum_with(node: Node, other: NodeId) -> bool:
    return quorum.is_quorum(node.membership, {node.node_id, other})


def join_round(node: Node, leader_state: LeaderState) -> None:
    """Put all waiting reads into a round, which responses to the heartbeat just queued will
    confirm.
    """
    _end_earlier_terms(node)
    grant_self_confirming(node, leader_state)
    if not may_serve(node):
        return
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
    if sequence > leader_state.confirmed_sequence:
        leader_state.confirmed_sequence = sequence
        leader_state.confirmers = {
            voter for voter in quorum.voters(node.membership) if answered(voter) >= sequence
        }
    while rounds and rounds[0].sequence <= sequence and rounds[0].index <= node.log.commit_index:
        done = rounds.popleft()
        _grant(node, done.index, done.here, done.forwarded)


def grant_waiting(node: Node) -> None:
    """Grant all waiting reads without a round of heartbeats. The leader must hold a valid lease."""
    reads = node.reads
    _grant(node, node.log.commit_index, reads.waiting, reads.forwarded)
    reads.waiting, reads.forwarded = [], {}


def _grant(
    node: Node, index: int, local_reads: list[int], forwarded: dict[NodeId, ReadIndex]
) -> None:
    if local_reads:
        node.reads.confirm(ConfirmedReads(index, node.current_term, local_reads, node.now_ms))
    for follower, message in forwarded.items():
        _answer(node, follower, message.request, index)
        batching.release(node, follower, index)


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
        for follower, message in requests.items():
            _answer(node, follower, message.request, None)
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
    request = ReadIndexRequest(
        leader,
        node.current_term,
        reads.next_request,
        waiting,
        deadline_ms=node.now_ms + node.config.election_timeout_ms,
    )
    reads.next_request += 1
    reads.asked.append(request)
    _send_request(node, request)


def _send_request(node: Node, request: ReadIndexRequest) -> None:
    request.sent_ms = node.now_ms
    message = ReadIndex(request.term, node.node_id, request.request, accepts_uncommitted=True)
    node.outbox.send(request.leader, message)
