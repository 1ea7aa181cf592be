"""The state that only a leader has (paper, Figure 2, "Volatile state on leaders")."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from raftcore.effects import SendSnapshot
from raftcore.state.progress import Progress
from raftcore.types import NodeId

HEARTBEATS_REMEMBERED_MAX = 128
"""Maximum number of periodic heartbeats whose send time the leader keeps. Heartbeats that are sent
for reads do not count towards this limit.
"""


@dataclass(slots=True)
class Transfer:
    """A leadership transfer in progress (thesis §3.10)."""

    to: NodeId
    deadline_ms: int
    asked: bool = False
    """Whether the leader has sent TimeoutNow to the target."""


@dataclass(slots=True)
class LeaderState:
    """A leader's state for one term.

    A node creates this object when it wins an election and drops it when it steps down, so nothing
    in it carries over to another term.
    """

    since_ms: int
    heartbeat_due_ms: int
    grace_until_ms: int
    """Until this time the leader does not step down, even if followers do not respond."""
    grace_given: bool = False
    progress: dict[NodeId, Progress] = field(default_factory=dict)
    """The replication progress of every other member, sorted by node id."""
    sequence: int = 0
    """The number of the last heartbeat that this leader sent."""
    heartbeats_sent: deque[tuple[int, int]] = field(
        default_factory=lambda: deque(maxlen=HEARTBEATS_REMEMBERED_MAX)
    )
    """The number and sending time of each recent periodic heartbeat."""
    confirmed_sequence: int = 0
    """The number of the newest heartbeat whose responses have confirmed reads."""
    confirmers: set[NodeId] = field(default_factory=set)
    """The quorum that was the first to answer heartbeat `confirmed_sequence`, including the leader.
    """
    broadcast_due_ms: int | None = None
    """The time at which the leader asks all members to confirm the reads that `confirmers` have not
    confirmed by then.
    """
    sessions: int = 0
    stable_sent: int = 0
    """The highest `AppendEntries.leader_stable` sent to any follower. A follower may have committed
    entries up to this index.
    """
    gathered_due_ms: int | None = None
    """The time at which the leader must send the messages that `protocol.batching` has delayed."""
    transfer: Transfer | None = None
    offered_ms: int = 0
    """The time at which this leader last offered leadership to a voter of higher priority.
    Initially it is the time of the election.
    """
    agreed_next: int = 0
    """The index that a quorum without witnesses should reach next. If that takes an election
    timeout, the leader falls back on the witnesses (see `protocol.witness`).
    """
    agreed_since_ms: int = 0
    witnesses_needed: bool = False
    snapshots: list[SendSnapshot] = field(default_factory=list)
    """The `SendSnapshot` effects that the driver has not yet taken."""
    leaving: list[NodeId] = field(default_factory=list)
    """The removed nodes that the leader will notify once their removal is committed."""
    moved: tuple[int, int] = (-1, -1)
    """The commit index and the sum of the other voters' match indexes, as of the last check for a
    stalled commit.
    """
    moved_ms: int = 0
    """The last time at which `moved` changed or all entries were committed."""
    lease_void: bool = False
    """Whether the leader has given up its read lease by sending TimeoutNow in this term. That
    message may arrive late, and cause an election even while voters hear from the leader.
    """

    def take_snapshots(self) -> list[SendSnapshot]:
        """Return and clear the pending `SendSnapshot` effects."""
        snapshots, self.snapshots = self.snapshots, []
        return snapshots

    def next_session(self) -> int:
        """Return a value for `AppendEntries.session` that has not been used in this term."""
        self.sessions += 1
        return self.sessions
