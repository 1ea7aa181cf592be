"""The write path of a group, which connects the Raft core to the log, the peers and the applier.

The objects on this path are state machines that run on the event loop and call each other directly.
Entries pass as opaque bytes from the application socket through the core to the log, the peers and
the applier. Only the applier decodes them.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Protocol

from raftcore.effects import Persist, RoleChanged
from raftcore.messages import AppendEntries, Message, TimeoutNow
from raftcore.types import HardState, Role, data_bytes
from raftdjango.formats.entries import member_name
from raftdjango.formats.wire.peer_pb2 import ForwardResponse, LockMessage, MemberInfo, MemberReport
from raftdjango.node.context import Component
from raftdjango.node.guards import history
from raftdjango.node.limits import (
    APPLY_QUEUE_BYTES_MAX,
    DISK_STALL_THRESHOLD_S,
    DRAIN_TIMEOUT_S,
    LOG_QUEUE_BYTES_MAX,
    READY_LAG_MAX,
)
from raftdjango.node.link.interface import Forward
from raftdjango.node.link.transport import Transport
from raftdjango.node.problems import ProblemKind, join_sentences, with_reason
from raftdjango.node.raft import faults, full_disk
from raftdjango.node.raft.compaction import LogCompactor
from raftdjango.node.raft.leader_info import last_info_from_leader
from raftdjango.node.raft.leadership_transfer import LeadershipTransfer
from raftdjango.node.raft.log_writer import LogWriter
from raftdjango.node.raft.loop import RaftLoop, monotonic_ms
from raftdjango.node.raft.proposals.pending import (
    NO_LEADER_MESSAGE,
    SWEEP_INTERVAL_S,
    FailureReason,
    RequestFailure,
    nothing_written,
)
from raftdjango.node.raft.proposals.write_path import WritePath
from raftdjango.node.raft.reads import BarrierReads, IndexReads
from raftdjango.node.tasks import offload, run_periodically, wait_until

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftcore.types import Entry
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.link.interface import PeerItem
    from raftdjango.node.link.lanes import ConnectionLimits
    from raftdjango.node.problems import Problem
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

IDLE_AFTER_S = 2.0
"""After this long without a pending request, an entry or an election, only the ticker sweeps."""
CATCH_UP_TIMEOUT_S = 3600.0
"""Time after which a node that is still catching up requests the leader's commit index again."""
FREE_SPACE_CHECK_INTERVAL_S = 5.0
"""Interval between checks for low disk space."""
LOG_THREAD_TIMEOUT_S = 5.0
"""Maximum time to wait for the log thread to finish writing when the group is closed."""
_REMOVAL_KINDS = (LockMessage.DRAIN, LockMessage.DRAINING)
"""The kinds of lock messages that `members/changes.py` handles."""
_PERIODIC_TYPES = (MemberInfo, MemberReport)
"""Apart from Raft's messages, the types that an idle group exchanges."""


class ReplicationOwner(Protocol):
    """The object that relays events from the write path to the components in higher layers."""

    def on_persist(self, entries: Sequence[Entry]) -> None: ...

    def on_leader(self) -> None: ...

    def on_caught_up(self) -> None: ...

    def on_migration_applied(self) -> None: ...


