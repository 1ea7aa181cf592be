"""Summarize a node's subtree in a message whose size does not depend on the number of replicas.

A `Branch` counts all replicas in the subtree but lists only a few. Each node builds its branch from
the branches of its children, so no node needs reports from further down the tree.
"""

from __future__ import annotations

import heapq
import itertools
from typing import TYPE_CHECKING

from raftdjango.formats.wire.tree_pb2 import Branch

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.formats.wire.status import ReplicasStatus, TreeRow

LISTED_MAX = 20
"""Maximum number of replicas that a branch lists individually."""


def add_branches(root: Branch, branches: Sequence[Branch]) -> None:
    """Set the counts of `root` from its child branches, and list the most relevant replicas."""
    if not branches:
        return
    root.replicas = count_replicas(branches)
    root.behind = sum(bool(branch.problem) + branch.behind for branch in branches)
    root.lag_max = max(max(branch.lag, branch.lag_max) for branch in branches)
    _list_replicas(root, branches)


def count_replicas(branches: Iterable[Branch]) -> int:
    """Return the total number of replicas in the branches, including the root of each branch."""
    return sum(1 + branch.replicas for branch in branches)


def _list_replicas(root: Branch, branches: Sequence[Branch]) -> None:
    """Copy up to `LISTED_MAX` replicas into `root`, preserving the structure of the tree.

    Replicas that have a problem are listed first, together with their ancestors. The remaining
    capacity is used for the replicas that are closest to the root.
    """
    queue: list[tuple[int, str, int, int, Branch, Branch]] = []
    tiebreaker = itertools.count()

    def enqueue(children: Iterable[Branch], depth: int, parent: Branch) -> None:
        for child in children:
            priority = -depth if child.problem or child.behind else depth
            heapq.heappush(queue, (priority, child.name, next(tiebreaker), depth, child, parent))

    enqueue(branches, 1, root)
    for _ in range(LISTED_MAX):
        if not queue:
            break
        _priority, _name, _order, depth, branch, parent = heapq.heappop(queue)
        listed = parent.branches.add()
        listed.CopyFrom(branch)
        listed.ClearField("branches")
        enqueue(branch.branches, depth + 1, listed)


def describe_tree(member_branches: Sequence[Branch]) -> ReplicasStatus:
    """Return the `replicas` section of the status, given the branch of each member."""
    branches = [branch for branch in member_branches if branch.replicas]
    return {
        "count": sum(branch.replicas for branch in branches),
        "behind": sum(branch.behind for branch in branches),
        "lag_max": max((branch.lag_max for branch in branches), default=0),
        "tree": list(_tree_rows(branches, source=None, depth=0)),
    }


def _tree_rows(branches: Iterable[Branch], source: str | None, depth: int) -> Iterator[TreeRow]:
    for branch in sorted(branches, key=lambda branch: branch.name):
        yield {
            "id": branch.name,
            "address": branch.url,
            "source": source,
            "depth": depth,
            "lag": branch.lag,
            "problem": branch.problem,
            "replicas": branch.replicas,
            "unlisted": branch.replicas - count_replicas(branch.branches),
        }
        yield from _tree_rows(branch.branches, source=branch.name, depth=depth + 1)
