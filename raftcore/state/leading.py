"""What only a leader has, and with it a transfer of leadership."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from raftcore.effects import SendSnapshot
from raftcore.state.progress import Progress
from raftcore.types import NodeId

HEARTBEATS_REMEMBERED_MAX = 128
"""Of those that the timer sends.  Heartbeats for reads are not limited by this."""


@dataclass(slots=True)
class Transfer:
    """A leadership transfer under way (thesis §3.10)."""

    to: NodeId
    deadline_ms: int
    asked: bool = False
    """TimeoutNow has been sent."""


@dataclass(slots=True)
class Leading:
    """What only a leader has.  An election makes it and the end of the leadership deletes it, so no
    part of it reaches another term."""

    since_ms: int
    heartbeat_due_ms: int
    grace_until_ms: int
    """Until then the leader does not step down for lack of answers."""
    grace_given: bool = False
    progress: dict[NodeId, Progress] = field(default_factory=dict)
    """All other members, in the order of their names."""
    sequence: int = 0
    """Of the last heartbeat."""
    heartbeats_sent: deque[tuple[int, int]] = field(
        default_factory=lambda: deque(maxlen=HEARTBEATS_REMEMBERED_MAX)
    )
    """Number and time of the last heartbeats that the timer sent."""
    sessions: int = 0
    gathered_due_ms: int | None = None
    """When news that is held back has to be sent (`gathering`)."""
    transfer: Transfer | None = None
    offered_ms: int = 0
    """When this leader last offered leadership to a voter of higher priority; at first, when it was
    elected."""
    agreed_next: int = 0
    """The next index that voters with data should agree on (`witness`)."""
    agreed_since_ms: int = 0
    witnesses_needed: bool = False
    snapshots: list[SendSnapshot] = field(default_factory=list)
    """For the driver."""
    leaving: list[NodeId] = field(default_factory=list)
    """Removed nodes, which the leader tells once the removal is committed."""
    moved: tuple[int, int] = (-1, -1)
    """Commit index and the sum of the other voters' match indexes, at the last check."""
    moved_ms: int = 0
    """When that last rose, or no entry waited."""
    lease_void: bool = False
    """TimeoutNow was sent in this term.  It may arrive late, and cause an election although voters
    hear the leader."""

    def take_snapshots(self) -> list[SendSnapshot]:
        """Snapshots that the driver has to send."""
        snapshots, self.snapshots = self.snapshots, []
        return snapshots

    def next_session(self) -> int:
        """A number for a stream of appends, used once in this term."""
        self.sessions += 1
        return self.sessions
