"""The `MemberInfo` that members exchange about once a second, and what they do about them.

The leader tells the others how far each member is, which entries no member needs any more, and
which members need a copy. Every member tells its address, if that has changed, and the highest
level that it supports. The level says what entries may mean while members run mixed releases. The
leader raises it once all have lately reported a higher one, and it never falls.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftcore.types import Role
from raftdjango.entries import (
    FORMAT_VERSION,
    MEMBERS_FORMAT_VERSION,
    ChangeMember,
    RaiseFormatVersion,
    member_name,
)
from raftdjango.node.context import Component
from raftdjango.node.raft.leader_info import build_member_info, current_leader_info
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.tasks import run_periodically
from raftdjango.wire.peer_pb2 import MemberInfo, MemberReport

if TYPE_CHECKING:
    from raftcore import Status
    from raftdjango.node.context import Handlers
    from raftdjango.node.raft.replication import Replication
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

NOWHERE = "http://unknown.invalid"
"""The address of a member that has yet to tell its new one. RFC 6761 reserves the name."""
FACTS_S = 1.0
LEVEL_VALID_S = 3.0
"""How long a member's level counts. It expires because the member may be downgraded."""


class Facts(Component):
    """Sends and receives the facts of one group."""

    def __init__(self, state: GroupState, raft: Replication) -> None:
        self._state, self._raft = state, raft

    def handlers(self) -> Handlers:
        return {MemberInfo: self._receive}

    async def run(self) -> None:
        await run_periodically(FACTS_S, self._send)

    def _send(self) -> None:
        state, status = self._state, self._state.core.status(monotonic_ms())
        facts = MemberInfo(term=state.term)
        if is_leader := state.role is Role.LEADER:
            facts = build_member_info(status)
            facts.held = self._raft.compaction.update_unneeded_index(status, state.role_age_ms)
            self._raft.loop.resume_after_snapshots()  # Those members may have a copy by now.
            self._raise_level(status)
            self._forget_left_addresses()
        me, url = state.roster.rows.get(state.node_id), state.settings.url.rstrip("/")
        if me is not None and me.url != url and state.format_version >= MEMBERS_FORMAT_VERSION:
            facts.url = url
        # All members get this, since one that has moved may not know the leader. And a member that
        # cannot call this node says so in its response.
        if is_leader or facts.url or state.leader is None or state.format_version < FORMAT_VERSION:
            facts.format_version = FORMAT_VERSION
            state.send_to_all(facts)
        self._check_leader(status)

    def _receive(self, sender: str, facts: MemberInfo) -> None:
        state = self._state
        self._raft.compaction.record_unneeded_index(facts.held)
        for member in facts.members:
            # The leader may not know yet that this node has installed a copy.
            is_behind = (
                member.id == state.node_id and member.snapshot_index_min > state.applied_index
            )
            is_told = facts.term == state.term and not state.roster.is_outside_cluster
            if is_behind and is_told and self._has_compared(sender):
                state.request_snapshot(
                    "it lacks entries that the leader has no more", member.snapshot_index_min
                )
        if facts.url and (known := state.roster.rows.get(sender)) and known.url != facts.url:
            self._raft.proposals.submit_internal(ChangeMember(sender, facts.url))

    def _forget_left_addresses(self) -> None:
        """Take addresses that may be another site's out of the table, which new machines trust."""
        state = self._state
        for row in (
            state.members_at_abandoned_addresses()
            if state.format_version >= MEMBERS_FORMAT_VERSION
            else ()
        ):
            url = dict(state.roster.nodes).get(member_name(row.node_id), NOWHERE)
            self._raft.proposals.submit_internal(ChangeMember(row.node_id, url))

    def _has_compared(self, leader: str) -> bool:
        """Return whether the leader has found that a copy would take no writes from this node."""
        if (report := self._state.peers[leader].last(MemberReport)) is None:
            return False
        return report.compared_index >= self._state.history.last_index

    def _raise_level(self, status: Status) -> None:
        state = self._state
        if state.format_version >= FORMAT_VERSION or state.stopping or not state.roster.is_bound:
            return
        told = state.peers.recent(MemberInfo, LEVEL_VALID_S)
        # A first member that has never run must have the level when it comes, as a new one must.
        others = (
            {member.id for member in status.members} - {state.node_id} - state.roster.never_seen
        )
        common = min(
            [FORMAT_VERSION, *(told[each].format_version if each in told else 0 for each in others)]
        )
        if common > state.format_version:
            logger.info("All members know level %d: the cluster is raised to it", common)
            self._raft.proposals.submit_internal(RaiseFormatVersion(common))

    def _check_leader(self, status: Status) -> None:
        """On a member without a vote, note since when the leader has been silent.

        Such a member has no election timer, so its core never forgets a leader.
        """
        state = self._state
        if state.leader is None:
            return
        _, age_ms = current_leader_info(state.peers, status) or (None, state.role_age_ms)
        is_silent = age_ms > 1000 * FACTS_S + 2 * state.settings.election_timeout_ms
        is_voter = state.node_id in status.membership.voters
        state.leaderless_since = state.now() - age_ms / 1000 if is_silent and not is_voter else None
