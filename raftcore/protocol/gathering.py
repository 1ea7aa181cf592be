"""Sending at once only what a commit waits for (`Config.gather_ms`).

A message, a sync and a transaction cost a follower nearly the same for one entry as for ten.  So a
follower gets all news once in an interval.  In between it gets no new commit index, and entries
only if its last answer came in time to count for a commit.  When one of the quick followers fails
or slows down, another one answers first after the next interval, and takes its place.

This only delays messages, as a network may, so safety does not depend on it.
"""

from __future__ import annotations

from raftcore.state import Leading, Node
from raftcore.state.progress import Progress, ProgressState
from raftcore.types import NodeId


def begin(node: Node, progress: Progress) -> None:
    """The follower got all news.  Intervals end together, so that the leader wakes once for all."""
    if interval_ms := node.config.gather_ms:
        progress.gather_until_ms = (node.now_ms // interval_ms + 1) * interval_ms


def holds_back(node: Node, leading: Leading, progress: Progress) -> bool:
    """Whether news for this follower waits for the end of its interval."""
    return (
        progress.hurry_until_ms <= node.now_ms < progress.gather_until_ms
        and progress.state is ProgressState.REPLICATE
        and not progress.check_due
        and leading.transfer is None
        # A follower stores its commit index with a membership, to start from after a power cut.
        and node.log.membership_index <= progress.commit_sent
    )


def hurry(node: Node, member: NodeId) -> None:
    """Clients of this member wait for entries: hold nothing back for an election timeout."""
    if node.leading is not None and member in node.leading.progress:
        node.leading.progress[member].hurry_until_ms = node.now_ms + node.config.election_timeout_ms
