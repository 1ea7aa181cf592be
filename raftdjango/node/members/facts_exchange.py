"""The `MemberFacts` messages that the nodes of a group exchange about once a second.

The leader tells the others how far each member is, which entries no member needs any more, and
which members need a snapshot. The others tell the leader which level they support.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.types import Role
from raftdjango.entries import LEVEL
from raftdjango.node.raft.leader_facts import tell_members
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.wire.peer_pb2 import MemberFacts

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftcore import Status
    from raftcore.effects import SendSnapshot
    from raftdjango.node.members.changes import MembershipChanges
    from raftdjango.node.members.levels import Levels
    from raftdjango.node.raft.compaction import LogCompactor
    from raftdjango.node.raft.leader_facts import LeaderFacts
    from raftdjango.node.raft.loop import RaftLoop
    from raftdjango.node.raft.state import GroupState

FACTS_MS = 1000
"""How often the leader sends its facts."""


class FactsExchange:
    """Sends and receives the `MemberFacts` of one group. Used only on the event loop."""

    def __init__(
        self,
        state: GroupState,
        raft_loop: RaftLoop,
        *,
        leader_facts: LeaderFacts,
        compaction: LogCompactor,
        membership: MembershipChanges,
        levels: Levels,
        send: Callable[[str, MemberFacts], None],
        fetch_snapshot: Callable[[int], None],
    ) -> None:
        """`fetch_snapshot(index_min)` is called when the leader lacks entries that this node needs."""
        self._state = state
        self._raft_loop = raft_loop
        self._leader_facts = leader_facts
        self._compaction = compaction
        self._membership = membership
        self._levels = levels
        self._send = send
        self._fetch_snapshot = fetch_snapshot
        self._snapshots_needed: list[SendSnapshot] = []

    def on_snapshot_needed(self, effect: SendSnapshot) -> None:
        """Note a member that needs compacted entries. The next facts tell it to get a snapshot."""
        self._snapshots_needed.append(effect)

    def send(self, status: Status) -> None:
        """Send this node's facts, given the core's present status."""
        state = self._state
        if state.role is Role.LEADER:
            held = self._compaction.lead(status, state.role_age_ms)
            tell_members(status, self._send, held=held)
            # The core then tries to send entries again: the member may have a snapshot by now.
            for effect in self._snapshots_needed:
                state.core.snapshot_sent(effect.to, effect.message, monotonic_ms(), ok=True)
                self._raft_loop.touch()
            self._snapshots_needed.clear()
        elif state.leader is None or state.level < LEVEL:
            # Without a leader, send to all members: one that cannot call this node says so in its
            # response.
            others = [member.id for member in status.members if member.id != state.node_id]
            for member in others if state.leader is None else [state.leader]:
                self._send(member, MemberFacts(term=state.term, level=LEVEL))

    def check_leader(self, status: Status, election_timeout_ms: int) -> None:
        """On a member without a vote, note since when the leader has been silent.

        Such a member has no election timer, so its core never forgets a leader.
        """
        state = self._state
        if state.leader is None:
            return
        _, age_ms = self._leader_facts.under(status, monotonic_ms()) or (None, state.role_age_ms)
        is_silent = age_ms > FACTS_MS + 2 * election_timeout_ms
        is_voter = state.node_id in status.membership.voters
        state.leaderless_since = state.now() - age_ms / 1000 if is_silent and not is_voter else None

    def receive(self, sender: str, facts: MemberFacts) -> None:
        """Act on the facts that another node has sent."""
        state = self._state
        self._leader_facts.hear(sender, facts, monotonic_ms())
        self._compaction.hold(facts.held)
        for member in facts.members:
            # The leader may not know yet that this node has installed a snapshot.
            is_behind = member.id == state.node_id and member.copy_from > state.applied_index
            if is_behind and facts.term == state.term:
                self._fetch_snapshot(member.copy_from)
        if facts.url:
            self._membership.on_address(sender, facts.url)
        self._levels.on_report(sender, facts.level)
