"""The protocol's messages, with one frozen dataclass for each request and each response.

`term` is the sender's current term, except in `PreVote` and in a `PreVoteResponse` that grants it.
There it is the term in which the candidate would campaign (thesis §9.6). Messages are one-way: a
response is a message of its own.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftcore.types import Entry, NodeId, SnapshotMeta


@dataclass(frozen=True, slots=True)
class PreVote:
    """Asks whether the receiver would vote for the sender in `term`, without changing the state of
    either node (thesis §9.6).
    """

    term: int
    candidate: NodeId
    last_log_index: int
    last_log_term: int


@dataclass(frozen=True, slots=True)
class PreVoteResponse:
    term: int
    """The term of the `PreVote` if it is granted, and otherwise the voter's current term."""
    voter: NodeId
    granted: bool


@dataclass(frozen=True, slots=True)
class RequestVote:
    """A candidate's request for the receiver's vote (paper §5.2, §5.4.1)."""

    term: int
    candidate: NodeId
    last_log_index: int
    last_log_term: int
    transfer: bool = False
    """Whether the leader itself asked for this election (thesis §3.10). If so, voters may vote even
    though they have recently heard from that leader.
    """


@dataclass(frozen=True, slots=True)
class RequestVoteResponse:
    term: int
    voter: NodeId
    granted: bool


@dataclass(frozen=True, slots=True)
class AppendEntries:
    """A leader's request that a follower append entries to its log (paper §5.3)."""

    term: int
    leader: NodeId
    prev_log_index: int
    prev_log_term: int
    entries: tuple[Entry, ...]
    leader_commit: int
    session: int
    """A number that the leader changes whenever it restarts replication to this follower. The
    follower echoes it, so that the leader recognizes late responses to earlier messages.
    """
    leader_stable: int = 0
    """The index up to which the leader's own log is durable, or 0. The follower may count the
    leader as a replica of these entries (see `protocol.early_commit`).
    """


@dataclass(frozen=True, slots=True)
class AppendEntriesResponse:
    term: int
    follower: NodeId
    session: int
    success: bool
    match_index: int
    """On success, the last index up to which the follower's log is durable and known to equal the
    leader's.
    """
    rejected_index: int = 0
    """On failure, the `prev_log_index` that did not match."""
    hint_index: int = 0
    """On failure, the last index at which the logs may match (end of paper §5.3)."""
    hint_term: int = 0
    """On failure, the follower's term at `hint_index`."""
    witness: bool = False
    """Whether the follower is a witness, whose acknowledgement must not count as a copy of the
    data.
    """
    commits_early: bool = False
    """On success, whether the follower can use `AppendEntries.leader_stable`."""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The paper's empty AppendEntries, by which a leader maintains its leadership.

    A heartbeat is a message type of its own, so that it never has to queue behind entries.
    """

    term: int
    leader: NodeId
    leader_commit: int
    """The leader's commit index, capped at the last entry that this follower is known to hold."""
    sequence: int
    """The heartbeat's number in this term. The follower echoes it, which lets the leader confirm
    reads and check its quorum.
    """
    time_ms: int = 0
    """The leader's estimate of cluster time. A node that was down while nothing was written has no
    other way to catch up with that time.
    """
    ahead: int = 0
    """How many other voters have a higher priority than this follower."""


@dataclass(frozen=True, slots=True)
class HeartbeatResponse:
    term: int
    follower: NodeId
    sequence: int
    priority: int = 1
    """The follower's `Config.priority`."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The paper's InstallSnapshot request (§7, Figure 13), without the snapshot's content.

    A witness needs no content, and gets this as an ordinary message. For any other node, the driver
    transfers the message together with the content, and the receiving driver calls
    `RaftCore.snapshot_arrived` when both are complete.
    """

    term: int
    leader: NodeId
    session: int
    """The session number, as in `AppendEntries`. The follower responds as if it had been sent the
    entries up to `meta.index`.
    """
    meta: SnapshotMeta


@dataclass(frozen=True, slots=True)
class Removed:
    """Tells the receiver that its removal from the cluster is committed (thesis §4.2.3)."""

    term: int
    member: NodeId
    """The node id of the sender, not of the removed node."""


@dataclass(frozen=True, slots=True)
class TimeoutNow:
    """Tells the target of a leadership transfer to campaign at once (thesis §3.10)."""

    term: int
    leader: NodeId


@dataclass(frozen=True, slots=True)
class ReadIndex:
    """Asks the leader which index a state machine must reach before it can serve a linearizable
    read (thesis §6.4).
    """

    term: int
    follower: NodeId
    request: int
    """A number that the follower uses only to match the response to this request. The leader
    chooses the round of heartbeats that confirms the read, if one is needed.
    """
    accepts_uncommitted: bool = False
    """Whether the leader may respond with an index that it has not yet committed. The follower then
    promises to stop waiting for that index when the term ends.
    """


@dataclass(frozen=True, slots=True)
class ReadIndexResponse:
    term: int
    leader: NodeId
    request: int
    granted: bool
    """Whether the read was confirmed. If it was not, the usual reason is that the responding node
    is not the leader.
    """
    index: int
    """The read index: an index that is at least as high as every member's commit index at the time
    the request was first sent. It is committed, unless the request had `accepts_uncommitted`.
    """


Message = (
    PreVote
    | PreVoteResponse
    | RequestVote
    | RequestVoteResponse
    | AppendEntries
    | AppendEntriesResponse
    | Heartbeat
    | HeartbeatResponse
    | TimeoutNow
    | Removed
    | Snapshot
    | ReadIndex
    | ReadIndexResponse
)
