"""Delays and batches the messages that no commit depends on (`Config.gather_ms`).

A message, a sync and a transaction cost a follower nearly the same for one entry as for ten. So the
leader brings each follower fully up to date once per interval. In between, the follower gets no new
commit index, and gets entries only if its last acknowledgement arrived in time to count for a
commit. If one of these fast followers fails or slows down, another follower responds first after
the next interval, and takes its place.

A read on a follower releases only the updates that it needs. Exempting that follower for a period
would make a few reads per second cost it a sync and a transaction for every entry.

Batching only delays messages, as a network may, so safety does not depend on it.
"""

from __future__ import annotations

from raftcore.state import LeaderState, Node
from raftcore.state.progress import Progress, ProgressState
from raftcore.types import NodeId


def begin(node: Node, progress: Progress) -> None:
    """Start a follower's next interval, now that it has been sent all updates."""
    if node.config.gather_ms:
        progress.gather_until_ms = interval_end_ms(node)


def interval_end_ms(node: Node) -> int:
    """Return when the current interval ends. Batching must be enabled.

    All followers' intervals end at the same times, so that the leader wakes once for all of them.
    """
    interval_ms = node.config.gather_ms
    return (node.now_ms // interval_ms + 1) * interval_ms


def holds_back(node: Node, leader_state: LeaderState, progress: Progress) -> bool:
    """Return whether updates for this follower should wait until its interval ends."""
    return (
        progress.hurry_until_ms <= node.now_ms < progress.gather_until_ms
        and progress.state is ProgressState.REPLICATE
        and not progress.check_due
        and not progress.delays_read
        and leader_state.transfer is None
        # Do not delay the commit of a membership. A follower writes its commit index along with
        # each membership, and starts from that index after a power failure.
        and node.log.membership_index <= progress.commit_sent
    )


def has_updates(node: Node, progress: Progress, through: int) -> bool:
    """Return whether this follower is missing the commit index, or entries up to `through`."""
    return progress.next_index <= through or progress.needs_commit_index(node.log.commit_index)


def release(node: Node, member: NodeId, index: int) -> None:
    """Suspend batching for `member` until it can commit `index`, which its reads wait for."""
    if node.leader_state is not None and member in node.leader_state.progress:
        progress = node.leader_state.progress[member]
        progress.read_index = max(progress.read_index, index)


def hurry(node: Node, member: NodeId) -> bool:
    """Suspend batching for `member` for one election timeout, because its clients are waiting.

    Return whether this begins a suspension, rather than extending one.
    """
    if node.leader_state is None or member not in node.leader_state.progress:
        return False
    progress = node.leader_state.progress[member]
    was_batched = progress.hurry_until_ms <= node.now_ms
    progress.hurry_until_ms = node.now_ms + node.config.election_timeout_ms
    return was_batched
