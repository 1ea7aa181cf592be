"""Leader election (paper §5.2, §5.4.1) with a pre-vote (thesis §9.6).

A pre-vote asks whether the node could win an election, and changes no state on either side. A node
that was partitioned can therefore rejoin without disrupting the cluster. Each voter counts once,
and this node's own vote counts only when it is durable.

An election requires two syncs, first the candidate's and then a voter's, and these may take longer
than any timeout. A node therefore neither starts nor supports another election while it is writing
its term or vote, and the votes for a candidate still count during its next pre-vote.
"""

from __future__ import annotations

from raftcore import quorum
from raftcore.messages import (
    PreVote,
    PreVoteResponse,
    Removed,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from raftcore.protocol import leader, priority, reads
from raftcore.state import Node
from raftcore.types import NodeId, Role

TERM_STEP_MAX = 1 << 20
"""Maximum amount by which one message can increase a node's term."""


def term_too_far_ahead(node: Node, term: int) -> bool:
    """If `term` is more than `TERM_STEP_MAX` ahead, advance by that step and return True.

    The caller then drops the message. Terms never decrease and have a maximum, so one message with
    the maximum term would otherwise prevent all further elections. A node that really is that far
    behind catches up over several messages.
    """
    if term <= node.current_term + TERM_STEP_MAX:
        return False
    node.become_follower(node.current_term + TERM_STEP_MAX, None)
    return True


def on_timer(node: Node) -> None:
    """On a node that is not the leader, campaign if the election timeout has passed, or resend
    unanswered vote requests.
    """
    now_ms = node.now_ms
    if node.election_due_ms is not None and now_ms >= node.election_due_ms:
        if not node.state_durable:
            node.reset_election_timer()
            return
        late_ms = now_ms - node.election_due_ms
        if late_ms >= node.config.heartbeat_ms and node.other_voters and not node.postponed:
            # This node itself was suspended, so heartbeats may be waiting to be read. Restart the
            # timer, but only once. Otherwise a node that is always late would never campaign.
            node.reset_election_timer()
            node.postponed = True
            return
        pre_campaign(node)
    elif node.resend_due_ms is not None and now_ms >= node.resend_due_ms:
        _ask(node)


def on_gone(node: Node, peer: NodeId) -> None:
    """Campaign soon if `peer` is the leader, because the driver believes that it has exited.

    If the driver is wrong, the other voters still hear from the leader and reject the pre-vote.
    """
    if peer != node.leader or node.role is not Role.FOLLOWER:
        return
    node.heard_leader_ms = None
    if node.election_due_ms is None:
        return
    # Voters campaign in the order of their ids, to avoid a split vote. Even the first waits
    # briefly, so that the others have noticed the failure too.
    voters_ahead = sum(voter < node.node_id for voter in node.other_voters if voter != peer)
    due_ms = node.now_ms + node.config.heartbeat_ms * (1 + 8 * voters_ahead) // 8
    if node.config.lease_reads:
        # The leader may still be alive and serve reads from its lease.
        due_ms = max(due_ms, node.promised_until_ms)
    node.election_due_ms = min(node.election_due_ms, due_ms)


def start_alone(node: Node) -> None:
    """At startup, schedule an immediate election if this node is the only voter.

    There is one exception: the change that made this node the only voter may be uncommitted. The
    previous leader may then still be active and serve reads from a lease that depends only on this
    node's promise. In that case, this node waits until its promise has expired.
    """
    if not node.promotable or node.other_voters:
        return
    may_count = node.log.memberships_that_may_count()
    alone = all(quorum.voters(membership) == {node.node_id} for membership in may_count)
    node.election_due_ms = node.now_ms if alone else max(node.now_ms, node.promised_until_ms)


def pre_campaign(node: Node) -> None:
    """Ask the voters whether this node could win an election."""
    node.priority_delay_ms = 0
    node.reset_election_timer()
    if not node.promotable:
        return
    if priority.skips_election(node):
        node.skipped_elections += 1
        node.become_follower(node.current_term, None)
        node.leader = None
        return
    node.role = Role.PRE_CANDIDATE
    node.leader = None
    node.pre_votes = {node.node_id: True}
    node.transfer_election = False
    _ask(node)
    _count_pre_votes(node)


def campaign(node: Node, *, transfer: bool = False) -> None:
    """Start an election.

    "To begin an election, a follower increments its current term and transitions to candidate
    state. It then votes for itself and issues RequestVote RPCs" (paper §5.2).
    """
    node.set_hard_state(node.current_term + 1, node.node_id)
    node.role = Role.CANDIDATE
    node.leader = None
    node.votes = {}
    node.transfer_election = transfer
    node.reset_election_timer()
    _ask(node)


def on_state_durable(node: Node) -> None:
    """Count a candidate's vote for itself once its term and vote have become durable.

    After a slow write, the election timer restarts, because the other nodes only now learn of the
    new term or vote.
    """
    if node.state_changed_ms is None or not node.state_durable:
        return
    took_ms, node.state_changed_ms = node.now_ms - node.state_changed_ms, None
    if took_ms >= node.config.heartbeat_ms and node.leader is None:
        node.reset_election_timer()
        if node.role is Role.CANDIDATE and node.election_due_ms is not None:
            # The voters' disks may be just as slow, so allow extra time. Otherwise two competing
            # candidates would time out and support each other's next election too early.
            node.election_due_ms += min(took_ms, node.config.write_stall_ms)
    if node.role is Role.CANDIDATE:
        node.votes[node.node_id] = True
        _count_votes(node)


def on_pre_vote(node: Node, message: PreVote) -> None:
    """Tell a candidate whether this node would vote for it, without changing any state (thesis
    §9.6).
    """
    if _notify_if_removed(node, message.candidate):
        return
    granted = (
        message.term > node.current_term
        and not _hears_leader(node, message.candidate)
        and _up_to_date(node, message)
    )
    if granted and not node.state_durable:
        # The response would be held until the write finishes, and would be stale by then. The
        # candidate will retry.
        return
    # A rejection carries this node's own term, so that a candidate that is behind learns it.
    term = message.term if granted else node.current_term
    node.outbox.send(message.candidate, PreVoteResponse(term, node.node_id, granted))


def on_pre_vote_response(node: Node, message: PreVoteResponse) -> None:
    """Count a response to this node's pre-vote, and campaign once a quorum has granted it."""
    if message.granted:
        if node.role is not Role.PRE_CANDIDATE or message.term != node.current_term + 1:
            return
    elif not node.answers_present_term(message.term) or node.role is not Role.PRE_CANDIDATE:
        return
    node.pre_votes[message.voter] = message.granted
    _count_pre_votes(node)


def on_request_vote(node: Node, message: RequestVote) -> None:
    """Grant or deny a candidate's request for this node's vote (paper §5.2, §5.4.1).

    "If a server receives a RequestVote request within the minimum election timeout of hearing from
    a current leader, it does not update its term or grant its vote" (thesis §4.2.3), unless that
    leader itself asked for the election (§3.10).
    """
    if _notify_if_removed(node, message.candidate):
        return
    if message.term > node.current_term:
        if not message.transfer and _hears_leader(node, message.candidate):
            return
        node.become_follower(message.term, None)
    granted = (
        message.term == node.current_term
        and (node.voted_for == message.candidate or _free_to_vote(node, message))
        and _up_to_date(node, message)
    )
    if granted:
        if node.voted_for is None:
            node.set_hard_state(node.current_term, message.candidate)
        node.reset_election_timer()
    node.outbox.send(
        message.candidate, RequestVoteResponse(node.current_term, node.node_id, granted)
    )


def on_request_vote_response(node: Node, message: RequestVoteResponse) -> None:
    """Count a voter's response, unless this node has become a leader or a follower since it
    campaigned in that term.
    """
    if not node.answers_present_term(message.term):
        return
    if node.node_id in node.votes or node.role is Role.CANDIDATE:
        node.votes[message.voter] = message.granted
        _count_votes(node)


def on_timeout_now(node: Node, message: TimeoutNow) -> None:
    """Campaign at once, because the leader is transferring leadership to this node.

    The pre-vote is skipped, since voters that still hear from the leader would reject it.
    """
    if message.term < node.current_term:
        return
    if message.term > node.current_term:
        node.become_follower(message.term, None)
    # A leader has nothing to take over, and a candidate is already campaigning.
    if node.role is Role.FOLLOWER and node.promotable:
        campaign(node, transfer=True)


def on_removed(node: Node, message: Removed) -> None:
    """Stop campaigning, because a member reports that this node was removed from the cluster."""
    if message.term > node.current_term:
        node.become_follower(message.term, None)
    if node.role is Role.LEADER:
        return
    node.become_follower(node.current_term, None)
    node.removed = True
    node.election_due_ms = None
    reads.give_up(node, "no leader")


def _notify_if_removed(node: Node, candidate: NodeId) -> bool:
    """If the candidate's removal is committed, send it `Removed` and return True."""
    log = node.log
    if candidate not in log.membership.removed or log.membership_index > log.commit_index:
        return False
    node.outbox.send(candidate, Removed(node.current_term, node.node_id))
    return True


def _ask(node: Node) -> None:
    # Servers retry if they receive no response in time (paper §5.1). Voters that have already
    # responded are skipped.
    node.resend_due_ms = node.now_ms + node.config.heartbeat_ms
    last = (node.log.last_index, node.log.last_term)
    answered = node.pre_votes if node.role is Role.PRE_CANDIDATE else node.votes
    for voter in node.other_voters:
        if voter in answered:
            continue
        if node.role is Role.PRE_CANDIDATE:
            node.outbox.send(voter, PreVote(node.current_term + 1, node.node_id, *last))
        else:
            node.outbox.send(
                voter,
                RequestVote(node.current_term, node.node_id, *last, node.transfer_election),
            )


def _count_pre_votes(node: Node) -> None:
    if quorum.vote_result(node.membership, node.pre_votes) is quorum.VoteResult.WON:
        campaign(node)


def _count_votes(node: Node) -> None:
    if quorum.vote_result(node.membership, node.votes) is quorum.VoteResult.WON:
        node.role = Role.CANDIDATE  # The node may have started its next pre-vote.
        leader.become_leader(node)


def _up_to_date(node: Node, candidate: PreVote | RequestVote) -> bool:
    # "If the logs have last entries with different terms, then the log with the later term is more
    # up-to-date. If the logs end with the same term, then whichever log is longer" (paper §5.4.1).
    candidate_last = (candidate.last_log_term, candidate.last_log_index)
    return candidate_last >= (node.log.last_term, node.log.last_index)


def _free_to_vote(node: Node, message: RequestVote) -> bool:
    if node.voted_for is not None or node.leader:
        # If this term already has a leader, the vote could not elect another node and would only
        # cost a write.
        return False
    return message.transfer or not _promised(node, message.candidate)


def _promised(node: Node, candidate: NodeId) -> bool:
    # The promise behind a lease holds even when this node no longer knows the leader, as after it
    # has seen a later term or has restarted.
    return (
        node.config.lease_reads
        and node.promised_to != candidate
        and node.now_ms < node.promised_until_ms
    )


def _hears_leader(node: Node, candidate: NodeId) -> bool:
    # If the candidate is this node's own leader, it has evidently stepped down, so its recent
    # heartbeats are not a reason to deny the vote.
    if node.role is Role.LEADER or _promised(node, candidate):
        return True
    if node.leader is None or node.leader == candidate or node.heard_leader_ms is None:
        return False
    return node.now_ms - node.heard_leader_ms < node.config.election_timeout_ms
