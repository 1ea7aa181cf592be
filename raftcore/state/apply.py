"""Tracks how far the state machine has applied the log (the paper's lastApplied)."""

from __future__ import annotations

from collections import deque

from raftcore.effects import Apply
from raftcore.errors import InvariantViolation
from raftcore.state.log import RaftLog, entry_size


class ApplyState:
    """Hands committed entries to the driver, and records which of them the driver has applied.

    Invariant: applied_index <= offered_index <= the log's commit index.
    """

    __slots__ = ("_batches", "_bytes", "applied_index", "bytes_since_snapshot", "offered_index")

    def __init__(self, applied_index: int) -> None:
        self.applied_index = applied_index
        """The last index that the driver has reported as applied."""
        self.offered_index = applied_index
        """The last index that the driver has received in an `Apply`, or that a snapshot has
        skipped.
        """
        self.bytes_since_snapshot = 0
        """The approximate size of the entries applied since the newest snapshot."""
        # The last index and the size of each batch that has not yet been reported as applied.
        self._batches: deque[tuple[int, int]] = deque()
        self._bytes = 0

    def take(self, log: RaftLog, bytes_max: int) -> list[Apply]:
        """Return `Apply` effects for new committed entries, until `bytes_max` are outstanding.

        Only entries that are durable on this node are returned, because the state machine must not
        get ahead of its own log. So an `Apply` never has to wait for a ticket.
        """
        ready = min(log.commit_index, log.stable_index)
        batches = []
        while self.offered_index < ready and self._bytes < bytes_max:
            entries = log.entries(self.offered_index + 1, ready, bytes_max)
            self.offered_index = entries[-1].index
            size = sum(map(entry_size, entries))
            self._batches.append((self.offered_index, size))
            self._bytes += size
            batches.append(Apply(entries, after=0))
        return batches

    def applied(self, index: int) -> None:
        """Record that the state machine has applied all entries up to `index`."""
        if index > self.offered_index:
            raise InvariantViolation(f"{index} applied, but {self.offered_index} handed out")
        self.applied_index = max(self.applied_index, index)
        while self._batches and self._batches[0][0] <= index:
            size = self._batches.popleft()[1]
            self._bytes -= size
            self.bytes_since_snapshot += size

    def skip_to(self, index: int) -> None:
        """Skip all entries up to `index`, because a snapshot of them is being installed."""
        self.offered_index = index
        self._batches.clear()
        self._bytes = 0
        self.bytes_since_snapshot = 0

    def measure(self, log: RaftLog) -> None:
        """Recompute `bytes_since_snapshot` from the log."""
        covered = log.snapshot_index
        self.bytes_since_snapshot = (
            log.bytes_between(covered, self.applied_index) if covered < self.applied_index else 0
        )
