"""The protocol's basic types: entries, hard state, memberships and snapshot metadata.

All of them are immutable and independent of disks, sockets and clocks. They have the names that the
Raft paper uses (Ongaro and Ousterhout, 2014).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from operator import attrgetter

NodeId = str
"""A member's name, unique for the life of the cluster and never reused (thesis §4.1)."""

NODE_ID_CHARACTERS_MAX = 255
_SURROGATES = re.compile("[\ud800-\udfff]")
"""Matches surrogate code points, which UTF-8 cannot encode."""


def is_node_id(value: object) -> bool:
    """Return whether `value` is a valid node id: 1 to 255 characters that UTF-8 can encode."""
    if not isinstance(value, str) or not 0 < len(value) <= NODE_ID_CHARACTERS_MAX:
        return False
    return _SURROGATES.search(value) is None


class Role(IntEnum):
    """A node's current role in the protocol (paper, Figure 4)."""

    FOLLOWER = 1
    PRE_CANDIDATE = 2
    CANDIDATE = 3
    LEADER = 4


class EntryKind(IntEnum):
    """The meaning of an entry's data. The numbers are part of the log format."""

    COMMAND = 1
    """Opaque bytes for the state machine."""
    NOOP = 2
    """An empty entry, which a new leader appends so that entries of earlier terms can commit (paper
    §5.4.2, §8).
    """
    MEMBERSHIP = 3
    """An encoded `Membership`, which takes effect as soon as it is appended (paper §6)."""
    WITNESSED = 4
    """A command with its data removed, which is the form in which a witness stores commands."""


@dataclass(frozen=True, slots=True)
class Entry:
    """One log entry, which its index and term identify uniquely (Log Matching, paper §5.3)."""

    index: int
    """The entry's position in the log. The first entry has index 1."""
    term: int
    """The term of the leader that appended the entry."""
    kind: EntryKind
    time_ms: int
    """The cluster time at which the leader appended the entry. Cluster time is a counter that never
    decreases along the log; it is not wall-clock time.
    """
    data: bytes


_COLUMNS = attrgetter("term", "kind", "time_ms", "data")


def columns(
    entries: Sequence[Entry],
) -> tuple[Sequence[int], bytes, Sequence[int], Sequence[bytes]]:
    """Split entries into columns of terms, kinds, times and data, as messages and the log store
    them.
    """
    if not entries:
        return (), b"", (), ()
    terms, kinds, times_ms, data = zip(*map(_COLUMNS, entries), strict=True)
    return terms, bytes(kinds), times_ms, data


def data_bytes(entries: Iterable[Entry]) -> int:
    """Return the total size of the entries' data."""
    size = 0
    for entry in entries:
        size += len(entry.data)
    return size


@dataclass(frozen=True, slots=True)
class HardState:
    """The state that must be on disk before a node sends a message that depends on it (paper,
    Figure 2).
    """

    current_term: int = 0
    voted_for: NodeId | None = None
    commit_index: int = field(default=0, compare=False)
    """A lower bound on the commit index, which is written with every membership change. After a
    restart, the state machine can apply the log up to this index without a leader. This matters
    because the node may need to reach the new members before a leader can be elected.
    """


@dataclass(frozen=True, slots=True)
class Membership:
    """The members of the cluster, which the paper calls the configuration (§6).

    No node is both a voter and a learner. `learners_next` and `witnesses` name only current
    members, and `removed` names only former members.
    """

    voters: frozenset[NodeId]
    learners: frozenset[NodeId] = frozenset()
    """The members that receive all entries but count towards no majority (thesis §4.2.1)."""
    voters_outgoing: frozenset[NodeId] = frozenset()
    """The old voters while a joint configuration is in force (paper §6); empty otherwise."""
    learners_next: frozenset[NodeId] = frozenset()
    """The outgoing voters that become learners when the joint configuration ends."""
    witnesses: frozenset[NodeId] = frozenset()
    """The members that store no command data. A member never starts or stops being a witness."""
    auto_leave: bool = False
    """Whether the leader ends the joint configuration automatically as soon as it is committed."""
    removed: frozenset[NodeId] = frozenset()
    """The ids of former members. They can never rejoin, because an id identifies exactly one log
    and one vote.
    """

    def __post_init__(self) -> None:
        for ids in (
            self.voters,
            self.learners,
            self.voters_outgoing,
            self.learners_next,
            self.witnesses,
            self.removed,
        ):
            if not isinstance(ids, frozenset):
                raise TypeError(
                    f"The fields of a Membership must be frozensets of ids, not {ids!r}."
                )
            for name in ids:
                if not is_node_id(name):
                    raise ValueError(
                        f"{name!r} is not a valid node id. Use a string of 1 to 255 characters."
                    )

    @property
    def joint(self) -> bool:
        """Whether this is a joint configuration, which needs majorities of old and new voters."""
        return bool(self.voters_outgoing)

    @property
    def members(self) -> frozenset[NodeId]:
        """All voters, outgoing voters and learners."""
        return self.voters | self.learners | self.voters_outgoing


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """The metadata of a snapshot, which replaces the committed log up to `index` (paper §7)."""

    index: int
    """The index of the last entry that the snapshot replaces ("last included index")."""
    term: int
    """The term of the entry at `index` ("last included term"), which the consistency check for the
    next entry needs.
    """
    time_ms: int
    """The cluster time of the entry at `index`. Cluster time continues from this value."""
    membership: Membership
    """The membership in force at `index` ("the latest configuration in the log as of last included
    index"). A log that begins after the snapshot starts with this membership.
    """
    membership_index: int = 0
    """The index of the entry that held `membership`, or 0 for the bootstrap membership."""
    size: int = 0
    """The snapshot's size in bytes, as stored and sent. A witness has no state, so its snapshots
    have size 0.
    """
