"""Describes the replicas beneath a node in a size that does not depend on their number.

A `Branch` counts all of them and lists a few. Each replica makes its own from those of the
replicas that follow it, so no node hears from more than its own.
"""

from __future__ import annotations

import heapq
import itertools
from typing import TYPE_CHECKING

from raftdjango.wire.tree_pb2 import Branch

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.wire.status import ReplicasStatus, TreeRow

LISTED_MAX = 20
"""The most replicas that a branch lists."""


def add_branches(top: Branch, branches: Sequence[Branch]) -> None:
    """Count the replicas of `branches` in `top`, and list those that matter most.

    These are the ones with a problem, with the way to them, and then those nearest to the top.
    """
    if not branches:
        return
    top.replicas = sum(1 + each.replicas for each in branches)
    top.behind = sum(bool(each.problem) + each.behind for each in branches)
    top.lag_max = max(max(each.lag, each.lag_max) for each in branches)
    waiting: list[tuple[int, str, int, int, Branch, Branch]] = []
    order = itertools.count()

    def offer(found: Iterable[Branch], depth: int, source: Branch) -> None:
        for each in found:
            urgency = -depth if each.problem or each.behind else depth
            heapq.heappush(waiting, (urgency, each.name, next(order), depth, each, source))

    offer(branches, 1, top)
    for _ in range(LISTED_MAX):
        if not waiting:
            break
        *_, depth, branch, source = heapq.heappop(waiting)
        listed = source.branches.add()
        listed.CopyFrom(branch)
        listed.ClearField("branches")
        offer(branch.branches, depth + 1, listed)


def describe_tree(members: Sequence[Branch]) -> ReplicasStatus:
    """Return `replicas` of the status, given the branch of each member."""
    feeding = [each for each in members if each.replicas]
    return {
        "count": sum(each.replicas for each in feeding),
        "behind": sum(each.behind for each in feeding),
        "lag_max": max((each.lag_max for each in feeding), default=0),
        "tree": list(_rows(feeding, None, 0)),
    }


def _rows(branches: Iterable[Branch], source: str | None, depth: int) -> Iterator[TreeRow]:
    for branch in sorted(branches, key=lambda each: each.name):
        yield {
            "id": branch.name,
            "address": branch.url,
            "source": source,
            "depth": depth,
            "lag": branch.lag,
            "problem": branch.problem,
            "replicas": branch.replicas,
            "unlisted": branch.replicas - sum(1 + each.replicas for each in branch.branches),
        }
        yield from _rows(branch.branches, branch.name, depth + 1)
