"""The state of linearizable reads that have not yet been granted or rejected (thesis §6.4)."""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass, field

from raftcore.effects import ReadReady, ReadRefusal, ReadRefused
from raftcore.types import NodeId


@dataclass(slots=True)
class ReadRound:
    """A batch of reads, which is confirmed when a quorum answers heartbeat `sequence` or a later
    one.
    """

    sequence: int
    index: int
    """The read index: the highest commit index possible when the leader sent the heartbeat."""
    here: list[int]
    forwarded: dict[NodeId, int]


@dataclass(slots=True)
class ReadIndexRequest:
    """A `ReadIndex` request that this node has sent to the leader. Only one is outstanding at a
    time.
    """

    leader: NodeId
    term: int
    request: int
    reads: list[int]
    sent_ms: int
    deadline_ms: int


@dataclass(slots=True)
class ConfirmedReads:
    """Reads whose read index is known, and which wait for the state machine to apply that index."""

    index: int
    reads: list[int]
    since_ms: int


@dataclass(slots=True)
class PendingReads:
    """All pending reads: at most `Config.reads_max` that began on this node and, on a leader, the
    `ReadIndex` requests of other members.
    """

    next_request: int
    """The number for the next `ReadIndex` request. It starts at a random value, so that a response
    from before a restart, whose index may be too old, cannot match a new request.
    """
    last_id: int = 0
    pending: int = 0
    """The number of reads begun on this node that have not yet been granted or rejected."""
    waiting: list[int] = field(default_factory=list)
    """The ids of local reads that are not yet part of a heartbeat round or a `ReadIndex` request.
    """
    forwarded: dict[NodeId, int] = field(default_factory=dict)
    """On a leader, each member's `ReadIndex` request that is not yet part of a heartbeat round. A
    member's newer request replaces its older one, which that member has abandoned.
    """
    rounds: deque[ReadRound] = field(default_factory=deque)
    served_term: int = 0
    """The term to which `forwarded` and `rounds` belong."""
    asked: ReadIndexRequest | None = None
    confirmed: deque[ConfirmedReads] = field(default_factory=deque)
    """The reads that wait for their index to be applied, in index order."""
    refused: list[ReadRefused] = field(default_factory=list)

    @classmethod
    def of(cls, rng: random.Random) -> PendingReads:
        return cls(next_request=rng.getrandbits(62))

    @property
    def active(self) -> bool:
        """Whether any local or forwarded read is pending."""
        return bool(self.pending or self.forwarded or self.rounds)

    def refuse(self, reads: list[int], reason: ReadRefusal) -> None:
        """Queue a `ReadRefused` effect for each of these read ids."""
        self.refused += [ReadRefused(read_id, reason) for read_id in reads]
        self.pending -= len(reads)

    def take(self, applied_index: int) -> list[ReadReady | ReadRefused]:
        """Return effects for the reads that were rejected or became ready since the last call."""
        if not (self.refused or self.confirmed):
            return []
        outcomes: list[ReadReady | ReadRefused] = [*self.refused]
        self.refused = []
        while self.confirmed and self.confirmed[0].index <= applied_index:
            done = self.confirmed.popleft()
            outcomes += [ReadReady(read_id, done.index) for read_id in done.reads]
            self.pending -= len(done.reads)
        return outcomes
