"""Lets a follower that forms a quorum with its leader commit without waiting for the leader.

In a cluster of three, an entry on the disks of the leader and of one follower is committed. The
leader learns that from the acknowledgement, and the follower would learn it a round trip after its
own sync. Instead, the leader reports how far its own log is durable, and the follower counts the
two replicas itself.

The follower counts replicas as the leader would (paper §5.4.2), so the paper's proof still holds.
That proof depends on which nodes stored the entry in which term, not on which node counted them.
`docs/internals/early-commit.md` covers each case.

A follower's commit index can thus be ahead of the leader's, which `reads` has to allow for.
"""

from __future__ import annotations

from raftcore import quorum
from raftcore.messages import AppendEntries
from raftcore.state import LeaderState, Node
from raftcore.state.progress import Progress, ProgressState

# ---------------------------------------------------------------------- on a follower


def is_possible(node: Node) -> bool:
    """Return whether this node and its leader form a quorum of a committed membership."""
    log = node.log
    return (
        node.leader is not None
        and not node.config.witness
        and log.membership_index <= log.commit_index
        and quorum.is_quorum(log.membership, {node.node_id, node.leader})
    )


def on_append_entries(node: Node, message: AppendEntries) -> None:
    """Record how far the leader's log is durable, and commit the entries that are on both disks."""
    node.leader_stable = max(node.leader_stable, (message.term, message.leader_stable))
    commit(node)


def commit(node: Node) -> None:
    """Commit the entries that are durable here and on the leader, if the two are a quorum."""
    log, (term, leader_stable) = node.log, node.leader_stable
    index = min(leader_stable, log.stable_index)
    if (
        index > log.commit_index
        # Once this node has voted in a later term, it no longer counts as a replica for the earlier
        # term.
        and term == node.current_term
        # Only this leader creates entries in its term, so a matching term also proves that the two
        # logs match.
        and log.term(index) == term
        and is_possible(node)
    ):
        log.commit_to(index)


# ---------------------------------------------------------------------- on the leader


def is_wanted(node: Node, progress: Progress) -> bool:
    """Return whether this follower can commit early, and has clients that wait for their writes."""
    return _can_count(progress) and node.now_ms < progress.hurry_until_ms


def is_due(node: Node, progress: Progress) -> bool:
    """Return whether an empty AppendEntries would let this follower commit more entries."""
    index = min(_index_to_report(node, progress), progress.next_index - 1)
    return index > max(progress.stable_sent, progress.commit_sent)


def announce(node: Node, leader_state: LeaderState, progress: Progress, covered: int) -> int:
    """Return `leader_stable` for a message whose last index is `covered`, and record it as sent."""
    index = _index_to_report(node, progress)
    if not index:
        return 0
    progress.stable_sent = min(index, covered)
    leader_state.stable_sent = max(leader_state.stable_sent, progress.stable_sent)
    return progress.stable_sent


def highest_commit_index(node: Node, leader_state: LeaderState) -> int:
    """Return the highest commit index that any member can have in this leader's term."""
    return max(node.log.commit_index, leader_state.stable_sent)


def _can_count(progress: Progress) -> bool:
    return progress.commits_early and progress.state is ProgressState.REPLICATE


def _index_to_report(node: Node, progress: Progress) -> int:
    """Return the durable index that this follower has a use for, or 0."""
    if is_wanted(node, progress):
        return node.log.stable_index
    if _can_count(progress) and progress.read_index > node.log.commit_index:
        # Report no more than the read needs, because later reads must wait for all that is
        # reported.
        return min(progress.read_index, node.log.stable_index)
    return 0
