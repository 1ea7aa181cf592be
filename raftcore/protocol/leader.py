"""How a leader appends, replicates and commits entries (paper §5.3, §5.4.2)."""

from __future__ import annotations

from raftcore import quorum
from raftcore.codec import encode_membership
from raftcore.errors import InvariantViolation, NotLeader, ProposalRefused
from raftcore.messages import AppendEntries, AppendEntriesResponse, HeartbeatResponse
from raftcore.protocol import (
    batching,
    early_commit,
    heartbeats,
    reads,
    snapshot_sending,
    transfer,
    witness,
)
from raftcore.state import LeaderState, Node
from raftcore.state.log import ENTRY_OVERHEAD_BYTES, entry_size
from raftcore.state.progress import Progress, ProgressState
from raftcore.types import Entry, EntryKind, NodeId, Role

_DISK_READS_MAX = 2
"""Maximum number of disk reads per follower in one call to `replicate`. Each read blocks the
driver's loop.
"""


def become_leader(node: Node) -> None:
    """Take over as leader after winning an election: append a first entry and send heartbeats.

    Entries of earlier terms commit only together with one of this term (paper §5.4.2), so the first
    entry is a no-op (§8). In an empty log it is the bootstrap membership instead.
    """
    if node.role is not Role.CANDIDATE or node.leader is not None:
        raise InvariantViolation(f"{node.node_id} won an election it is not standing for")
    node.role = Role.LEADER
    node.leader = node.node_id
    node.votes = {}
    node.election_due_ms = None
    node.resend_due_ms = None
    leader_state = node.leader_state = LeaderState(
        since_ms=node.now_ms,
        heartbeat_due_ms=node.now_ms,
        grace_until_ms=node.now_ms + node.config.election_timeout_ms,
        offered_ms=node.now_ms,
    )
    # As a follower, this node may have set its clock back to before its uncommitted entries.
    node.clock.observe(node.log.last_time_ms(), node.now_ms)
    # "nextIndex: initialized to leader last log index + 1" (Figure 2).
    next_index = node.log.last_index + 1
    for member in sorted(node.membership.members - {node.node_id}):
        leader_state.progress[member] = Progress(next_index, leader_state.next_session())
    if next_index == 1:
        node.append(EntryKind.MEMBERSHIP, encode_membership(node.membership))
    else:
        node.append(EntryKind.NOOP, b"")
    heartbeats.send_periodic(node, leader_state)


def propose(node: Node, data: bytes) -> tuple[int, int]:
    """Append a command, and return the index and term that identify its entry."""
    leader_state = node.leader_state
    if leader_state is None:
        raise NotLeader(node.leader)
    if leader_state.transfer is not None:
        raise ProposalRefused("transferring")
    waiting = node.log.uncommitted_bytes
    # One entry is always allowed, whatever its size.
    if waiting and waiting + len(data) + ENTRY_OVERHEAD_BYTES > node.config.uncommitted_bytes_max:
        raise ProposalRefused("busy")
    return node.append(EntryKind.COMMAND, data), node.current_term


def replicate(node: Node) -> None:
    """Send every follower the entries that it is missing, as far as flow control allows."""
    leader_state = node.leader_state
    if leader_state is None:
        return
    last_index, witnesses = node.log.last_index, node.membership.witnesses
    for_witnesses = witness.index_limit(node, leader_state) if witnesses else last_index
    due = []
    for member, progress in leader_state.progress.items():
        through = for_witnesses if member in witnesses else last_index
        progress.round(through, node.now_ms, node.config)
        if progress.next_index < node.log.first_index:
            snapshot_sending.send(node, leader_state, member, progress, through=through)
        elif batching.holds_back(node, leader_state, progress):
            if not progress.came_late:
                _send_entries(node, leader_state, member, progress, through, progress.commit_sent)
            if batching.has_updates(node, progress, through):
                due.append(progress.gather_until_ms)
        else:
            _send_updates(node, leader_state, member, progress, through)
    leader_state.gathered_due_ms = min(due) if due else None


def on_append_entries_response(node: Node, message: AppendEntriesResponse) -> None:
    """Advance a follower's progress on an acknowledgement, or probe further back on a rejection."""
    if not node.answers_present_term(message.term) or node.leader_state is None:
        return
    leader_state = node.leader_state
    progress = leader_state.progress.get(message.follower)
    if progress is None or message.session < progress.first_session:
        # The sender is not a member, or is an earlier incarnation of a member. An earlier
        # incarnation may have held entries that the current incarnation does not have.
        return
    progress.heard_ms = node.now_ms
    if message.success and message.witness is not (message.follower in node.membership.witnesses):
        # The follower and the membership disagree on whether it is a witness. A replica without the
        # data must not be counted as a full replica.
        return
    if not message.success:
        _on_refusal(node, leader_state, progress, message)
    elif message.match_index <= node.log.last_index and progress.acknowledged(
        message.match_index, node.log.first_index
    ):
        # The condition above ignores a follower that claims more entries than the leader has.
        progress.round(node.log.last_index, node.now_ms, node.config)
        progress.came_late = message.match_index <= node.log.commit_index
        progress.commits_early = message.commits_early
        commit(node)
        transfer.proceed(node, leader_state, message.follower, progress)


