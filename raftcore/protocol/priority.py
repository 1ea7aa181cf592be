"""Makes nodes with a higher `Config.priority` more likely to lead.

Priorities never affect votes, so safety does not depend on them.

The leader learns all priorities from heartbeat responses. It tells each follower how many reachable
voters have a higher priority, and the follower waits that many election timeouts longer before it
campaigns. So the preferred node campaigns first, and a node that is down stops delaying the others
once its last response is an election timeout old.

After a leader has led for a while, it transfers leadership to a voter with a higher priority
(thesis §3.10) if that voter has caught up. After each failed attempt it waits twice as long, even
across terms, because a transfer to a poorly connected voter ends the term without making that voter
the leader.

A node with priority 0 lets others lead, but not indefinitely. Its log may be the longest, so that
no other node can win its vote, or it may be the only node left. So after several election timeouts
without a leader it campaigns like any node, and then transfers leadership to the first voter that
has caught up.
"""

from __future__ import annotations

from raftcore.config import Config
from raftcore.protocol import transfer
from raftcore.state import LeaderState, Node
from raftcore.types import NodeId

AHEAD_MAX = 2
"""Maximum number of election timeouts that a node waits so that voters with a higher priority can
campaign first.
"""
SKIPPED_ELECTIONS_MAX = 4
"""How many election timeouts must pass without a leader before a node with priority 0 campaigns."""
_LEADS_FIRST_TIMEOUTS = 4
"""How many election timeouts a leader waits before it offers leadership to a voter of higher
priority. The wait doubles with each failed offer.
"""
_DOUBLINGS_MAX = 6


def ahead(node: Node, leader_state: LeaderState) -> dict[NodeId, int]:
    """Return, for each reachable voter, how many other reachable followers have a higher priority.

    A voter that is missing from the result does not delay its campaign.
    """
    priorities = {
        member: progress.priority
        for member, progress in leader_state.progress.items()
        if _could_lead(node, member) and progress.in_contact(node.now_ms, node.config)
    }
    if len(set(priorities.values())) < 2:
        return {}
    return {
        member: min(sum(other > priority for other in priorities.values()), AHEAD_MAX)
        for member, priority in priorities.items()
    }


def skips_election(node: Node) -> bool:
    """Return whether this node skips the election that is due, because its priority is 0."""
    if node.config.priority > 0 or not node.other_voters:
        return False
    return node.skipped_elections < SKIPPED_ELECTIONS_MAX


def waiting_ms(config: Config, others_ahead: int) -> int:
    """Return the extra election delay for a follower that `others_ahead` voters outrank."""
    return min(others_ahead, AHEAD_MAX) * config.election_timeout_ms


def on_timer(node: Node, leader_state: LeaderState) -> None:
    """Transfer leadership to a caught-up voter of higher priority, if the leader has waited long
    enough.
    """
    wait_ms = node.config.election_timeout_ms * _LEADS_FIRST_TIMEOUTS
    if leader_state.transfer is not None or node.now_ms - leader_state.offered_ms < wait_ms:
        return
    successors = [
        (-progress.priority, -progress.match_index, member)
        for member, progress in leader_state.progress.items()
        if progress.priority > node.config.priority
        and _could_lead(node, member)
        and progress.caught_up(node.now_ms, node.config)
        and _waited(node, leader_state, member, wait_ms)
    ]
    if successors:
        successor = min(successors)[2]
        offers, _ = node.offers.get(successor, (0, 0))
        node.offers[successor] = (min(offers + 1, _DOUBLINGS_MAX), node.now_ms)
        leader_state.offered_ms = node.now_ms
        transfer.start(node, successor)


def _waited(node: Node, leader_state: LeaderState, successor: NodeId, wait_ms: int) -> bool:
    offers, offered_ms = node.offers.get(successor, (0, leader_state.since_ms))
    return node.now_ms - max(offered_ms, leader_state.since_ms) >= wait_ms << offers


def _could_lead(node: Node, member: NodeId) -> bool:
    membership = node.membership
    return member in membership.voters and member not in membership.witnesses
