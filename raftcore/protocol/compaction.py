"""Decides when a node takes a snapshot, and which entries its log may then drop (paper §7).

"Each server takes snapshots independently, covering just the committed entries in its log." The
core counts the bytes of applied entries, and asks the driver for one snapshot at a time. After a
failure it asks again later. It also asks if the newest snapshot is corrupt, which it infers when
the state machine starts from an older snapshot.

The log keeps some entries before the snapshot for followers that are slightly behind. While a
snapshot is being sent to a follower, the log keeps all entries after that snapshot, since the
follower would otherwise need another.
"""

from __future__ import annotations

from dataclasses import replace

from raftcore.effects import Compact, TakeSnapshot
from raftcore.errors import InvariantViolation
from raftcore.state import Node
from raftcore.types import SnapshotMeta

_RETRY_TIMEOUTS = 10
"""Number of election timeouts that the core waits before it retries a failed snapshot."""


def start(node: Node) -> None:
    """At startup, measure the log since the newest snapshot, and record whether that snapshot
    failed to load.
    """
    if node.config.snapshots:
        node.apply_state.measure(node.log)
        if node.apply_state.applied_index < node.log.snapshot_index:
            node.compaction.unusable_index = node.log.snapshot_index


def ask(node: Node) -> None:
    """Request a snapshot if the log has grown enough, or if the newest snapshot is corrupt."""
    config, compaction, apply_state = node.config, node.compaction, node.apply_state
    if not config.snapshots or not config.snapshot_log_bytes or compaction.asked:
        return
    covered = node.log.snapshot_index
    # Replace a corrupt snapshot only at a later index. Otherwise the new snapshot would have the
    # same name.
    must_replace = 0 < covered == compaction.unusable_index < apply_state.applied_index
    is_due = apply_state.bytes_since_snapshot > config.snapshot_log_bytes or must_replace
    if not is_due or node.now_ms < compaction.due_ms:
        return
    if config.witness:
        # A witness has no state: the metadata is the whole snapshot.
        _compact(node, node.log.meta(apply_state.applied_index))
    else:
        compaction.asked = True
        compaction.effects.append(TakeSnapshot(apply_state.applied_index))


def taken(node: Node, meta: SnapshotMeta, through: int | None) -> None:
    """Compact the log for a durable snapshot, keeping any entries after `through`."""
    if not node.config.snapshots:
        raise ValueError(
            "A snapshot was taken, but Config.snapshots is off. Switch it on: once a log was "
            "compacted, it has to stay on."
        )
    node.compaction.asked = False
    if meta.index <= node.log.snapshot_index:
        # The driver has since installed a newer snapshot, or has already reported this snapshot.
        return
    if meta.index > node.apply_state.offered_index:
        raise InvariantViolation(
            f"A snapshot at {meta.index}, but {node.apply_state.offered_index} handed out."
        )
    _compact(node, meta, through)


def failed(node: Node) -> None:
    """Record that the driver could not take a snapshot, and schedule the next attempt."""
    node.compaction.asked = False
    node.compaction.due_ms = node.now_ms + _RETRY_TIMEOUTS * node.config.election_timeout_ms


def _compact(node: Node, meta: SnapshotMeta, through_max: int | None = None) -> None:
    through = max(0, meta.index - node.config.snapshot_trailing_entries)
    if through_max is not None:
        through = min(through, through_max)
    if node.leader_state is not None:
        for progress in node.leader_state.progress.values():
            if progress.awaits_snapshot and progress.in_contact(node.now_ms, node.config):
                through = min(through, progress.snapshot_index)
    node.log.compact(meta, through)
    node.apply_state.measure(node.log)
    node.compaction.effects.append(Compact(meta, through))


def meta_of(node: Node, index: int, size: int) -> SnapshotMeta | None:
    """Return the metadata for a snapshot at `index`, or None if a newer snapshot exists."""
    if index > node.apply_state.offered_index:
        raise InvariantViolation(
            f"{index} applied, but {node.apply_state.offered_index} handed out"
        )
    newest = node.log.snapshot
    if newest is not None and index == newest.index:
        return newest
    if index <= node.log.snapshot_index:
        return None
    return replace(node.log.meta(index), size=size)
