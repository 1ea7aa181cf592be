"""Tracks the membership in force, which is that of the last MEMBERSHIP entry in the log.

"A server always uses the latest configuration in its log, regardless of whether the entry is
committed" (paper §6). So the membership changes when such an entry is appended, and changes back if
the entry is truncated.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.codec import decode_membership
from raftcore.types import Entry, Membership, SnapshotMeta

if TYPE_CHECKING:
    from raftcore.storage.protocol import LogReader


class MembershipHistory:
    """The log's memberships, each with the index at which it came into force."""

    __slots__ = ("_history", "current", "index")

    def __init__(self, first: Membership, index: int = 0) -> None:
        self._history: list[tuple[int, Membership]] = [(index, first)]
        self.current = first
        """The membership in force."""
        self.index = index
        """The index of the entry that holds `current`, or 0 for the bootstrap membership."""

    @classmethod
    def of(cls, reader: LogReader, bootstrap: Membership) -> MembershipHistory:
        """Read the memberships of a log on disk.

        A compacted log starts with its snapshot's membership, and ignores `bootstrap` (paper §7).
        """
        snapshot = reader.snapshot
        if snapshot is None:
            history, covered = cls(bootstrap), 0
        else:
            history, covered = cls.of_snapshot(snapshot), snapshot.index
        for index in reader.membership_indexes():
            if index > covered:
                history.append(reader.entries(index, index, 1)[0])
        if not history.index:
            _check_first(history.current)
        return history

    @classmethod
    def of_snapshot(cls, snapshot: SnapshotMeta) -> MembershipHistory:
        """Return the history of an empty log that begins after this snapshot."""
        return cls(snapshot.membership, snapshot.membership_index)

    @property
    def previous(self) -> Membership:
        """The membership that takes effect again if the current membership's entry is truncated. If
        the history contains only one membership, this is the current membership.
        """
        return self._history[-2 if len(self._history) > 1 else -1][1]

    def append(self, entry: Entry) -> None:
        """Put the membership of a newly appended MEMBERSHIP entry into force."""
        self._history.append((entry.index, decode_membership(entry.data)))
        self.index, self.current = self._history[-1]

    def truncate(self, first: int) -> None:
        """Drop the memberships from index `first` on. The oldest membership always stays."""
        while self._history[-1][0] >= first:
            self._history.pop()
        self.index, self.current = self._history[-1]

    def at(self, index: int) -> tuple[int, Membership]:
        """Return the index and the value of the membership that is in force at `index`."""
        return next(item for item in reversed(self._history) if item[0] <= index)

    def compact(self, index: int) -> None:
        """Drop the memberships that were already superseded at `index`."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            del self._history[0]


def _check_first(membership: Membership) -> None:
    """Validate the bootstrap membership, which comes from the user and may be wrong.

    A membership without voters is valid: such a node waits until a cluster adds it.
    """
    if overlap := membership.voters & membership.learners:
        raise ValueError(f"These nodes are both voters and learners: {', '.join(sorted(overlap))}.")
    if non_members := membership.witnesses - membership.members:
        raise ValueError(f"These witnesses are not members: {', '.join(sorted(non_members))}.")
