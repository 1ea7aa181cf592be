"""The leader's view of all members, which lets any node report the state of the cluster.

Only the leader tracks the progress of every member. It sends this information to the followers
about once a second, so a lost message is harmless (see `members/info_exchange.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.wire.peer_pb2 import MemberInfo

if TYPE_CHECKING:
    from raftcore import Status
    from raftdjango.node.link.peers import Peers


def build_member_info(status: Status) -> MemberInfo:
    """Build the leader's `MemberInfo` from the status of its Raft core."""
    info = MemberInfo(term=status.term, last_index=status.last_index)
    for member in status.members:
        # Count the leader's own entries even before they are durable, so that the leader never
        # appears to lag.
        match_index = status.last_index if member.id == status.node_id else member.match_index
        info.members.add(
            id=member.id,
            match_index=match_index,
            last_contact_ms=member.last_contact_ms,
            snapshot_index_min=status.first_index - 1 if member.state == "snapshot" else 0,
        )
    return info


def last_info_from_leader(peers: Peers, leader: str | None, term: int) -> MemberInfo | None:
    """Return the latest `MemberInfo` that a peer sent as the leader of `term`, or None."""
    if not leader or leader not in peers:
        return None
    info = peers[leader].last(MemberInfo)
    if info is None or not info.members or info.term != term:
        return None
    return info


def current_leader_info(peers: Peers, status: Status) -> tuple[MemberInfo, int] | None:
    """Return the current leader's `MemberInfo` and its age in milliseconds, or None if unknown."""
    if status.leader == status.node_id:
        return build_member_info(status), 0
    if status.leader is None:
        return None
    info = last_info_from_leader(peers, status.leader, status.term)
    if info is None:
        return None
    return info, round(1000 * peers[status.leader].age_s(MemberInfo))
