"""Settings of the core."""

from __future__ import annotations

from dataclasses import dataclass, fields

from raftcore.types import NodeId, is_node_id

MIB = 1024 * 1024

_TYPES: dict[object, tuple[type, ...]] = {"int": (int,), "bool": (bool,), "float": (int, float)}
"""Of settings, by their annotation."""


@dataclass(frozen=True, slots=True)
class Config:
    """One node's settings.  Times and limits may differ between nodes."""

    node_id: NodeId

    election_timeout_ms: int = 1000
    """Without a leader for this long, a follower campaigns.  Each timeout is drawn between this and
    twice this (paper §5.2)."""

    heartbeat_ms: int = 150
    """Time between heartbeats.  Keep it well below the election timeout, so that one may get
    lost."""

    append_bytes_max: int = MIB
    """Bytes of entries per AppendEntries.  A larger entry travels alone."""

    inflight_max: int = 64
    """Unanswered AppendEntries to one follower."""

    inflight_bytes_max: int = 8 * MIB
    """Their bytes.  One message is always allowed."""

    uncommitted_bytes_max: int = 64 * MIB
    """Bytes of entries that wait for commitment, before the leader refuses proposals as busy."""

    apply_bytes_max: int = 16 * MIB
    """Bytes of entries given out to be applied and not yet reported as applied."""

    cache_bytes_max: int = 16 * MIB
    """Bytes of recent entries kept in memory beyond the necessary ones, so that replication seldom
    reads the disk."""

    write_stall_ms: int = 10_000
    """A leader steps down when its disk has not finished a write for this long.  Its heartbeats
    would prevent the election of a node that can write."""

    priority: int = 1
    """How much this node should lead.  Nodes with a higher priority campaign sooner, and a leader
    hands over to them.  With 0 a node campaigns only after several election timeouts without a
    leader: it votes, so its log may be the longest, and then no other node can be elected."""

    witness: bool = False
    """This node stores no data and never leads: it votes, and knows index and term of entries.  Set
    it before the first start, for ever, if the membership names the node as a witness."""

    commit_stall_ms: int = 60_000
    """A leader steps down when for this long its followers answer heartbeats but take no entries,
    and nothing is committed: its entries may not get through.  Must be longer than the largest
    entry travels.  0: never."""

    reads_max: int = 16_384
    """Reads that may wait on this node, before it refuses more as busy."""

    lease_reads: bool = False
    """Answer reads from a lease instead of a round of heartbeats (thesis §6.4.1).

    Reads then depend on clocks.  They can be stale if the rates of two clocks differ by more than
    `clock_drift`, if a clock stops while its machine is suspended, or if the driver passes a time
    that it read before it received the question.  Every member needs this setting and the same
    `election_timeout_ms`: only then do voters keep their promise, also after a restart, not to vote
    for another node.
    """

    clock_drift: float = 0.1
    """How much the rates of two members' clocks may differ, as a fraction.  A lease lasts
    `election_timeout_ms / (1 + clock_drift)` from the sending of its heartbeats."""

    snapshots: bool = False
    """The driver takes, sends and installs snapshots (paper §7) when the core asks.  Without them
    the log is never compacted.  Set it on all members or none, and never switch it off: other nodes
    cannot send compacted entries.  A witness that needs compacted entries gets an `InstallSnapshot`
    even without it."""

    snapshot_log_bytes: int = 64 * MIB
    """The core asks for a snapshot after this many bytes of applied entries.  0: never; the driver
    takes one when it likes."""

    snapshot_trailing_entries: int = 5_000
    """Entries before a snapshot that the log keeps, so that a follower slightly behind gets entries
    instead of the whole state."""

    gather_ms: int = 0
    """How long a leader may hold back what no commit waits for: the commit index, and entries for
    followers beyond the quickest majority.  Followers then write and apply several entries at once,
    up to this much later.  `RaftCore.hurry` exempts a member.  0: all is sent at once."""

    def __post_init__(self) -> None:
        if not is_node_id(self.node_id):
            raise ValueError(f"node_id ({self.node_id!r}) is no text of 1 to 255 characters")
        for field in fields(self)[1:]:
            value = getattr(self, field.name)
            if type(value) not in _TYPES[field.type]:
                raise TypeError(f"{field.name} ({value!r}) has to be {field.type}")
        if not 0 < self.heartbeat_ms * 2 <= self.election_timeout_ms:
            raise ValueError(
                f"heartbeat_ms ({self.heartbeat_ms}) must be positive and at most half of "
                f"election_timeout_ms ({self.election_timeout_ms})"
            )
        for name in (
            "append_bytes_max",
            "inflight_max",
            "inflight_bytes_max",
            "uncommitted_bytes_max",
            "apply_bytes_max",
            "cache_bytes_max",
            "write_stall_ms",
            "reads_max",
        ):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be positive")
        for name in (
            "priority",
            "gather_ms",
            "commit_stall_ms",
            "snapshot_log_bytes",
            "snapshot_trailing_entries",
        ):
            if getattr(self, name) < 0:
                raise ValueError(f"{name} ({getattr(self, name)}) must not be negative")
        if not 0 <= self.clock_drift < 1:
            raise ValueError(f"clock_drift ({self.clock_drift}) must be at least 0 and below 1")
