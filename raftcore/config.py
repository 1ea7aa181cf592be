"""Settings of the core."""

from __future__ import annotations

from dataclasses import dataclass, fields

from raftcore.types import NodeId, is_node_id

MIB = 1024 * 1024

_TYPES: dict[object, tuple[type, ...]] = {"int": (int,), "bool": (bool,), "float": (int, float)}
"""The Python types that a setting accepts, by the setting's annotation."""


@dataclass(frozen=True, slots=True)
class Config:
    """The settings of one node. Timeouts and limits may differ between nodes."""

    node_id: NodeId

    election_timeout_ms: int = 1000
    """How long a follower waits without hearing from a leader before it campaigns. Each actual
    timeout is drawn at random between this value and twice this value (paper §5.2).
    """

    heartbeat_ms: int = 150
    """The time between heartbeats. Keep it well below the election timeout, so that one lost
    heartbeat does not cause an election.
    """

    append_bytes_max: int = MIB
    """Maximum size of the entries in one AppendEntries. A larger entry is sent in a message of its
    own.
    """

    inflight_max: int = 64
    """Maximum number of unacknowledged AppendEntries messages per follower. The same limit
    applies to a node's unconfirmed `ReadIndex` requests or rounds of heartbeats for reads.
    """

    inflight_bytes_max: int = 8 * MIB
    """Maximum number of unacknowledged bytes per follower. One message is always allowed,
    regardless of its size.
    """

    uncommitted_bytes_max: int = 64 * MIB
    """Maximum size of the uncommitted entries. Beyond it, the leader rejects proposals as busy."""

    apply_bytes_max: int = 16 * MIB
    """Maximum size of the entries that the driver has received in `Apply` effects but not yet
    reported as applied.
    """

    cache_bytes_max: int = 16 * MIB
    """Maximum size of the cache of recent entries, which exists so that replication seldom reads
    the disk. Entries that are not yet durable, committed and applied stay in memory regardless of
    this limit.
    """

    write_stall_ms: int = 10_000
    """A leader steps down when its disk has not finished a write for this long. Otherwise its
    heartbeats would prevent the election of a node that can write.
    """

    priority: int = 1
    """How strongly this node is preferred as leader. Nodes with a higher priority campaign sooner,
    and a leader transfers leadership to them. A node with priority 0 campaigns only after several
    election timeouts without a leader. It must campaign eventually, because its log may be the
    longest, and then no other node can get its vote.
    """

    witness: bool = False
    """Whether this node is a witness, which votes and stores each entry's index and term, but
    stores no command data and never leads. If the membership names the node as a witness, set this
    before the first start and never change it.
    """

    commit_stall_ms: int = 60_000
    """A leader steps down when, for this long, nothing commits and its followers answer heartbeats
    but accept no entries, which suggests that the network drops its entries. The value must exceed
    the time needed to send the largest entry. 0 disables the check.
    """

    reads_max: int = 16_384
    """Maximum number of pending reads on this node. Further reads are rejected as busy."""

    lease_reads: bool = False
    """Whether to serve reads from a lease instead of a round of heartbeats (thesis §6.4.1).

    Reads then depend on clocks. They can be stale if the rates of two clocks differ by more than
    `clock_drift`, if a clock stops while its machine is suspended, or if the driver passes a time
    that it read before it received the read request. Every member needs this setting and the same
    `election_timeout_ms`. Otherwise a voter could break its promise not to vote for another node,
    for example after a restart.
    """

    clock_drift: float = 0.1
    """How much the rates of two members' clocks may differ, as a fraction. A lease lasts
    `election_timeout_ms / (1 + clock_drift)` from the time at which the leader sent the heartbeats
    that renewed it.
    """

    snapshots: bool = False
    """Whether the driver takes, sends and installs snapshots (paper §7) when the core requests it.
    Without snapshots, the log is never compacted. Enable this on all members or on none, and never
    disable it again, because a follower that needs compacted entries can catch up only from a
    snapshot. A witness that needs compacted entries receives an `InstallSnapshot` even if this
    setting is off.
    """

    snapshot_log_bytes: int = 64 * MIB
    """Number of bytes of applied entries after which the core requests a snapshot. If this is 0,
    the driver alone decides when to take snapshots.
    """

    snapshot_trailing_entries: int = 5_000
    """How many entries before a snapshot the log keeps, so that a follower that is slightly behind
    gets entries instead of the whole snapshot.
    """

    gather_ms: int = 0
    """How long a leader may delay messages that no commit depends on: updates of the commit index,
    and entries for followers outside the fastest majority. Those followers then write and apply
    entries in batches, up to this much later. `RaftCore.hurry` exempts a member, and a member's
    read gets the entries that it needs at once. The heartbeats that confirm the leader's reads are
    likewise delayed for followers outside the fastest majority. A value of 0 disables the delay.
    """

    early_reads: bool = False
    """Whether `ReadReady` arrives as soon as its index is committed and durable on this node. The
    driver must then wait until it has applied every entry up to that index that affects the read.
    """

    def __post_init__(self) -> None:
        if not is_node_id(self.node_id):
            raise ValueError(f"node_id ({self.node_id!r}) must be a string of 1 to 255 characters.")
        self._check_types()
        self._check_ranges()

    def _check_types(self) -> None:
        for field in fields(self)[1:]:
            value = getattr(self, field.name)
            if type(value) not in _TYPES[field.type]:
                raise TypeError(f"{field.name} ({value!r}) must be of type {field.type}.")

    def _check_ranges(self) -> None:
        if not 0 < self.heartbeat_ms * 2 <= self.election_timeout_ms:
            raise ValueError(
                f"heartbeat_ms ({self.heartbeat_ms}) must be positive and at most half of "
                f"election_timeout_ms ({self.election_timeout_ms})."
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
                raise ValueError(f"{name} must be positive.")
        for name in (
            "priority",
            "gather_ms",
            "commit_stall_ms",
            "snapshot_log_bytes",
            "snapshot_trailing_entries",
        ):
            if getattr(self, name) < 0:
                raise ValueError(f"{name} ({getattr(self, name)}) must not be negative.")
        if not 0 <= self.clock_drift < 1:
            raise ValueError(
                f"clock_drift ({self.clock_drift}) must be at least 0 and less than 1."
            )