def on_heartbeat_response(node: Node, message: HeartbeatResponse) -> None:
    """Record that a follower accepts this leader, and advance pending reads and transfers."""
    if not node.answers_present_term(message.term) or node.leader_state is None:
        return
    leader_state = node.leader_state
    progress = leader_state.progress.get(message.follower)
    if progress is None:
        return
    progress.heard_ms = node.now_ms
    progress.priority = message.priority
    if heartbeats.record_response(leader_state, progress, message.sequence):
        progress.heartbeat_answered()
    reads.confirm(node, leader_state)
    transfer.proceed(node, leader_state, message.follower, progress, again=True)


def commit(node: Node) -> None:
    """Advance the commit index to the last entry that a quorum has stored.

    "If there exists an N such that N > commitIndex, a majority of matchIndex[i] >= N, and
    log[N].term == currentTerm: set commitIndex = N" (paper, Figure 2; §5.4.2 explains why only an
    entry of its own term may be counted).
    """
    leader_state = node.leader_state
    if leader_state is None or node.log.commit_index == node.log.last_index:
        return

    def match_index(member: NodeId) -> int:
        # The leader's own copy counts only as far as it is durable.
        if member == node.node_id:
            return node.log.stable_index
        progress = leader_state.progress.get(member)
        return progress.match_index if progress else 0

    index = quorum.reached(node.membership, match_index)
    if index > node.log.commit_index and node.log.term(index) == node.current_term:
        node.log.commit_to(index)


def _on_refusal(
    node: Node, leader_state: LeaderState, progress: Progress, message: AppendEntriesResponse
) -> None:
    if message.session != progress.session or not progress.refused(message.rejected_index):
        return
    agreed = node.log.last_index_at_most(message.hint_index, message.hint_term)
    # Always move back before the rejected index, so that probing terminates.
    next_index = min(agreed + 1, message.rejected_index)
    progress.probe(next_index, leader_state.next_session())


def _send_updates(
    node: Node, leader_state: LeaderState, member: NodeId, progress: Progress, through: int
) -> None:
    """Send a follower the entries up to `through` and the current commit index."""
    committed = node.log.commit_index
    before = progress.next_index, progress.commit_sent
    _send_entries(node, leader_state, member, progress, through, committed)
    if progress.check_due:
        # Use a new session, since a follower does not repeat an acknowledgement within a session.
        progress.session = leader_state.next_session()
        _send(node, leader_state, member, progress, (), committed)
    elif progress.needs_commit_index(committed) or early_commit.is_due(node, progress):
        _send(node, leader_state, member, progress, (), committed)
    if (progress.next_index, progress.commit_sent) != before:
        batching.begin(node, progress)


def _send_entries(
    node: Node,
    leader_state: LeaderState,
    member: NodeId,
    progress: Progress,
    through: int,
    committed: int,
) -> None:
    config, log = node.config, node.log
    disk_reads = 0
    while progress.next_index <= through and progress.may_send(config):
        if not log.in_memory(progress.next_index):
            if disk_reads == _DISK_READS_MAX:
                break
            disk_reads += 1
        entries = log.entries(progress.next_index, through, config.append_bytes_max)
        if member in node.membership.witnesses:
            entries = witness.without_data(entries)
        _send(node, leader_state, member, progress, entries, committed)
        progress.sent(entries[-1].index, sum(map(entry_size, entries)))


def _send(
    node: Node,
    leader_state: LeaderState,
    member: NodeId,
    progress: Progress,
    entries: tuple[Entry, ...],
    committed: int,
) -> None:
    log = node.log
    prev = progress.next_index - 1
    progress.check_due = False
    if progress.state is ProgressState.REPLICATE:
        progress.commit_sent = min(committed, prev + len(entries))
    node.outbox.send(
        member,
        AppendEntries(
            term=node.current_term,
            leader=node.node_id,
            prev_log_index=prev,
            prev_log_term=log.term(prev),
            entries=entries,
            leader_commit=committed,
            session=progress.session,
            leader_stable=early_commit.announce(node, leader_state, progress, prev + len(entries)),
        ),
    )
