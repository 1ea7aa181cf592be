"""Witnesses: voters that store no data, so that two machines and a small third can form a cluster.

A witness stores the index and term of every entry, so its vote and its acknowledgement mean the
same as any voter's: it votes only for nodes that have every entry in the witness's log. It cannot
replicate data, so it never leads, and `changes` never lets witnesses form a majority. So every
majority includes a voter with the data, and only a node with all of the data can win an election.

That is safe, but does not keep the cluster available. If the leader sends the witness an entry that
only the leader holds, and then fails, no remaining node can win the witness's vote. So while the
voters with data are working, the witness learns of an entry only after they have formed a quorum
for it by themselves. Any single failure then leaves a node that can lead. If they form no quorum
for an election timeout, and the witness still answers, the leader needs the witness in order to
commit, and sends it all entries that are durable on some voter.

From then until the silent voter has caught up, the other voter with data must not fail. That second
failure would lose no data, but no node could write until that voter is back.
"""

from __future__ import annotations

from raftcore import quorum
from raftcore.errors import InvariantViolation
from raftcore.state import LeaderState, Node
from raftcore.state.log import RaftLog
from raftcore.types import Entry, EntryKind, Membership, NodeId


def without_data(entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    """Return the entries with the data of commands removed. Memberships stay complete, since a
    witness must know the voters.
    """
    return tuple(
        Entry(entry.index, entry.term, EntryKind.WITNESSED, entry.time_ms, b"")
        if entry.kind is EntryKind.COMMAND
        else entry
        for entry in entries
    )


def entries_to_store(node: Node, entries: tuple[Entry, ...]) -> tuple[Entry, ...] | None:
    """Return received entries in the form in which this node stores them.

    The node's own `Config.witness` decides, not the leader's membership. Return None if the node
    stores data but the leader has sent entries without it.
    """
    if node.config.witness:
        return without_data(entries)
    for entry in entries:
        if entry.kind is EntryKind.WITNESSED:
            return None
    return entries


def check_start(log: RaftLog, node_id: NodeId, *, witness: bool) -> None:
    """At startup, raise an error if the log's membership contradicts the `witness` setting, or has
    a majority of witnesses.
    """
    membership = log.membership
    if any(
        len(half & membership.witnesses) >= quorum.majority(len(half))
        for half in quorum.halves(membership)
    ):
        raise ValueError("Witnesses must not be a majority of the voters.")
    if node_id in membership.members and witness is not (node_id in membership.witnesses):
        kind = "a witness" if witness else "a regular member"
        raise InvariantViolation(
            f"Node {node_id} is configured as {kind}, but the membership in its log disagrees. "
            "A member cannot start or stop being a witness. Revert the setting, or add the "
            "machine as a new member, with a new node id and an empty data directory."
        )


def index_limit(node: Node, leader_state: LeaderState) -> int:
    """Return the last index that the leader may send to witnesses.

    That entry is always on the disk of a voter with data. Otherwise the leader's crash, or its
    removal from the voters, could lose the entry, and then no node could win a witness's vote.
    """
    membership, log = node.membership, node.log

    def held(member: NodeId) -> int:
        if member in membership.witnesses:
            return 0
        return (
            log.stable_index
            if member == node.node_id
            else leader_state.progress[member].match_index
        )

    safe = max(map(held, quorum.voters(membership)))
    if not _has_quorum_without_witnesses(membership):
        return safe
    agreed = quorum.reached(membership, held)
    deadline_ms = leader_state.agreed_since_ms + node.config.election_timeout_ms
    in_time = node.now_ms < deadline_ms
    if agreed >= leader_state.agreed_next:
        leader_state.witnesses_needed = leader_state.witnesses_needed and not in_time
        leader_state.agreed_next, leader_state.agreed_since_ms = log.last_index, node.now_ms
    elif _witness_answered_since(node, leader_state, deadline_ms):
        leader_state.witnesses_needed = True
    return safe if leader_state.witnesses_needed else agreed


def _witness_answered_since(node: Node, leader_state: LeaderState, time_ms: int) -> bool:
    """Return whether a witness's answer shows that the leader could still receive at `time_ms`.

    A leader that hears nobody is itself the failed node, and must leave the others able to elect.
    """
    return any(
        progress.heard_ms is not None and progress.heard_ms >= time_ms
        for member, progress in leader_state.progress.items()
        if member in node.membership.witnesses
    )


def _has_quorum_without_witnesses(membership: Membership) -> bool:
    return all(
        len(half - membership.witnesses) >= quorum.majority(len(half))
        for half in quorum.halves(membership)
    )
