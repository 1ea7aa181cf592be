"""Network faults for the lock tests."""

from __future__ import annotations

from copy import deepcopy

from raftcore.messages import AppendEntries, Heartbeat, PreVote, RequestVote
from raftdjango.formats.wire.peer_pb2 import LockMessage
from tests.raftdjango.node.write_lock.workers import MOMENT_S

ELECTION_S_MAX = 30


def is_lock_message(item, *kinds: int) -> bool:
    """Return whether an item is a lock message and, if `kinds` are given, has one of them."""
    return type(item) is LockMessage and (not kinds or item.kind in kinds)


def silence(cluster, name: str) -> None:
    """Drop every item that this node sends."""
    cluster.network.lose(lambda sender, to, item: sender == name)


def hold_back(cluster, is_late) -> list[tuple]:
    """Withhold the items that match `is_late(sender, to, item)` in the returned list."""
    late = []

    def is_lost(sender, to, item) -> bool:
        if is_kept := is_late(sender, to, item):
            late.append((sender, to, deepcopy(item)))  # The sender may modify the item.
        return is_kept

    cluster.network.lose(is_lost)
    return late


def deliver(cluster, late: list[tuple]) -> None:
    for delivery in late:
        cluster.network.send(*delivery)
    cluster.pass_time(MOMENT_S)


def overhear(cluster, kind: type = LockMessage) -> list:
    """Deliver every item, and collect the items of one type in the returned list."""
    said = []

    def carry(sender, to, item):
        if type(item) is kind:
            said.append(deepcopy(item))
        return item

    cluster.network.carry = carry
    return said


def elect(cluster, *candidates: str, unaware: str = "") -> None:
    """Make one of the candidates win the next election, and return shortly afterward.

    This clears all network faults, except that `unaware` stays partitioned until `heal()`.
    """
    term = max(cluster.status(name)["term"] for name in cluster.running)
    network = cluster.network
    carry = cluster.network.carry

    def is_unheard(sender, to, item) -> bool:
        return unaware in (sender, to)

    def until_elected(sender, to, item):
        is_leaders = type(item) in (AppendEntries, Heartbeat)
        if is_leaders and item.term > term:
            network.lose(is_unheard)
            return network.carry(sender, to, item)
        is_rivals = type(item) in (PreVote, RequestVote) and sender not in candidates
        is_to_unaware = to == unaware and type(item) in (PreVote, RequestVote)
        return None if is_leaders or is_rivals or is_to_unaware else carry(sender, to, item)

    network.carry = until_elected
    began = cluster.now
    while network.carry is until_elected:  # `wait_until` polls too slowly for this.
        assert cluster.now - began < ELECTION_S_MAX, f"none of {candidates} is elected"
        cluster.pass_time(0.005)
    cluster.pass_time(MOMENT_S)
