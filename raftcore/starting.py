"""Aligns a log with the newest snapshot at startup, before a core is created (paper §7).

A process can crash after a snapshot is durable and before the log records it. The snapshot holds
only committed entries, so it takes precedence if the two disagree. The log keeps its later entries
if they continue from the snapshot.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.types import HardState, SnapshotMeta

if TYPE_CHECKING:
    from raftcore.storage.protocol import LogStore


def align(log: LogStore, newest: SnapshotMeta | None) -> None:
    """Reset the log to the snapshot `newest`, unless the log already continues from that snapshot.

    A driver calls this at startup, before it creates a `RaftCore`. If the state machine is then
    older than `log.snapshot`, the driver must load that snapshot into it.
    """
    if newest is None or (log.snapshot is not None and newest.index <= log.snapshot.index):
        return
    if newest.index <= log.last_index and log.term(newest.index) == newest.term:
        # The log holds the snapshot's last entry. The core compacts the log on `snapshot_taken`.
        return
    if log.hard_state.current_term < newest.term:
        # This node never saw the snapshot's term, so it cannot have voted in that term.
        log.append(HardState(newest.term), ())
        log.sync()
    log.reset(newest)
    log.sync()
