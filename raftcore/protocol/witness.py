"""Voters that store no data, for two machines and a small third.

A witness stores index and term of every entry, so its vote and its copy mean the same as any
voter's: it votes only for nodes that have every entry it knows.  It cannot pass on data, so it
never leads, and witnesses are never a majority (`changes`).  So in any majority one voter has the
data, and only a node with all of the data can win an election.

This alone is not enough.  If the leader tells the witness of an entry that only the leader holds,
and then dies, no remaining node can win the witness's vote.  So as long as the other voters with
data work, the witness learns of an entry only after they have agreed on it without the witness, and
any single failure leaves a node that can lead.  If they have not agreed for an election timeout,
the leader needs the witness's vote and tells it everything.

From then until the silent voter has caught up, its partner must not fail.  That would be the second
failure: it loses nothing, but no node can write until the partner is back.
"""

from __future__ import annotations

from raftcore import quorum
from raftcore.errors import InvariantViolation
from raftcore.state import Leading, Node
from raftcore.state.log import RaftLog
from raftcore.types import Entry, EntryKind, Membership, NodeId


def without_data(entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    """What a witness stores.  Memberships stay complete: it must know the voters."""
    return tuple(
        Entry(entry.index, entry.term, EntryKind.WITNESSED, entry.time_ms, b"")
        if entry.kind is EntryKind.COMMAND
        else entry
        for entry in entries
    )


def keeps(node: Node, entries: tuple[Entry, ...]) -> tuple[Entry, ...] | None:
    """What this node stores of the entries that it was sent; None if it must not take them.

    Its own setting decides, not the leader's idea of it.
    """
    if node.config.witness:
        return without_data(entries)
    for entry in entries:
        if entry.kind is EntryKind.WITNESSED:
            return None
    return entries


def check_start(log: RaftLog, node_id: NodeId, *, witness: bool) -> None:
    """Refuse to use a log without data as one with data, and the reverse."""
    membership = log.membership
    if any(
        len(half & membership.witnesses) >= quorum.majority(len(half))
        for half in quorum.halves(membership)
    ):
        raise ValueError("Witnesses are a majority of the voters.")
    if node_id in membership.members and witness is not (node_id in membership.witnesses):
        kind = "a witness" if witness else "no witness"
        raise InvariantViolation(
            f"{node_id} is set up as {kind}, but its log says otherwise: what it is in this it "
            "stays. Undo the setting, or let the machine come back as a new member, with a new "
            "node id and empty files."
        )


def limit(node: Node, leading: Leading) -> int:
    """The last entry that witnesses may learn of.

    Always one on the disk of a voter with data.  Otherwise the leader's crash could lose it, or the
    leader's removal from the voters, and then no node could win the witness's vote.
    """
    membership, log = node.membership, node.log

    def held(member: NodeId) -> int:
        if member in membership.witnesses:
            return 0
        return log.stable_index if member == node.node_id else leading.progress[member].match_index

    safe = max(map(held, quorum.voters(membership)))
    if not _can_do_without(membership):
        return safe
    agreed = quorum.reached(membership, held)
    waited_ms = node.now_ms - leading.agreed_since_ms
    in_time = waited_ms < node.config.election_timeout_ms
    if agreed >= leading.agreed_next:
        leading.witnesses_needed = leading.witnesses_needed and not in_time
        leading.agreed_next, leading.agreed_since_ms = log.last_index, node.now_ms
    elif not in_time:
        leading.witnesses_needed = True
    return safe if leading.witnesses_needed else agreed


def _can_do_without(membership: Membership) -> bool:
    return all(
        len(half - membership.witnesses) >= quorum.majority(len(half))
        for half in quorum.halves(membership)
    )
