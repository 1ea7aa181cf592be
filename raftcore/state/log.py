"""The log as the protocol sees it, including entries that are not yet on disk.

The tail of the log is in memory, and older entries come from the `LogReader`. The tail holds every
entry that is not yet durable, committed and handed to the driver in an `Apply`, plus a limited
cache of other recent entries. For the last compacted entry, only the term is kept (paper §7). An
attempt to truncate committed entries raises `InvariantViolation` (State Machine Safety, paper
§5.4.3).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftcore.errors import CommitContradicted, EntriesLost, InvariantViolation
from raftcore.state.membership import MembershipHistory
from raftcore.state.terms import TermRuns
from raftcore.state.writes import Writes
from raftcore.types import Entry, EntryKind, Membership, SnapshotMeta

if TYPE_CHECKING:
    from raftcore.storage.protocol import LogReader

ENTRY_OVERHEAD_BYTES = 64
"""The overhead that is added to the size of each entry's data, so that empty entries also count
towards size limits.
"""


def entry_size(entry: Entry) -> int:
    """Return the size of an entry for the purposes of the core's byte limits."""
    return len(entry.data) + ENTRY_OVERHEAD_BYTES


class RaftLog:
    """A node's log with its commit index, combining the entries on disk with a tail in memory.

    Invariants: applied <= commit_index <= last_index; stable_index <= last_index; first_index - 1
    <= snapshot.index <= commit_index.
    """

    __slots__ = (
        "_base",
        "_cache_bytes_max",
        "_ends",
        "_memberships",
        "_offered",
        "_reader",
        "_tail",
        "_tail_first",
        "_terms",
        "_total",
        "commit_index",
        "first_index",
        "last_index",
        "snapshot",
        "stable_index",
        "writes",
    )

    def __init__(
        self, reader: LogReader, *, bootstrap: Membership, applied_index: int, cache_bytes_max: int
    ) -> None:
        last_index = reader.last_index
        snapshot = _checked_snapshot(reader)
        if not reader.first_index - 1 <= applied_index <= last_index:
            raise InvariantViolation(
                f"The state machine has applied index {applied_index}, but the log contains "
                f"entries {reader.first_index} to {last_index}. Either the state machine or the "
                "log was lost or restored from an older copy."
            )
        self._reader = reader
        self._cache_bytes_max = cache_bytes_max
        self.writes = Writes()
        self.last_index = last_index
        self.stable_index = last_index
        """The last index that is durable on this node."""
        self.commit_index = max(applied_index, snapshot.index if snapshot else 0)
        self.snapshot = snapshot
        """The metadata of the newest snapshot that this node has taken or installed."""
        self.first_index = reader.first_index
        """The index of the oldest entry that can be sent. Sending an entry requires the term of its
        predecessor.
        """
        if snapshot is not None and 1 < reader.first_index <= snapshot.index:
            # The term before the oldest entry on disk is unknown, so that entry cannot be sent and
            # serves only as a predecessor. Entry 1 is the exception, because it has no predecessor.
            self.first_index += 1
        # The last index that the driver has been asked to write.
        self._offered = last_index
        self._terms = TermRuns.of(reader)
        self._memberships = MembershipHistory.of(reader, bootstrap)
        # The tail begins at index _tail_first. _ends holds the running total of sizes after each
        # entry of the tail, _base the total before the first, and _total the total after the last.
        # The size of any range is then one subtraction.
        self._tail: list[Entry] = []
        self._tail_first = last_index + 1
        self._ends: list[int] = []
        self._base = 0
        self._total = 0

    # ------------------------------------------------------------------ reading

    @property
    def last_term(self) -> int:
        """The term of the last entry, or 0 for an empty log."""
        return self._terms.last_term

    @property
    def membership(self) -> Membership:
        """The latest membership in the log, committed or not."""
        return self._memberships.current

    @property
    def membership_index(self) -> int:
        """The index of the entry that holds the latest membership, or 0 if there is none."""
        return self._memberships.index

    def memberships_that_may_count(self) -> list[Membership]:
        """Return the membership in force and, if it may be uncommitted, the previous one."""
        history = self._memberships
        if history.index <= self.commit_index:
            return [history.current]
        return [history.current, history.previous]

    @property
    def uncommitted_bytes(self) -> int:
        """The size of the uncommitted entries. It is computed on each call, since a stored counter
        could become wrong when the term changes.
        """
        committed = self.commit_index - self._tail_first
        return self._total - (self._ends[committed] if committed >= 0 else self._base)

    @property
    def memory_bytes(self) -> int:
        """The size of the entries in memory, as counted by `entry_size`."""
        return self._total - self._base

    def bytes_between(self, index: int, last: int) -> int:
        """Return the approximate size on disk of the entries after `index`, up to `last`."""
        return self._reader.bytes_after(index) - self._reader.bytes_after(last)

    @property
    def snapshot_index(self) -> int:
        """The last index that the newest snapshot covers, or 0 if there is no snapshot."""
        return self.snapshot.index if self.snapshot is not None else 0

    def meta(self, index: int) -> SnapshotMeta:
        """Return the metadata for a snapshot at `index`, which must be after the last snapshot."""
        membership_index, membership = self._memberships.at(index)
        time_ms = self.entries(index, index, 1)[0].time_ms
        return SnapshotMeta(index, self.term(index), time_ms, membership, membership_index)

    def term(self, index: int) -> int:
        """Return the term at `index`, which is in the log or just before it. Index 0 has term 0."""
        return self._terms.term(index)

    def last_time_ms(self) -> int:
        """Return the cluster time of the last entry, or 0 for an empty log."""
        if self._tail:
            return self._tail[-1].time_ms
        if self.snapshot is not None and self.snapshot.index == self.last_index:
            return self.snapshot.time_ms
        if not self.last_index:
            return 0
        return self._reader.entries(self.last_index, self.last_index, 1)[0].time_ms

    def matches(self, index: int, term: int) -> bool:
        """Return whether the log has an entry with this index and term (the consistency check of
        paper §5.3).
        """
        if index > self.last_index:
            return False
        if index < self.first_index - 1:
            # Only committed entries are compacted, and they are identical on all nodes.
            return True
        if self._terms.term(index) == term:
            return True
        if index <= self.commit_index:
            raise CommitContradicted(
                f"Entry {index} was committed here in term {self._terms.term(index)}, "
                f"and a leader has it in term {term}."
            )
        return False

    def holds(self, index: int, term: int) -> bool:
        """Return whether the log has an entry with this term at `index`, which must be above the
        commit index.
        """
        return index <= self.last_index and self._terms.term(index) == term

    def last_index_at_most(self, index: int, term: int) -> int:
        """Return the last index, up to `index`, at which this log can agree with another log.

        The other log has `term` at `index`. Terms never decrease along a log, so none of its
        earlier entries can match an entry of a later term here. Both leader and follower use this
        to skip whole terms after a mismatch (end of paper §5.3).
        """
        return self._terms.last_at_most(min(index, self.last_index), term)

    def in_memory(self, index: int) -> bool:
        """Return whether the entry at `index` can be read without using the disk."""
        return index >= self._tail_first

    def entries(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last` that fit in `bytes_max`. At least one entry is
        always returned.
        """
        start = first - self._tail_first
        if start < 0:
            return self._reader.entries(first, min(last, self._tail_first - 1), bytes_max)
        before = self._ends[start - 1] if start else self._base
        stop = last - self._tail_first + 1
        if self._ends[stop - 1] - before > bytes_max:
            stop = bisect_right(self._ends, before + bytes_max, start + 1, stop)
        return tuple(self._tail[start:stop])

    # ------------------------------------------------------------------ writing

    def append(self, entry: Entry) -> None:
        """Append one entry."""
        if entry.index != self.last_index + 1 or entry.term < self._terms.last_term:
            raise InvariantViolation(f"{entry!r} does not continue a log of {self.last_index}")
        if entry.kind is EntryKind.MEMBERSHIP:
            # This step comes first because only it can fail, and a failure must change nothing.
            self._memberships.append(entry)
        if entry.term != self._terms.last_term:
            self._terms.begin(entry.index, entry.term)
        self._total += len(entry.data) + ENTRY_OVERHEAD_BYTES
        self._tail.append(entry)
        self._ends.append(self._total)
        self.last_index = entry.index

    def merge(self, entries: Sequence[Entry]) -> None:
        """Merge a leader's entries into the log. The entry before them must already match.

        "If an existing entry conflicts with a new one (same index but different terms), delete the
        existing entry and all that follow it; append any new entries not already in the log"
        (paper, Figure 2). Only a conflict deletes entries. A message that ends before the log does
        says nothing about the later entries, since it may have been sent before them.
        """
        known = min(len(entries), self.last_index - entries[0].index + 1) if entries else 0
        if known > 0 and not self.matches(entries[known - 1].index, entries[known - 1].term):
            # Logs that agree at one index agree before it (Log Matching), so search for the first
            # difference.
            known = next(
                i for i, entry in enumerate(entries) if not self.matches(entry.index, entry.term)
            )
            self._truncate(entries[known].index)
        for entry in entries[known:]:
            self.append(entry)

    def commit_to(self, index: int) -> None:
        """Raise the commit index to `index`, unless it is already higher."""
        if index > self.last_index:
            raise EntriesLost(
                f"Told that {index} is committed, but this log ends at {self.last_index}: "
                "this node has lost entries that it acknowledged. Its folder was wiped, or "
                "restored from an older copy: bring the newer one back, or let the machine come "
                "back as a new member, with a new node id and empty files."
            )
        self.commit_index = max(self.commit_index, index)

    def _truncate(self, first: int) -> None:
        if first <= self.commit_index:
            raise InvariantViolation(
                f"Entries from {first} on are to be replaced, but {self.commit_index} is committed."
            )
        keep = max(first - self._tail_first, 0)
        del self._tail[keep:]
        del self._ends[keep:]
        self._total = self._ends[-1] if self._ends else self._base
        self._tail_first = min(self._tail_first, first)
        self._terms.truncate(first)
        self._memberships.truncate(first)
        self.writes.clip(first)
        self.last_index = first - 1
        self.stable_index = min(self.stable_index, first - 1)
        self._offered = min(self._offered, first - 1)

    # ------------------------------------------------------------------ snapshots

    def compact(self, meta: SnapshotMeta, through: int) -> None:
        """Record a snapshot up to `meta.index`, and drop the entries up to `through`.

        The entry at `meta.index` must be in the log and committed. The entries between `through`
        and `meta.index` are kept for lagging followers.
        """
        if not through <= meta.index <= self.commit_index or self.term(meta.index) != meta.term:
            raise InvariantViolation(
                f"{meta!r} is no snapshot of this log, committed up to {self.commit_index}."
            )
        self.snapshot = meta
        self._memberships.compact(meta.index)
        if through >= self.first_index:
            self._terms.compact(through)
            self.first_index = through + 1

    def restore(self, meta: SnapshotMeta) -> None:
        """Replace the whole log with a snapshot that reaches beyond the commit index (paper §7).

        The new log is durable only when the snapshot's own write is confirmed. Pending writes of
        the old log do not count for it.
        """
        if meta.index <= self.commit_index:
            raise InvariantViolation(f"{self.commit_index} is committed, beyond {meta!r}.")
        self.writes.clip(self.commit_index + 1)
        self.stable_index = min(self.stable_index, self.commit_index)
        self.snapshot = meta
        self.first_index = self._tail_first = meta.index + 1
        self.last_index = self.commit_index = self._offered = meta.index
        self._tail.clear()
        self._ends.clear()
        self._base = self._total
        self._terms = TermRuns()
        self._terms.begin(meta.index, meta.term)
        self._memberships = MembershipHistory.of_snapshot(meta)

    # ------------------------------------------------------------------ disk

    def take_unwritten(self) -> tuple[Entry, ...]:
        """Return the entries that no `Persist` has included yet, and mark them as handed out."""
        if self._offered == self.last_index:
            return ()
        entries = tuple(self._tail[self._offered + 1 - self._tail_first :])
        self._offered = self.last_index
        return entries

    def persisted(self, ticket: int) -> None:
        """Advance `stable_index`, now that the writes up to `ticket` are durable."""
        self.stable_index = max(self.stable_index, self.writes.confirm(ticket))

    def trim(self, applied_index: int) -> None:
        """Evict the oldest entries from memory if the cache is over its limit.

        `applied_index` is the last index that the driver has received in an `Apply`, which is at
        most commit_index and stable_index. Later entries are never evicted.
        """
        if self._total - self._base <= self._cache_bytes_max:
            return
        # Shrink to three quarters of the limit, so that the list is not shifted for each entry.
        target_bytes = self._total - self._cache_bytes_max * 3 // 4
        cut = min(bisect_right(self._ends, target_bytes), applied_index + 1 - self._tail_first)
        if cut > 0:
            self._base = self._ends[cut - 1]
            self._tail_first += cut
            del self._tail[:cut]
            del self._ends[:cut]


def _checked_snapshot(reader: LogReader) -> SnapshotMeta | None:
    snapshot = reader.snapshot
    if snapshot is not None and not reader.first_index - 1 <= snapshot.index <= reader.last_index:
        raise InvariantViolation(
            f"The log contains entries {reader.first_index} to {reader.last_index}, but its "
            f"snapshot ends at index {snapshot.index}. The entries in between have been lost."
        )
    return snapshot
