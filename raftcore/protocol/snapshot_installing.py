"""How a follower installs a snapshot (paper §7, Figure 13).

A snapshot holds only committed entries, and every later leader has them (Leader Completeness,
§5.4.3). So a follower may install it regardless of its sender and term, and an election does not
waste a transfer that took hours. The follower neither acknowledges the snapshot nor applies later
entries until its new log is on disk.
"""

from __future__ import annotations

from raftcore.messages import Snapshot
from raftcore.protocol import follower
from raftcore.state import Node, SnapshotInstall
from raftcore.types import Role


def arrived(node: Node, message: Snapshot) -> bool:
    """Handle a completely received snapshot, and return whether the node will install it."""
    meta, log = message.meta, node.log
    is_current_term = message.term >= node.current_term
    if not is_current_term:
        # "Reply immediately if term < currentTerm" (Figure 13).
        follower.refuse(node, message.leader, message.session)
    elif (message.term, message.leader) != (node.current_term, node.leader):
        node.become_follower(message.term, message.leader)
        # A snapshot does not count as contact with the leader, who may have sent it long ago.
        node.heard_leader_ms = None
    if node.leader_state is not None:
        return False
    wanted = meta.index > log.commit_index
    if wanted and log.holds(meta.index, meta.term):
        # "If existing log entry has same index and term as snapshot's last included entry, retain
        # log entries following it" (Figure 13). The node also keeps the earlier entries, and
        # applies them as usual instead of loading the snapshot.
        log.commit_to(meta.index)
        wanted = False
    if wanted:
        _install(node, message)
    if is_current_term:
        follower.acknowledge(node, message, log.commit_index)
    return wanted


def on_snapshot(node: Node, message: Snapshot) -> None:
    """On a witness, install a snapshot that arrived as an ordinary message, with only its metadata.

    The witness does so even if it never compacts its own log, because the leader no longer has the
    entries.
    """
    if node.config.witness:
        arrived(node, message)


def finish(node: Node) -> None:
    """End the installation once the log and the state machine have both reached the snapshot, so
    that the node may campaign again.
    """
    installing = node.installing
    if installing is None:
        return
    index = installing.meta.index
    if node.log.stable_index >= index and node.apply_state.applied_index >= index:
        node.installing = None
        node.reset_election_timer()


def _install(node: Node, message: Snapshot) -> None:
    # "Discard the entire log" (Figure 13); pending writes to it no longer matter.
    meta, unfinished = message.meta, node.installing
    skipped_from = node.apply_state.offered_index + 1
    if unfinished is not None and not unfinished.handed_out:
        skipped_from = unfinished.skipped_from
    node.log.restore(meta)
    node.apply_state.skip_to(meta.index)
    node.compaction.effects.clear()
    node.clock.observe(meta.time_ms, node.now_ms)
    if node.role is not Role.FOLLOWER:
        # A candidate must abandon its election, because its log has changed since it requested
        # votes.
        node.become_follower(node.current_term, None)
    node.installing = SnapshotInstall(meta, skipped_from)
    node.reset_election_timer()