class RaftReplication(Component):
    """Runs Raft for a group and acts as the transport's `Receiver`."""

    def __init__(
        self,
        state: GroupState,
        database: LocalDatabase,
        owner: ReplicationOwner,
        connection_limits: ConnectionLimits,
    ) -> None:
        self._state = state
        self._applier_runner = database.runner
        self._owner = owner
        self._event_loop = asyncio.get_running_loop()
        opened = state.opened
        self._hard_state = opened.store.hard_state
        state.transport = Transport(
            state.settings, state.roster, self, connection_limits=connection_limits
        )
        self.log = LogWriter(
            opened.store,
            self._event_loop,
            on_persisted=lambda ticket: self.loop.persisted(ticket),
            on_failure=self._on_log_failure,
            after_sync=lambda: opened.watermarks.record_log_position(opened.store.position),
            name=f"raft-log-{state.name}",
        )
        self.loop: RaftLoop = RaftLoop(
            state.core,
            self._event_loop,
            persist=self._persist,
            send=state.transport.queue,
            flush=state.transport.flush,
            apply=self._apply,
            compact=lambda effect: self.compaction.execute(effect),
            on_role=self._on_role,
            on_reads=lambda outcomes: self.reads.on_outcomes(outcomes),
            on_failure=self._on_core_failure,
        )
        self._writes = WritePath(state, self.loop, database, overloaded=self._is_overloaded)
        self.proposals = self._writes.proposals
        self.locks = self._writes.locks
        self.migrations = self._writes.migrations
        self.reads: IndexReads = IndexReads(
            state, BarrierReads(state, self.proposals), self.loop, database, self.migrations
        )
        self.compaction: LogCompactor = LogCompactor(
            state, self.loop, database, on_failure=self._on_log_failure
        )
        self.leadership = LeadershipTransfer(state, self.loop, self.locks)
        database.write_lock = self.locks
        self._last_active_at = state.now()
        self._sweep_timer: asyncio.Handle | None = None
        self._is_catching_up = False
        self.is_log_in_use = True
        state.problems.on_leaving_service = self._leave_service
        state.problems.watch(ProblemKind.DISK_HANGS, self._describe_stall)
        state.problems.watch(ProblemKind.NO_LEADER, self._describe_no_leader)
        state.problems.watch(ProblemKind.BEHIND, self._describe_lag)

    async def run(self) -> None:
        # No job can be running in a new cluster, or when a process has to start its raftnode.
        if self._state.applied_index and not self._state.process.is_on_demand:
            self.locks.manager.await_restored_rows()
        self.log.start()
        self._state.transport.start()
        self.loop.start()
        self._sweep()
        self._state.tasks.start(self._state.ticker.run(self._sweep_unless_scheduled))
        await run_periodically(
            FREE_SPACE_CHECK_INTERVAL_S, partial(full_disk.check_free_space, self._state)
        )

    def has_work(self) -> bool:
        state = self._state
        is_unsettled = state.leaderless_since is not None or not state.has_caught_up
        is_writing = self.log.stalled_s > 0 or state.core.last_index > state.applied_index
        return is_unsettled or is_writing or self._has_requests

    async def drain(self) -> None:
        """Let pending writes finish and transfer the leadership. Every wait has a timeout.

        Consistent reads are served until `stop`, because they leave nothing unfinished.
        """
        self._state.stopping = True
        self._state.ticker.wake()
        self.proposals.close(self._stopping_failure())
        self.loop.group_commit.release()
        await self.leadership.hand_over()
        await wait_until(lambda: not len(self.proposals), DRAIN_TIMEOUT_S)

    def stop(self) -> None:
        """Stop sending and receiving messages. Entries that are already durable are not lost."""
        self._state.stopping = True
        self.reads.close(self._stopping_failure())
        self.loop.stop()
        self._state.transport.stop()

    def _stopping_failure(self) -> RequestFailure:
        return RequestFailure(
            FailureReason.STOPPING,
            f"Node {self._state.machine} is stopping and did not accept the request.",
        )

    async def close(self) -> None:
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        self.log.stop()
        self.is_log_in_use = not await offload(self.log.join, LOG_THREAD_TIMEOUT_S)

    # -- Events from the core and the applier --------------------------------------------------

    def on_applied(self, batch: AppliedBatch) -> None:
        """Settle the proposals in an applied batch and notify the core.

        The caller must already have updated the group's state for the batch.
        """
        state = self._state
        self._last_active_at = state.now()
        if batch.hand_over_to:
            self.leadership.on_requested(batch.hand_over_to, batch.last_term)
        is_awaited = self.migrations.on_applied()
        self._writes.on_applied(batch)
        state.format_version = batch.format_version
        self.locks.on_applied()
        self.reads.on_applied()
        self.loop.applied(batch.last_index)
        if is_awaited:
            self._owner.on_migration_applied()

    def _persist(self, effect: Persist) -> None:
        self._state.ticker.wake()
        self.migrations.on_persist(effect.entries)
        self._owner.on_persist(effect.entries)
        if effect.hard_state is not None:
            self._hard_state = effect.hard_state
        # Store the commit index with every write. After a power failure, acknowledged entries may
        # be missing from the database, and a leader must not mistake them for uncommitted entries
        # (see guards/lost_writes.py).
        latest = self._hard_state
        hard_state = HardState(latest.current_term, latest.voted_for, self._state.core.commit_index)
        self.log.put(Persist(hard_state, effect.entries, effect.ticket))

    def _apply(self, entries: tuple[Entry, ...]) -> None:
        self._state.ticker.wake()
        history.extend(self._state.history, entries)
        self._applier_runner.put(entries)

    def _on_role(self, change: RoleChanged) -> None:
        state = self._state
        if (change.role, change.term, change.leader) == (state.role, state.term, state.leader):
            return
        state.role = change.role
        state.term = change.term
        state.leader = change.leader
        state.role_since_ms = monotonic_ms()
        if change.leader:
            state.leaderless_since = None
        elif not state.leaderless_since:
            state.leaderless_since = state.now()
        self._log_role_change(change)
        self.leadership.on_leader()
        self._writes.on_leader()
        self.reads.on_leader()
        self._last_active_at = state.now()
        state.ticker.wake()
        if not state.tasks.is_closed:
            # Switch to the short interval so that writes waiting for a leader are retried promptly.
            self._schedule_sweep()
        self._owner.on_leader()

    def _log_role_change(self, change: RoleChanged) -> None:
        # A machine that is waiting to be admitted receives occasional messages from a leader. The
        # resulting role changes are of no interest to the operator.
        level = logging.DEBUG if self._state.roster.is_outside_cluster else logging.INFO
        logger.log(
            level,
            "Group %s: Role changed to %s in term %d (leader: %s).",
            self._state.name,
            change.role.name.lower().replace("_", "-"),
            change.term,
            member_name(change.leader) if change.leader else "unknown",
        )

    def _on_log_failure(self, error: BaseException) -> None:
        self.loop.stop()
        self._on_role(RoleChanged(Role.FOLLOWER, self._state.term, None))
        faults.on_log_failure(self._state, error)

    def _on_core_failure(self, error: BaseException) -> None:
        faults.on_core_failure(self._state, error)
        self._on_role(RoleChanged(Role.FOLLOWER, self._state.term, None))

    def _leave_service(self, problem: Problem) -> None:
        """Reject writes and consistent reads until the group is reopened.

        The node continues to replicate the log.
        """
        state = self._state
        message = with_reason(f"Node {state.machine} is out of service.", problem.detail)
        if problem.kind is not ProblemKind.STOPPED_APPLYING:
            logger.critical("Group %s: %s", state.name, message)
            message = nothing_written(message)
            # Step down, because many of a leader's duties depend on reading its own database.
            self.leadership.begin_handover()
        failure = RequestFailure(FailureReason.STOPPED_APPLYING, message)
        self.proposals.fail_all(failure)
        self.reads.close(failure)

    # -- Events from the transport (see `Receiver`) --------------------------------------------

    def on_batch(self, sender: str, items: Sequence[PeerItem]) -> None:
        if self._state.peers[sender].diverged_at:
            items = [item for item in items if type(item) is MemberReport]
        for item in items:
            if isinstance(item, Message):
                self._on_raft_message(item)
            else:
                self._on_other_item(sender, item)

    def _on_other_item(self, sender: str, item: PeerItem) -> None:
        loop = self.loop
        if type(item) not in _PERIODIC_TYPES:
            self._state.ticker.wake()
        if isinstance(item, Forward):
            append = partial(self._on_forward, sender, item)
            has_write_lock = self.locks.manager.is_from_holder(item.proposal_id)
            loop.group_commit.add(append, len(item.command), immediately=has_write_lock)
        elif isinstance(item, ForwardResponse):
            self.proposals.on_forward_response(item)
        elif isinstance(item, LockMessage) and item.kind not in _REMOVAL_KINDS:
            loop.hurry(sender)
            self.locks.on_lock_message(sender, item)
        else:
            self._state.peers.record(sender, item)
            self._state.handlers[type(item)](sender, item)
            if isinstance(item, MemberReport) and not self._state.peers[sender].diverged_at:
                self.migrations.on_report(item)

    def on_undelivered(self, to: str, items: Sequence[PeerItem]) -> None:
        for item in items:
            if isinstance(item, Forward):
                self.proposals.on_undelivered(item.proposal_id)

    def on_disconnected(self, to: str) -> None:
        self._state.ticker.wake()
        if to == self._state.leader:
            self.proposals.on_leader_unreachable()

    def on_peer_down(self, peer: str) -> None:
        self._state.ticker.wake()
        self.loop.peer_gone(peer)
        self.locks.manager.forget_node(peer)
        record = self._state.peers[peer]
        if not record.gone_at:
            record.gone_at = self._state.now()

    def was_removed(self, member: str) -> bool:
        return member in self._state.core.membership.removed

    def on_rejected_as_non_member(self, applied_index: int, terms: bytes) -> None:
        state = self._state
        # Use the cluster id from the identity file, which survives the loss of the database. A node
        # that has a leader is still a member and only needs to catch up.
        if not state.opened.identity.cluster_id or state.leader is not None:
            return
        if index := history.first_difference(state.history, history.decode(terms)):
            state.leave(
                state.roster.removed,
                warning=f"Keep {state.database.resolve()} and its -wal file. The "
                f"database contains writes that the cluster has lost, starting at entry {index}. "
                + history.describe_row_recovery(state.name, "FILE", state.machine),
            )
        elif applied_index >= state.applied_index:
            # Only trust a peer that is at least as up to date as this node.
            state.leave(state.roster.removed)

    def _on_raft_message(self, message: Message) -> None:
        entries = message.entries if type(message) is AppendEntries else ()
        if entries and self._is_overloaded(data_bytes(entries)):
            return  # An overloaded follower can drop entries because the leader will resend them.
        if type(message) is TimeoutNow:
            self._writes.handover_term = message.term + 1
        self.loop.receive(message)

    def _on_forward(self, sender: str, forward: Forward) -> None:
        self.loop.hurry(sender)
        self._writes.forwards.receive(sender, forward)

    def _is_overloaded(self, new_bytes: int) -> bool:
        return (
            self.log.pending_bytes > LOG_QUEUE_BYTES_MAX
            or self._applier_runner.pending_bytes > APPLY_QUEUE_BYTES_MAX
            or full_disk.is_log_full(self._state, self.log.pending_bytes + new_bytes)
        )

    # -- Deadlines and retries -----------------------------------------------------------------

    @property
    def _has_requests(self) -> bool:
        return len(self.proposals) > 0 or len(self.reads) > 0 or not self.locks.is_idle

    def _sweep_unless_scheduled(self) -> None:
        if self._sweep_timer is None:
            self._sweep()

    def _sweep(self) -> None:
        self._schedule_sweep()
        if len(self.proposals):
            self.proposals.sweep()
        if len(self.reads):
            self.reads.sweep()
        self.locks.sweep()
        state = self._state
        if not state.has_caught_up and not self._is_catching_up and state.leader is not None:
            # Only the leader knows how far behind this node is, so catching up requires a
            # consistent read.
            self._is_catching_up = True
            deadline = state.now() + CATCH_UP_TIMEOUT_S
            self.reads.refresh(deadline=deadline, on_refreshed=self._on_catch_up_result)

    def _schedule_sweep(self) -> None:
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
            self._sweep_timer = None
        if self._has_requests or self._state.now() - self._last_active_at < IDLE_AFTER_S:
            self._sweep_timer = self._event_loop.call_later(SWEEP_INTERVAL_S, self._sweep)

    def _on_catch_up_result(self, result: int | RequestFailure) -> None:
        self._is_catching_up = False
        if not isinstance(result, RequestFailure):
            self._state.has_caught_up = True
            self.locks.on_applied()
            self._owner.on_caught_up()

    # -- Problems ------------------------------------------------------------------------------

    def _describe_stall(self) -> str:
        stalled_s = self.log.stalled_s
        if stalled_s > DISK_STALL_THRESHOLD_S:
            return f"The disk has not responded for {stalled_s:.0f} s."
        return ""

    def _describe_no_leader(self) -> str:
        state = self._state
        if state.core.leader is not None and not state.is_read_only:
            return ""
        peer_errors = [
            f"This node cannot communicate with {name}. {fault}"
            for name, fault in state.transport.faults().items()
        ]
        if rejecting_peers := state.transport.rejecting_peers():
            names = " and ".join(rejecting_peers)
            return join_sentences(
                "No leader is known. This node will not form a new cluster because it was "
                f"rejected by {names}, which may already have data.",
                *peer_errors,
            )
        if peer_errors:
            return join_sentences("No leader is known.", *peer_errors)
        if not state.is_read_only:
            return "No leader is known yet. An election is in progress."
        return NO_LEADER_MESSAGE

    def _describe_lag(self) -> str:
        state = self._state
        if self._needs_snapshot():
            return "The node needs a snapshot because the leader no longer has the missing entries."
        lag = state.core.commit_index - state.applied_index
        if lag > READY_LAG_MAX:
            return f"The node has not yet applied {lag} committed entries."
        if not state.has_caught_up:
            return (
                f"The node is at index {state.applied_index} and is still applying entries that "
                "were committed before it started."
            )
        return self.migrations.describe_delay()

    def _needs_snapshot(self) -> bool:
        """Return whether the leader has reported that this node needs a snapshot."""
        state = self._state
        info = last_info_from_leader(state.peers, state.core.leader, state.core.current_term)
        if info is None:
            return False
        return any(
            member.snapshot_index_min for member in info.members if member.id == state.node_id
        )
