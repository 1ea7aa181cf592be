"""What the leader knows of all members, which lets any node show the state of the cluster.

Only the leader hears from every member. About once a second it tells the others, so a lost message
does not matter: see `members/info_exchange.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.wire.peer_pb2 import MemberInfo

if TYPE_CHECKING:
    from raftcore import Status
    from raftdjango.node.link.peers import Peers


def facts_of(status: Status) -> MemberInfo:
    """Return the leader's facts, given the status of its core."""
    facts = MemberInfo(term=status.term, last_index=status.last_index)
    for member in status.members:
        # The leader's entries count before they are on its disk, so that it never shows a lag.
        facts.members.add(
            id=member.id,
            match_index=status.last_index if member.id == status.node_id else member.match_index,
            last_contact_ms=member.last_contact_ms,
            snapshot_index_min=status.first_index - 1 if member.state == "snapshot" else 0,
        )
    return facts


def told_by(peers: Peers, leader: str | None, term: int) -> MemberInfo | None:
    """Return the last facts of another node, if it has sent them as the leader of this term."""
    facts = peers[leader].last(MemberInfo) if leader and leader in peers else None
    return facts if facts is not None and facts.members and facts.term == term else None


def leader_facts(peers: Peers, status: Status) -> tuple[MemberInfo, int] | None:
    """Return the present leader's facts and their age in milliseconds, or None without them."""
    if status.leader == status.node_id:
        return facts_of(status), 0
    if status.leader is None or (facts := told_by(peers, status.leader, status.term)) is None:
        return None
    return facts, round(1000 * peers[status.leader].age_s(MemberInfo))
