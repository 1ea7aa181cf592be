"""The write path of one group: connects the Raft core with the log, the peers and the applier.

All of it runs on the event loop, as state machines that call each other directly. Entries are
opaque: their bytes pass from the worker socket through the core to the log, the peers and the
applier, and only the applier decodes them.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Protocol

from raftcore.effects import Persist, RoleChanged
from raftcore.messages import AppendEntries, Message
from raftcore.types import HardState, Role
from raftdjango.entries import member_name
from raftdjango.node.context import Part
from raftdjango.node.guards import history
from raftdjango.node.limits import (
    APPLY_QUEUE_BYTES_MAX,
    DISK_STALL_S,
    DRAIN_S,
    LOG_QUEUE_BYTES_MAX,
    READY_LAG_MAX,
)
from raftdjango.node.link.interface import Forward
from raftdjango.node.link.transport import Transport
from raftdjango.node.problems import Kind, sentence
from raftdjango.node.raft import faults
from raftdjango.node.raft.compaction import LogCompactor
from raftdjango.node.raft.leader_info import told_by
from raftdjango.node.raft.leadership_transfer import LeadershipTransfer
from raftdjango.node.raft.log_writer import LogWriter
from raftdjango.node.raft.loop import RaftLoop, monotonic_ms
from raftdjango.node.raft.proposals.pending import SWEEP_S, NodeRefusal, Reason
from raftdjango.node.raft.proposals.write_path import WritePath
from raftdjango.node.raft.reads import BarrierReads, IndexReads
from raftdjango.node.tasks import next_tick, offload, run_periodically, wait_until
from raftdjango.wire.peer_pb2 import ForwardResponse, LockMessage, MemberReport

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftcore.types import Entry
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.link.interface import PeerItem
    from raftdjango.node.link.lanes import ConnectionTurns
    from raftdjango.node.problems import Problem, sentence
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

IDLE_AFTER_S, IDLE_SWEEP_S = 2.0, 0.2
"""After so long without an entry or an election, a group that has nothing pending sweeps so seldom."""
CATCH_UP_S = 3600.0
"""After this time, a node that is still catching up asks the leader for its commit index again."""
FREE_SPACE_S = 5.0
JOIN_S = 5.0
"""How long a stop waits for the log thread to finish its batch."""


class ReplicationOwner(Protocol):
    """Who passes the events of the write path on to the parts of higher layers."""

    def on_persist(self, entries: Sequence[Entry]) -> None: ...

    def on_leader(self) -> None: ...

    def on_caught_up(self) -> None: ...


class Replication(Part):
    """The Raft side of one group, and the `Receiver` of its transport."""

    def __init__(
        self,
        state: GroupState,
        database: LocalDatabase,
        owner: ReplicationOwner,
        turns: ConnectionTurns,
    ) -> None:
        self._state, self._applier, self._owner = state, database.runner, owner
        self._events = asyncio.get_running_loop()
        opened = state.opened
        self._hard_state = opened.store.hard_state
        state.transport = Transport(state.settings, state.roster, self, turns=turns)
        self.log = LogWriter(
            opened.store,
            self._events,
            on_persisted=lambda ticket: self.loop.persisted(ticket),
            on_failure=self._on_log_failure,
            after_sync=lambda: opened.marks.note_log(opened.store.position),
            name=f"raft-log-{state.name}",
        )
        self.loop: RaftLoop = RaftLoop(
            state.core,
            self._events,
            persist=self._persist,
            send=state.transport.queue,
            flush=state.transport.flush,
            apply=self._apply,
            compact=lambda effect: self.compaction.carry_out(effect),
            on_role=self._on_role,
            on_reads=lambda outcomes: self.reads.on_outcomes(outcomes),
            on_failure=self._on_core_failure,
        )
        self._writes = WritePath(state, self.loop, database, overloaded=self._is_overloaded)
        self.proposals, self.locks = self._writes.proposals, self._writes.locks
        self.reads: IndexReads = IndexReads(
            state, BarrierReads(state, self.proposals), self.loop, database
        )
        self.compaction: LogCompactor = LogCompactor(
            state, self.loop, on_failure=self._on_log_failure
        )
        self.leadership = LeadershipTransfer(state, self.loop, self.locks)
        database.write_lock = self.locks
        self._active_at = state.now()
        self._sweeper: asyncio.Handle | None = None
        self._is_catching_up = False
        self.is_log_in_use = True
        state.problems.on_leaving_service = self._leave_service
        state.problems.watch(Kind.DISK_HANGS, self._describe_stall)
        state.problems.watch(Kind.NO_LEADER, self._describe_no_leader)
        state.problems.watch(Kind.BEHIND, self._describe_lag)

    async def run(self) -> None:
        self.log.start()
        self._state.transport.start()
        self.loop.start()
        self._sweep()
        await run_periodically(FREE_SPACE_S, partial(faults.warn_of_low_space, self._state))

    async def drain(self) -> None:
        """Let pending writes finish, and hand leadership over. Each wait has a timeout."""
        self.locks.drain()
        await wait_until(lambda: not self.locks.is_held_here, DRAIN_S)
        self._state.stopping = True
        reason = f"Node {self._state.machine} is being stopped; nothing was taken."
        self.proposals.close(NodeRefusal(Reason.STOPPING, reason))
        self.reads.close(NodeRefusal(Reason.STOPPING, reason))
        self.loop.group_commit.release()
        await self.leadership.hand_over()
        await wait_until(lambda: not len(self.proposals), DRAIN_S)

    def stop(self) -> None:
        """Neither send nor take anything more. Nothing that is durable is lost."""
        self._state.stopping = True
        self.loop.stop()
        self._state.transport.stop()

    async def close(self) -> None:
        if self._sweeper is not None:
            self._sweeper.cancel()
        self.log.stop()
        self.is_log_in_use = not await offload(self.log.join, JOIN_S)

    # -- events of the core and the applier ----------------------------------------------------

    def on_applied(self, batch: AppliedBatch) -> None:
        """Answer the workers and tell the core, after the state has taken note of the batch."""
        state = self._state
        self._active_at = state.now()
        if batch.hand_over_to not in {"", state.node_id}:
            self.leadership.begin_handover(batch.hand_over_to)
        self._writes.on_applied(batch)
        state.format_version = batch.format_version
        self.locks.on_applied()
        self.loop.applied(batch.last_index)

    def _persist(self, effect: Persist) -> None:
        self._owner.on_persist(effect.entries)
        # Each write notes the commit index. After a power cut, the database may lack entries that
        # were acknowledged, and no leader must take those for uncommitted: see lost_writes.py.
        was = self._hard_state = effect.hard_state or self._hard_state
        state = HardState(was.current_term, was.voted_for, self._state.core.commit_index)
        self.log.put(Persist(state, effect.entries, effect.ticket))

    def _apply(self, entries: tuple[Entry, ...]) -> None:
        history.extend(self._state.history, entries)
        self._applier.put(entries)

    def _on_role(self, change: RoleChanged) -> None:
        state = self._state
        if (change.role, change.term, change.leader) == (state.role, state.term, state.leader):
            return
        state.role, state.term, state.leader = change.role, change.term, change.leader
        state.role_since_ms = monotonic_ms()
        state.leaderless_since = None if change.leader else state.leaderless_since or state.now()
        logger.log(
            # A machine that waits to be let in hears from a leader now and then, which is no news.
            logging.DEBUG if state.roster.is_left_out else logging.INFO,
            "Group %s: %s in term %d, leader: %s",
            state.name,
            change.role.name.lower().replace("_", "-"),
            change.term,
            member_name(change.leader) if change.leader else "none known",
        )
        self._writes.on_leader()
        self.reads.on_leader()
        self._active_at = state.now()
        if self._sweeper is not None and not state.tasks.is_closed:
            self._sweeper.cancel()  # The writes that wait for a new leader must lose no time.
            self._sweeper = self._events.call_later(SWEEP_S, self._sweep)
        self._owner.on_leader()

    def _on_log_failure(self, error: BaseException) -> None:
        self.loop.stop()
        self._on_role(RoleChanged(Role.FOLLOWER, self._state.term, None))
        faults.on_log_failure(self._state, error)

    def _on_core_failure(self, error: BaseException) -> None:
        faults.on_core_failure(self._state, error)
        self._on_role(RoleChanged(Role.FOLLOWER, self._state.term, None))

    def _leave_service(self, problem: Problem) -> None:
        """Refuse writes and fresh reads until the group is reopened. The log keeps replicating."""
        state = self._state
        reason = f"Node {state.machine} has {problem.detail}"
        if problem.kind is not Kind.STOPPED_APPLYING:
            logger.critical(
                "Group %s, node %s: %s", state.name, state.machine, sentence(problem.detail)
            )
            reason = f"Nothing was written: on node {state.machine} {sentence(problem.detail)}"
            # A leader learns much of what it has to do for the others from its own database.
            self.leadership.begin_handover()
        self.proposals.fail_all(NodeRefusal(Reason.STOPPED_APPLYING, reason))
        self.reads.close(NodeRefusal(Reason.STOPPED_APPLYING, reason))

    # -- events of the transport: see `Receiver` -----------------------------------------------

    def on_batch(self, sender: str, items: Sequence[PeerItem]) -> None:
        loop = self.loop
        if self._state.peers[sender].diverged_at:
            items = [item for item in items if type(item) is MemberReport]
        for item in items:
            if isinstance(item, Message):
                # A follower that cannot keep up drops entries: the leader sends them again.
                if not (type(item) is AppendEntries and item.entries and self._is_overloaded()):
                    loop.receive(item)
            elif isinstance(item, Forward):
                append = partial(self._on_forward, sender, item)
                has_write_lock = item.proposal_id == self.locks.manager.holder
                loop.group_commit.add(append, len(item.command), at_once=has_write_lock)
            elif isinstance(item, ForwardResponse):
                self.proposals.on_forward_answer(item)
            elif isinstance(item, LockMessage):
                loop.hurry(sender)
                self.locks.on_lock_message(sender, item)
            else:
                self._state.peers.note(sender, item)
                self._state.handlers[type(item)](sender, item)

    def on_undelivered(self, to: str, items: Sequence[PeerItem]) -> None:
        for item in items:
            if isinstance(item, Forward):
                self.proposals.on_undelivered(item.proposal_id)

    def on_cut_off(self, to: str) -> None:
        if to == self._state.leader:
            self.proposals.on_cut_off()

    def on_gone(self, peer: str) -> None:
        self.loop.peer_gone(peer)
        self.locks.manager.forget_node(peer)
        record = self._state.peers[peer]
        record.gone_at = record.gone_at or self._state.now()

    def was_removed(self, member: str) -> bool:
        return member in self._state.core.membership.removed

    def on_no_member(self, applied_index: int, terms: bytes) -> None:
        # The identity file names the cluster even if the database was lost. A node that has a
        # leader is a member that is still catching up, and a peer that is behind knows nothing.
        state = self._state
        was_member = state.opened.identity.cluster_id and state.leader is None
        if not was_member:
            return
        if index := history.first_difference(state.history, history.decode(terms)):
            state.process.fail(
                f"{state.roster.removed} Keep {state.database.resolve()} with its -wal file: it "
                f"has writes that the cluster has lost, from entry {index} on. "
                + history.how_to_bring_back(state.name, "FILE")
            )
        elif applied_index >= state.applied_index:
            state.process.fail(state.roster.removed)

    def _on_forward(self, sender: str, item: Forward) -> None:
        self.loop.hurry(sender)
        self._writes.forwards.receive(sender, item)

    def _is_overloaded(self) -> bool:
        return (
            self.log.pending_bytes > LOG_QUEUE_BYTES_MAX
            or self._applier.pending_bytes > APPLY_QUEUE_BYTES_MAX
        )

    # -- deadlines and retries -----------------------------------------------------------------

    def _sweep(self) -> None:
        state, events = self._state, self._events
        is_busy = len(self.proposals) or len(self.reads) or not self.locks.is_idle
        if is_busy or state.now() - self._active_at < IDLE_AFTER_S:
            self._sweeper = events.call_later(SWEEP_S, self._sweep)
        else:
            self._sweeper = events.call_at(next_tick(events, IDLE_SWEEP_S), self._sweep)
        if len(self.proposals):
            self.proposals.sweep()
        if len(self.reads):
            self.reads.sweep()
        self.locks.sweep()
        if not (state.has_caught_up or self._is_catching_up or state.leader is None):
            # Only the leader knows how many entries this node lacks, so this takes a fresh read.
            self._is_catching_up = True
            self.reads.refresh(deadline=state.now() + CATCH_UP_S, refreshed=self._on_refreshed)

    def _on_refreshed(self, result: int | NodeRefusal) -> None:
        self._is_catching_up = False
        if not isinstance(result, NodeRefusal):
            self._state.has_caught_up = True
            self.locks.on_applied()
            self._owner.on_caught_up()

    # -- problems ------------------------------------------------------------------------------

    def _describe_stall(self) -> str:
        stalled_s = self.log.stalled_s
        return (
            f"the disk has not answered for {stalled_s:.0f} s" if stalled_s > DISK_STALL_S else ""
        )

    def _describe_no_leader(self) -> str:
        state = self._state
        if state.core.leader is not None and not state.is_read_only:
            return ""
        calls = [f"It calls {name} {fault}" for name, fault in state.transport.faults().items()]
        if refusing := state.transport.refusing():
            names = " and ".join(refusing)
            waits = f"this node is refused by {names}, which may hold data, so no cluster is formed"
            return ". ".join([f"no leader is known: {waits}", *calls])
        if calls:
            return ". ".join(["no leader is known", *calls])
        if not state.is_read_only:
            return "no leader is known yet: an election is in progress"
        return "no leader is known: most likely no majority of the nodes can be reached"

    def _describe_lag(self) -> str:
        state, core = self._state, self._state.core
        facts = told_by(state.peers, core.leader, core.current_term)
        if facts and any(
            each.snapshot_index_min for each in facts.members if each.id == state.node_id
        ):
            return "it lacks entries that the leader has no more, and takes a copy of the database"
        if (lag := core.commit_index - state.applied_index) > READY_LAG_MAX:
            return f"{lag} committed entries are not applied yet"
        if not state.has_caught_up:
            return (
                f"it is at index {state.applied_index} and still applies what was committed before "
                "it started"
            )
        return ""
