"""The effects that the core returns, and the complete list of the driver's duties.

The driver is the program that runs a `RaftCore` and does its I/O. At startup it must:

1. Open the log, and find the snapshot to start from with `storage.starting_point`, which needs to
   know whether this node is a witness. Then call `align`, which resets the log to that snapshot if
   the log does not continue from it.
2. Load the snapshot into the state machine if the state machine is older. A witness has neither.
3. Create the core with the log's `hard_state`. Pass the last index that the state machine has
   applied as `applied_index`. A witness passes the index of the snapshot from step 1, or 0.
4. If `Config.snapshots` is on, call `core.snapshot_taken` with the snapshot from step 1.

After each input or batch of inputs, call `core.take_effects` until it returns an empty list, and
carry out the effects in order:

5. `Persist`, `Compact` and `InstallSnapshot` write to the log, in the order in which they come.
   Several `Persist` effects may share a sync, and a `Compact` may run concurrently with them (see
   `storage.LogStore`).
6. Once a `Persist` or an `InstallSnapshot` is durable, call `core.persisted(ticket)`. Tickets are
   consecutive numbers, and confirming one confirms all earlier ones. Stop the node if a write
   fails. Never retry a failed sync, and never call `persisted` before the sync has returned.
7. Hold an effect with `after=ticket` until that ticket is durable; 0 means no wait. So a vote is
   never sent before it is on disk, while a leader sends entries in parallel with its own write
   (thesis §10.2.1). Messages may be lost, duplicated and reordered, but delivery in order is
   fastest.
8. Pass a message that a peer sent for a `Send` to `core.receive`, and a message that it sent for a
   `SendSnapshot` to `core.snapshot_arrived`. The effect decides this, not the message's type.
9. Apply the `EntryKind.COMMAND` entries of an `Apply`, skip the others, and call
   `core.applied(index)`. A core returns each entry only once. Applying must not fail: a bad command
   is bad on every node, so return an error as its result.
10. Each `core.read_index` yields a `ReadReady` or `ReadRefused`. After `ReadReady`, read the state
    machine at that moment or later.
11. Respond to the client of a proposal. If an `Apply` has the proposal's index and term, return the
    result. If it has that index with another term, the proposal is lost. If an `InstallSnapshot`
    skips the index (see `skipped_from`), the outcome is unknown.

The core requests snapshots only if `Config.snapshots` is enabled, and the setting must then stay
enabled on every member. The driver stores the snapshots, makes each snapshot durable before
reporting it, and always keeps the newest:

12. On `TakeSnapshot`, take a snapshot of the state machine at the effect's index or later, and call
    `core.snapshot_taken` or `core.snapshot_failed`.
13. On `SendSnapshot`, transfer the message and the snapshot that it names to the follower. Call
    `core.snapshot_sent` when everything has arrived, or when you give up. You may give up when
    `RoleChanged` reports that this node is no longer the leader.
14. When a message and its snapshot have arrived completely and the snapshot is durable, call
    `core.snapshot_arrived`. If that returns False, you may delete the snapshot.
15. On `InstallSnapshot`, replace first the log and then the state machine (a witness has none), and
    call `core.applied`. Carry out any later `Apply` only after that.

If an input raises `Refused`, `TypeError` or `ValueError`, the request was at fault and the core is
unchanged. After any other error, such as `InvariantViolation`, do not use the core again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from raftcore.messages import Message, Snapshot
from raftcore.types import Entry, HardState, NodeId, Role, SnapshotMeta


@dataclass(frozen=True, slots=True)
class Persist:
    """Asks the driver to make the hard state and entries durable.

    If the first entry's index is already in the log, the entries replace the log from that index
    on.
    """

    hard_state: HardState | None
    entries: tuple[Entry, ...]
    ticket: int


@dataclass(frozen=True, slots=True)
class Send:
    """Asks the driver to send a message to a member. Delivery need not be reliable."""

    to: NodeId
    message: Message
    after: int


@dataclass(frozen=True, slots=True)
class Apply:
    """Asks the driver to apply committed entries. The entries are consecutive and can be of any
    kind.
    """

    entries: tuple[Entry, ...]
    after: int
    """The ticket to wait for. It is always 0, since the core returns only entries that are already
    durable on this node.
    """


@dataclass(frozen=True, slots=True)
class RoleChanged:
    """Tells the driver that the node's role, its term or the known leader has changed."""

    role: Role
    term: int
    leader: NodeId | None


@dataclass(frozen=True, slots=True)
class ReadReady:
    """Tells the driver that it may serve a linearizable read from the state machine (thesis §6.4).

    The state machine has applied at least `index`, so it reflects every write that was acknowledged
    before the read began. With `Config.early_reads`, the driver must wait for that itself.
    """

    read_id: int
    index: int


ReadRefusal = Literal["no leader", "leader lost", "no answer", "busy", "witness"]


@dataclass(frozen=True, slots=True)
class ReadRefused:
    """Tells the driver that a read cannot be served. It is always safe to retry the read.

    * "no leader": this node knows of no leader.
    * "leader lost": the leader stepped down, or this node now follows a different leader.
    * "no answer": the leader did not respond within an election timeout.
    * "busy": too many reads are waiting.
    * "witness": this node is a witness, and has no data to read.
    """

    read_id: int
    reason: ReadRefusal


@dataclass(frozen=True, slots=True)
class TakeSnapshot:
    """Asks the driver to take a snapshot of the state machine at `index` or later.

    The core asks for one snapshot at a time. `core.snapshot_meta` returns the metadata to store.
    """

    index: int


@dataclass(frozen=True, slots=True)
class Compact:
    """Asks the driver to call `log.compact(meta, through)`, because a snapshot now covers the log
    up to `meta.index`.
    """

    meta: SnapshotMeta
    through: int
    """The last index that the log may drop. The log may already begin after this index. Later
    entries are kept for lagging followers.
    """


@dataclass(frozen=True, slots=True)
class SendSnapshot:
    """Asks the driver to send a snapshot to a follower that needs compacted entries (paper §7).

    The driver opens the snapshot `message.meta` at once, and keeps it until it is sent.
    """

    to: NodeId
    message: Snapshot
    after: int


@dataclass(frozen=True, slots=True)
class InstallSnapshot:
    """Asks the driver to replace the log and the state machine with a received snapshot.

    The driver first calls `log.reset(meta)` and, once that is durable, `core.persisted(ticket)`.
    Then it loads the snapshot into the state machine and calls `core.applied(meta.index)`. If it
    finds at startup that the state machine is older than the log's snapshot, it loads that snapshot
    first.
    """

    meta: SnapshotMeta
    ticket: int
    skipped_from: int
    """The first index that the snapshot skips. No `Apply` will contain the entries from this index
    to `meta.index`. They are committed, but their results are available only from the new state
    machine. If a client is waiting for such an entry, look up the result in the state machine or
    report an unknown outcome.
    """


Effect = (
    Persist
    | Send
    | Apply
    | RoleChanged
    | ReadReady
    | ReadRefused
    | TakeSnapshot
    | Compact
    | SendSnapshot
    | InstallSnapshot
)
