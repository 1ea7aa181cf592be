"""Reports of a node's state, for monitoring. The protocol does not use them."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from raftcore import quorum
from raftcore.protocol import heartbeats
from raftcore.state import LeaderState, Node
from raftcore.state.progress import ProgressState
from raftcore.types import Membership, NodeId, Role


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """One member's state as this node knows it. Only a leader knows the progress of the others."""

    id: NodeId
    voter: bool
    match_index: int
    """The last index known to be durable on the member, or 0 if this node cannot know it."""
    last_contact_ms: int | None
    """The time since this node last heard from the member, or None if there has been no contact in
    this term. The value is 0 for this node itself.
    """
    witness: bool = False
    """Whether the member is a witness, which stores no command data."""
    joining: bool = False
    """Whether the member is among the new voters of a joint configuration but not the old (paper
    §6).
    """
    leaving: bool = False
    """Whether the member is among the old voters of a joint configuration but not the new."""
    state: str | None = None
    """How the leader replicates to the member: "probe" (searching for where the logs agree),
    "replicate" (pipelining entries) or "snapshot". It is None for this node itself, and for all
    members if this node is not the leader.
    """
    next_index: int = 0
    """The index of the next entry that the leader will send to the member."""
    inflight: int = 0
    """The number of messages with entries that the member has not yet acknowledged."""
    inflight_bytes: int = 0
    paused: bool = False
    """Whether the leader sends no entries until the member responds, because a probe or snapshot is
    under way or too many messages are in flight.
    """
    snapshot_index: int = 0
    """The last index of the snapshot that is being sent to the member, or 0 if no snapshot is being
    sent.
    """
    confirmed_ms: int | None = None
    """The time since the leader sent the newest heartbeat that the member has answered, or None if
    the member has answered none in this term.
    """


@dataclass(frozen=True, slots=True)
class Status:
    """A report of one node's state and of what that node knows about the other members."""

    node_id: NodeId
    role: Role
    term: int
    leader: NodeId | None
    commit_index: int
    applied_index: int
    last_index: int
    members: tuple[MemberStatus, ...]
    transferring: bool
    voted_for: NodeId | None = None
    last_term: int = 0
    first_index: int = 1
    """The index of the oldest entry that this node can send to a follower."""
    stable_index: int = 0
    """The last index that is durable on this node's disk."""
    uncommitted_bytes: int = 0
    """The size of the uncommitted entries. At `Config.uncommitted_bytes_max` the leader rejects
    proposals.
    """
    memory_bytes: int = 0
    """The size of the entries that the core holds in memory."""
    membership: Membership = field(default_factory=lambda: Membership(frozenset()))
    membership_index: int = 0
    """The index of the entry that holds `membership`, or 0 for the bootstrap membership."""
    membership_pending: bool = False
    """Whether a membership change is unfinished: uncommitted, or still in its joint configuration.
    """
    joint: bool = False
    """Whether a joint configuration is in force. It needs one majority of the voters that are not
    `joining`, and one of the voters that are not `leaving`.
    """
    removed: tuple[NodeId, ...] = ()
    """The ids of former members, which can never rejoin."""
    transfer_to: NodeId | None = None
    disk_waits_ms: int | None = None
    """The age of the oldest unfinished write, or None if all writes are finished."""
    quorum_silent_ms: int | None = None
    """On a leader, the time since a quorum last confirmed its leadership. The leader steps down
    when this reaches an election timeout.
    """
    lease_ms: int | None = None
    """On a leader, the remaining time of its read lease, or None if it has no lease."""
    reads_pending: int = 0
    """The number of reads begun on this node that have not yet been granted or rejected."""
    snapshot_index: int = 0
    """The last index that the newest snapshot covers, or 0 if there is no snapshot."""
    snapshot_behind_bytes: int = 0
    """The approximate size of the entries applied since the newest snapshot. At
    `Config.snapshot_log_bytes` the core asks for another snapshot.
    """
    snapshot_asked: bool = False
    """Whether the core has asked the driver for a snapshot and still awaits the result."""
    installing_index: int = 0
    """The last index of the snapshot that this node is installing, or 0 if no installation is in
    progress.
    """


def status_of(node: Node) -> Status:
    """Return the node's status as of `node.now_ms`."""
    membership, log, leader_state = node.membership, node.log, node.leader_state
    waiting_since_ms = log.writes.waiting_since_ms
    return Status(
        node_id=node.node_id,
        role=node.role,
        term=node.current_term,
        leader=node.leader,
        commit_index=log.commit_index,
        applied_index=node.apply_state.applied_index,
        last_index=log.last_index,
        members=tuple(_member(node, member) for member in sorted(membership.members)),
        transferring=leader_state is not None and leader_state.transfer is not None,
        voted_for=node.voted_for,
        last_term=log.last_term,
        first_index=log.first_index,
        stable_index=log.stable_index,
        uncommitted_bytes=log.uncommitted_bytes,
        memory_bytes=log.memory_bytes,
        membership=membership,
        membership_index=log.membership_index,
        membership_pending=membership.joint or log.membership_index > log.commit_index,
        joint=membership.joint,
        removed=tuple(sorted(membership.removed)),
        transfer_to=leader_state.transfer.to
        if leader_state is not None and leader_state.transfer
        else None,
        disk_waits_ms=None if waiting_since_ms is None else node.now_ms - waiting_since_ms,
        quorum_silent_ms=None if leader_state is None else _silent_ms(node, leader_state),
        lease_ms=None if leader_state is None else _lease_ms(node, leader_state),
        reads_pending=node.reads.pending,
        snapshot_index=log.snapshot_index,
        snapshot_behind_bytes=node.apply_state.bytes_since_snapshot,
        snapshot_asked=node.compaction.asked,
        installing_index=node.installing.meta.index if node.installing is not None else 0,
    )


def _silent_ms(node: Node, leader_state: LeaderState) -> int:
    return node.now_ms - heartbeats.quorum_contact_ms(node, leader_state)


def _lease_ms(node: Node, leader_state: LeaderState) -> int | None:
    until_ms = heartbeats.lease_until_ms(node, leader_state)
    return None if until_ms is None or until_ms <= node.now_ms else until_ms - node.now_ms


def _member(node: Node, member: NodeId) -> MemberStatus:
    membership, now_ms = node.membership, node.now_ms
    outgoing = membership.voters_outgoing
    status = MemberStatus(
        id=member,
        voter=quorum.is_voter(membership, member),
        match_index=0,
        last_contact_ms=None,
        witness=member in membership.witnesses,
        joining=membership.joint and member in membership.voters - outgoing,
        leaving=member in outgoing - membership.voters,
    )
    if member == node.node_id:
        return replace(status, match_index=node.log.stable_index, last_contact_ms=0)
    progress = node.leader_state.progress.get(member) if node.leader_state is not None else None
    if progress is None:
        heard_ms = node.heard_leader_ms if member == node.leader else None
        return replace(status, last_contact_ms=_since(heard_ms, now_ms))
    return replace(
        status,
        match_index=progress.match_index,
        last_contact_ms=_since(progress.heard_ms, now_ms),
        state=progress.state.name.lower(),
        next_index=progress.next_index,
        inflight=progress.inflight,
        inflight_bytes=progress.inflight_bytes,
        paused=not progress.may_send(node.config),
        snapshot_index=(progress.snapshot_index if progress.state is ProgressState.SNAPSHOT else 0),
        confirmed_ms=_since(progress.contact_ms, now_ms),
    )


def _since(at_ms: int | None, now_ms: int) -> int | None:
    return None if at_ms is None else now_ms - at_ms
