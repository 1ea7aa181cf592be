"""Decides whether a group is ready, which means that it serves writes and fresh reads."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftdjango.entries import member_name
from raftdjango.node.limits import DISK_STALL_S
from raftdjango.node.link.client import LACKS_GROUP
from raftdjango.node.raft.proposals.pending import NodeRefusal
from raftdjango.node.status.condition import DISK_HANGS, NO_LEADER

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.database.comparing import Verifier
    from raftdjango.node.link.roster import Roster
    from raftdjango.node.raft.leader_facts import LeaderFacts
    from raftdjango.node.raft.log_writer import LogWriter
    from raftdjango.node.raft.reads import IndexReads
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

READY_LAG_MAX = 10_000
"""The most committed entries that a ready node may still have to apply."""
CATCH_UP_S = 3600.0
"""After this time, a node that is still catching up asks the leader for its commit index again."""

BEING_ADDED = "the database is new, and waits until most raftnodes have been restarted with it"


class Readiness:
    """The readiness of one group. Used only on the event loop."""

    def __init__(
        self,
        state: GroupState,
        *,
        roster: Roster,
        leader_facts: LeaderFacts,
        log: LogWriter,
        reads: IndexReads,
        verifier: Verifier,
        held_up: Callable[[], str],
        is_left_behind: Callable[[], bool],
        on_caught_up: Callable[[], None],
        peer_faults: Callable[[], dict[str, str]],
    ) -> None:
        """`held_up` names the process that keeps the applier waiting, or returns "".

        `is_left_behind` says whether another member has applied the entry on which this node is stuck.
        """
        self._state = state
        self._roster = roster
        self._leader_facts = leader_facts
        self._log = log
        self._reads = reads
        self._verifier = verifier
        self._held_up = held_up
        self._is_left_behind = is_left_behind
        self._on_caught_up = on_caught_up
        self.peer_faults = peer_faults
        """Returns why calls fail, by the name of each peer that is not merely down."""
        self._is_new = False
        """Whether this node has seen that no majority had the database, and was not ready since."""
        self._is_catching_up = False
        self.was_ready = False
        """Whether the group was ready at the last `check`."""
        self.first_ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """A future that is done when the group is ready for the first time."""

    def check(self) -> None:
        """Find out whether the group is ready, and log a change."""
        state = self._state
        self._catch_up()
        reason = self.not_ready_reason()
        if self.was_ready and reason:
            logger.warning("Group %s is not ready: %s", state.name, reason)
        elif not self.was_ready and not reason:
            logger.info(
                "Group %s is ready at index %d, leader: %s",
                state.name,
                state.applied_index,
                member_name(state.leader or "") or "none known",
            )
        self.was_ready = not reason
        # This outlasts the restart of the next peer, and the election that follows.
        self._is_new = not self.was_ready and (self._is_new or self._no_majority_has_it())
        if self.was_ready and not self.first_ready.done():
            self.first_ready.set_result(None)

    def not_ready_reason(self) -> str:
        """Return why the group is not ready, or "" if it is."""
        state = self._state
        if why := self._fault():
            return why
        if self._is_new and not state.cluster_id:
            return BEING_ADDED
        if state.core.leader is None or state.is_read_only:
            return self._no_leader()
        if not state.cluster_id:
            return "the cluster has not formed yet"
        return self._lag()

    def is_being_added(self) -> bool:
        """Return whether the database is new, so that a node that cannot serve it lacks no data."""
        return self._is_new and not self._state.is_read_only and not self._fault()

    def _no_majority_has_it(self) -> bool:
        me, nodes = self._roster.identity, len(self._roster.nodes)
        if me.cluster or me.logged:
            return False
        lacking = sum(LACKS_GROUP in fault for fault in self.peer_faults().values())
        return nodes - lacking < majority(nodes)

    def _fault(self) -> str:
        """Return what keeps this node from serving, whether there is a leader or not."""
        state, roster = self._state, self._roster
        if why := state.disk_full or state.damage:
            return why
        if state.stopping:
            return "stopping"
        if state.applier_fault:
            return f"stopped applying: {state.applier_fault}"
        if why := roster.evicted or state.yields or state.looks_around or self._verifier.differs:
            return why
        if (stalled_s := self._log.stalled_s) > DISK_STALL_S:
            return f"{DISK_HANGS} for {stalled_s:.0f} s"
        if holder := self._held_up():
            return f"the database's write lock is held by {holder}"
        return roster.left_out + state.join_refusal if roster.is_left_out else ""

    def may_serve_reads(self) -> bool:
        """Return whether the database is sound, and this node knows of no member that is far ahead.

        Unlike readiness, this survives faults that all nodes may share, such as a lost majority.
        """
        state, roster = self._state, self._roster
        if state.stopping or state.damage or state.yields or self._verifier.differs:
            return False
        if roster.evicted or roster.is_left_out or not state.cluster_id:
            return False
        if state.applier_fault or state.disk_full:
            return not self._is_left_behind()
        # The core loses its leader a moment before `state` hears of it.
        is_leaderless = state.leaderless_since is not None or state.core.leader is None
        return is_leaderless or not self.not_ready_reason()

    def _no_leader(self) -> str:
        if faults := self.peer_faults():
            calls = [f"It calls {name} {fault}" for name, fault in faults.items()]
            return ". ".join([NO_LEADER, *calls])
        return f"{NO_LEADER}: most likely no majority of the nodes can be reached"

    def _lag(self) -> str:
        """Describe how far the database is behind, or return "" if the lag is normal."""
        state, core = self._state, self._state.core
        if self._leader_facts.says_to_copy(state.node_id, core.leader, core.current_term):
            return "it lacks entries that the leader has no more, and takes a copy of the database"
        if (lag := core.commit_index - state.applied_index) > READY_LAG_MAX:
            return f"{lag} committed entries are not applied yet"
        if not state.has_caught_up:
            return (
                f"it is at index {state.applied_index} and still applies what was committed before "
                "it started"
            )
        return ""

    def _catch_up(self) -> None:
        """Begin a fresh read, because only the leader knows how many entries this node lacks."""
        state = self._state
        if state.has_caught_up or self._is_catching_up or state.leader is None:
            return
        self._is_catching_up = True

        def refreshed(result: int | NodeRefusal) -> None:
            self._is_catching_up = False
            state.has_caught_up = not isinstance(result, NodeRefusal)
            self._on_caught_up()

        self._reads.refresh(deadline=state.now() + CATCH_UP_S, refreshed=refreshed)
