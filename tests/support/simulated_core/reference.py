"""The reference model: the committed log, with the state and membership at each index."""

from __future__ import annotations

from bisect import bisect_right

from raftcore import Entry, EntryKind, Membership, SnapshotMeta
from raftcore.codec import decode_membership
from tests.support.simulated_core.kv import KeyValues


class Reference:
    """The committed log, independent of any node."""

    def __init__(self, bootstrap: Membership) -> None:
        self.entries: list[Entry] = []
        self._kv = KeyValues()
        self._states = [self._kv.snapshot()]
        """The serialized state at each index, computed on demand."""
        self._memberships = [(0, bootstrap)]

    def add(self, entry: Entry) -> None:
        """Append the next committed entry."""
        self.entries.append(entry)
        if entry.kind is EntryKind.MEMBERSHIP:
            self._memberships.append((entry.index, decode_membership(entry.data)))

    def state(self, index: int) -> bytes:
        """The state machine's state once everything up to `index` is applied."""
        for entry in self.entries[len(self._states) - 1 : index]:
            self._kv.apply(entry)
            self._states.append(self._kv.snapshot())
        return self._states[index]

    def membership(self, index: int) -> tuple[int, Membership]:
        """Return the entry index and value of the membership in effect at `index`."""
        return self._memberships[
            bisect_right(self._memberships, index, key=lambda change: change[0]) - 1
        ]

    def meta(self, index: int, size: int = 0) -> SnapshotMeta:
        """Return the metadata that a snapshot at `index` must have."""
        entry = self.entries[index - 1]
        membership_index, membership = self.membership(index)
        return SnapshotMeta(index, entry.term, entry.time_ms, membership, membership_index, size)
