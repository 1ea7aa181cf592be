"""The state of linearizable reads that have not yet been granted or rejected (thesis §6.4)."""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass, field

from raftcore.effects import ReadReady, ReadRefusal, ReadRefused
from raftcore.messages import ReadIndex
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
    forwarded: dict[NodeId, ReadIndex]


@dataclass(slots=True)
class ReadIndexRequest:
    """A `ReadIndex` request that this node has sent to the leader."""

    leader: NodeId
    term: int
    request: int
    reads: list[int]
    """The reads that began before the request was first sent. No read may join them later."""
    deadline_ms: int
    sent_ms: int = 0


@dataclass(slots=True)
class ConfirmedReads:
    """Reads whose read index is known, and which wait for the state machine to apply that index."""

    index: int
    term: int
    """The term of the leader that granted the index."""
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
    forwarded: dict[NodeId, ReadIndex] = field(default_factory=dict)
    """On a leader, each member's `ReadIndex` request that is not yet part of a heartbeat round. A
    member's newer request replaces its older one, because the response will cover both.
    """
    rounds: deque[ReadRound] = field(default_factory=deque)
    served_term: int = 0
    """The term to which `forwarded` and `rounds` belong."""
    asked: deque[ReadIndexRequest] = field(default_factory=deque)
    """The requests that the leader has not yet answered, oldest first."""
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

    def take_asked(self, term: int, request: int) -> list[int]:
        """Remove this request and all earlier ones, and return their reads.

        Return nothing if the request is not outstanding, for example because it was sent before a
        restart.
        """
        asked = self.asked
        if not any((sent.term, sent.request) == (term, request) for sent in asked):
            return []
        reads = []
        while asked and asked[0].request <= request:
            reads += asked.popleft().reads
        return reads

    def confirm(self, reads: ConfirmedReads) -> None:
        """Queue reads until their index is applied."""
        if self.confirmed:
            # A request that was overtaken may have received a higher index than a later request.
            reads.index = max(reads.index, self.confirmed[-1].index)
        self.confirmed.append(reads)

    def refuse(self, reads: list[int], reason: ReadRefusal) -> None:
        """Queue a `ReadRefused` effect for each of these read ids."""
        self.refused += [ReadRefused(read_id, reason) for read_id in reads]
        self.pending -= len(reads)

    def take(self, ready_index: int) -> list[ReadReady | ReadRefused]:
        """Return effects for the reads that were rejected or became ready since the last call."""
        if not (self.refused or self.confirmed):
            return []
        outcomes: list[ReadReady | ReadRefused] = [*self.refused]
        self.refused = []
        while self.confirmed and self.confirmed[0].index <= ready_index:
            done = self.confirmed.popleft()
            outcomes += [ReadReady(read_id, done.index) for read_id in done.reads]
            self.pending -= len(done.reads)
        return outcomes
