"""Sends and handles the `MemberInfo` messages that members exchange about once per second.

The leader reports each member's replication progress, which entries are no longer needed by any
member, and which members need a snapshot. Each member reports its address if it has changed, and
the highest format version that it supports. The messages also identify machines that are late (see
`write_lock/fairness.py`).

The cluster's format version determines which entries are allowed while members run different
releases. The leader raises it once all members have recently reported a higher version. The format
version never decreases.
"""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING

from raftcore.types import Role
from raftdjango.formats.entries import (
    FORMAT_VERSION,
    MEMBERS_FORMAT_VERSION,
    ChangeMember,
    RaiseFormatVersion,
    member_name,
)
from raftdjango.formats.wire.peer_pb2 import MemberInfo, MemberReport
from raftdjango.node.context import Component
from raftdjango.node.raft.leader_info import build_member_info, current_leader_info
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.tasks import run_periodically

if TYPE_CHECKING:
    from raftcore import Status
    from raftdjango.node.context import Handlers
    from raftdjango.node.raft.replication import RaftReplication
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

UNKNOWN_URL = "http://unknown.invalid"
"""The placeholder URL of a member whose new address is unknown. RFC 6761 guarantees that
the host name does not resolve."""
INFO_INTERVAL_S = 1.0
FORMAT_VERSION_TTL_S = 3.0
"""How long a member's reported format version remains valid. The report must expire because the
member may be downgraded."""


class InfoExchange(Component):
    """Sends and receives the `MemberInfo` messages of one group."""

    def __init__(self, state: GroupState, raft: RaftReplication) -> None:
        self._state = state
        self._raft = raft
        self._fairness = raft.locks.fairness

    def handlers(self) -> Handlers:
        return {MemberInfo: self._receive}

    async def run(self) -> None:
        await run_periodically(INFO_INTERVAL_S, self._send)

    def _send(self) -> None:
        state = self._state
        status = state.core.status(monotonic_ms())
        is_leader = state.role is Role.LEADER
        if is_leader:
            info = build_member_info(status)
            info.held = self._raft.compaction.update_unneeded_index(status, state.role_age_ms)
            info.timer_delay_s = self._fairness.timer_delay_s
            info.long_row_lock = self._raft.locks.manager.describe_long_row_lock()
            self._fairness.leader_timer_delay_s = math.inf
            # Members that needed a snapshot may have installed it by now.
            self._raft.loop.resume_after_snapshots()
            self._raise_format_version(status)
            self._replace_abandoned_addresses()
        else:
            info = MemberInfo(
                term=state.term, is_late=self._fairness.was_recently_late(state.now())
            )
        own_row = state.roster.rows.get(state.node_id)
        url = state.settings.url.rstrip("/")
        has_moved = own_row is not None and own_row.url != url
        if has_moved and state.format_version >= MEMBERS_FORMAT_VERSION:
            info.url = url
        # Send the message to all members, because a node that has moved may not know which member
        # is the leader. The responses also reveal any members that cannot connect to this node.
        has_news = is_leader or info.url or info.is_late
        if has_news or state.leader is None or state.format_version < FORMAT_VERSION:
            info.format_version = FORMAT_VERSION
            state.send_to_all(info)
        self._check_leader_contact(status)

    def _receive(self, sender: str, info: MemberInfo) -> None:
        state = self._state
        self._raft.compaction.record_unneeded_index(info.held)
        if info.HasField("timer_delay_s"):
            self._fairness.leader_timer_delay_s = info.timer_delay_s
        for member in info.members:
            # Check the applied index as well, because the leader may not be aware that this node
            # has already installed a snapshot.
            if member.id == state.node_id and member.snapshot_index_min > state.applied_index:
                self._request_snapshot_if_safe(sender, info.term, member.snapshot_index_min)
        if info.url:
            row = state.roster.rows.get(sender)
            if row is not None and row.url != info.url:
                self._raft.proposals.submit_internal(ChangeMember(sender, info.url))

    def _request_snapshot_if_safe(self, leader: str, term: int, index_min: int) -> None:
        """Request a snapshot as instructed by the leader, unless local writes could be lost."""
        state = self._state
        if (
            term == state.term
            and not state.roster.is_outside_cluster
            and self._has_leader_checked_history(leader)
        ):
            state.request_snapshot(
                "The node is missing entries that are no longer in the leader's log.", index_min
            )

    def _replace_abandoned_addresses(self) -> None:
        """Replace addresses in the members table that the cluster no longer uses.

        These addresses may now belong to another site, and new machines would trust them.
        """
        state = self._state
        if state.format_version < MEMBERS_FORMAT_VERSION:
            return
        for row in state.members_at_abandoned_addresses():
            url = dict(state.roster.nodes).get(member_name(row.node_id), UNKNOWN_URL)
            self._raft.proposals.submit_internal(ChangeMember(row.node_id, url))

    def _has_leader_checked_history(self, leader: str) -> bool:
        """Return whether the leader has checked this node's entire history for lost writes."""
        report = self._state.peers[leader].last(MemberReport)
        if report is None:
            return False
        return report.compared_index >= self._state.history.last_index

    def _raise_format_version(self, status: Status) -> None:
        """Propose raising the format version to the highest version that all members support."""
        state = self._state
        if state.format_version >= FORMAT_VERSION or state.stopping or not state.roster.is_bound:
            return
        recent_info = state.peers.recent(MemberInfo, FORMAT_VERSION_TTL_S)
        # Do not wait for initial members that have never run. Like any new member, they must
        # support the cluster's format version when they start.
        peers = (
            {member.id for member in status.members}
            - {state.node_id}
            - state.roster.uncontacted_members
        )
        common_version = FORMAT_VERSION
        for peer in peers:
            peer_version = recent_info[peer].format_version if peer in recent_info else 0
            common_version = min(common_version, peer_version)
        if common_version > state.format_version:
            logger.info(
                "All members support format version %d. Upgrading the cluster to that version.",
                common_version,
            )
            self._raft.proposals.submit_internal(RaiseFormatVersion(common_version))

    def _check_leader_contact(self, status: Status) -> None:
        """On a non-voting member, record the time at which contact with the leader was lost.

        A non-voting member has no election timer, so its Raft core never detects a lost leader.
        """
        state = self._state
        if state.leader is None:
            return
        leader_info = current_leader_info(state.peers, status)
        if leader_info is None:
            age_ms = state.role_age_ms
        else:
            _, age_ms = leader_info
        is_silent = age_ms > 1000 * INFO_INTERVAL_S + 2 * state.settings.election_timeout_ms
        is_voter = state.node_id in status.membership.voters
        if is_silent and not is_voter:
            state.leaderless_since = state.now() - age_ms / 1000
            state.ticker.wake()
        else:
            state.leaderless_since = None
