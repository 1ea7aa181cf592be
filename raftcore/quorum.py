"""Majority arithmetic for elections and commitment.

While a joint configuration is in force, agreement needs separate majorities of the old and the new
voters (paper §6), which this module calls the two halves. Learners never count. The functions
compute everything from their arguments, because a stored quorum could be outdated.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from enum import Enum

from raftcore.types import Membership, NodeId


class VoteResult(Enum):
    """The outcome of an election, given the votes so far."""

    PENDING = 1
    WON = 2
    LOST = 3


def is_voter(membership: Membership, node_id: NodeId) -> bool:
    """Return whether the node is a voter, which includes the outgoing voters of a joint
    configuration.
    """
    return node_id in membership.voters or node_id in membership.voters_outgoing


def voters(membership: Membership) -> frozenset[NodeId]:
    """Return all voters, including the outgoing voters of a joint configuration."""
    return membership.voters | membership.voters_outgoing


def halves(membership: Membership) -> list[frozenset[NodeId]]:
    """Return each set of voters that must supply a majority: two sets in a joint configuration, and
    otherwise one.
    """
    return [half for half in (membership.voters, membership.voters_outgoing) if half]


def majority(size: int) -> int:
    """Return the smallest number that is more than half of `size`."""
    return size // 2 + 1


def is_quorum(membership: Membership, node_ids: set[NodeId]) -> bool:
    """Return whether these nodes include a majority of each half."""
    voters, outgoing = membership.voters, membership.voters_outgoing
    return len(voters & node_ids) >= majority(len(voters)) and (
        not outgoing or len(outgoing & node_ids) >= majority(len(outgoing))
    )


def reached(membership: Membership, value_of: Callable[[NodeId], int]) -> int:
    """Return the greatest value that a quorum of voters has reached or exceeded.

    For example, if `value_of` returns match indexes, the result is the last index that a quorum
    holds.
    """
    if not membership.voters_outgoing:
        return _majority_value(map(value_of, membership.voters))
    return min(_majority_value(map(value_of, half)) for half in halves(membership))


def vote_result(membership: Membership, votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return whether these votes win the election, lose it or leave it undecided."""
    results = [_half_result(half, votes) for half in halves(membership)]
    if VoteResult.LOST in results:
        return VoteResult.LOST
    if VoteResult.PENDING in results:
        return VoteResult.PENDING
    return VoteResult.WON


def _majority_value(values: Iterable[int]) -> int:
    # In descending order, the value at position n // 2 and those before it form a majority.
    ordered = sorted(values, reverse=True)
    return ordered[len(ordered) // 2]


def _half_result(half: frozenset[NodeId], votes: Mapping[NodeId, bool]) -> VoteResult:
    needed = majority(len(half))
    granted = sum(votes.get(voter) is True for voter in half)
    denied = sum(votes.get(voter) is False for voter in half)
    if granted >= needed:
        return VoteResult.WON
    return VoteResult.LOST if denied > len(half) - needed else VoteResult.PENDING
