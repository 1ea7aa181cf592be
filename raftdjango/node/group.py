"""Builds the parts that replicate one database on this node, and connects them.

This module passes the events of the core, the applier and the timer on to the parts, and starts and
stops them in order. The decisions are made in the parts, and none of them knows the `Group`.

Everything here runs on the event loop. Entries are opaque: their bytes pass from the worker socket
through the core to the log, the peers and the applier, and only the applier decodes them.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from raftcore.effects import RoleChanged
from raftcore.types import Role
from raftdjango.applier import Gate
from raftdjango.entries import member_name
from raftdjango.files.durable import sync_database
from raftdjango.node.archiving.archiver import Archiver
from raftdjango.node.archiving.feed import Feed
from raftdjango.node.database.applier_runner import ApplierRunner
from raftdjango.node.database.comparing import Verifier
from raftdjango.node.database.copies import SnapshotSender
from raftdjango.node.database.damage import DamageWatch
from raftdjango.node.database.long_entry import LongEntry
from raftdjango.node.database.sqlite_lock_holder import blocking_process
from raftdjango.node.database.uploads import UploadedFiles
from raftdjango.node.limits import APPLY_QUEUE_BYTES_MAX, DRAIN_S, LOG_QUEUE_BYTES_MAX
from raftdjango.node.link.http.copy_requests import CopyRequests
from raftdjango.node.link.inquiries import look_for
from raftdjango.node.members.bootstrap import BootstrapDriver
from raftdjango.node.members.changes import MembershipChanges
from raftdjango.node.members.facts_exchange import FactsExchange
from raftdjango.node.members.levels import Levels
from raftdjango.node.members.other_clusters import OtherClusters
from raftdjango.node.peer_inbox import PeerInbox
from raftdjango.node.raft.compaction import LogCompactor
from raftdjango.node.raft.leader_facts import LeaderFacts
from raftdjango.node.raft.leadership_transfer import LeadershipTransfer, until
from raftdjango.node.raft.log_writer import LogWriter
from raftdjango.node.raft.loop import RaftLoop, monotonic_ms
from raftdjango.node.raft.proposals.pending import SWEEP_S, NodeRefusal, Reason
from raftdjango.node.raft.proposals.write_path import WritePath
from raftdjango.node.raft.reads import BarrierReads, IndexReads
from raftdjango.node.raft.state import GroupState, outage_s
from raftdjango.node.raft.stuck.crashes import CrashCounter
from raftdjango.node.raft.stuck.rejection import Rejection
from raftdjango.node.replica.applied import LogEntries
from raftdjango.node.replica.member import member_copy_part, member_facts
from raftdjango.node.replica.source import Source
from raftdjango.node.replica.tree.member import MemberTree
from raftdjango.node.status.activity.exchange import ActivityExchange
from raftdjango.node.status.faults import FaultHandler
from raftdjango.node.status.member import StatusReport
from raftdjango.node.status.readiness import Readiness
from raftdjango.node.status.reports import MemberReports
from raftdjango.node.workers.server import WorkerSocket
from raftdjango.node.workers.sessions import WorkerSession
from raftdjango.wire.peer_pb2 import Activity, MemberFacts, MemberReport, StuckEntry

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftcore.effects import Persist
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.link.interface import PeerItem, PeerTransport, Receiver
    from raftdjango.node.raft.opening import OpenedGroup
    from raftdjango.node.status.audit_trail.keeper import AuditTrailKeeper
    from raftdjango.node.status.machine import MachineFacts

logger = logging.getLogger("raftdjango.node")

JOIN_S = 5.0
"""How long a stop waits for the log thread and for the applier thread to finish their batch."""
POLL_S = 0.5
"""How often a closed group checks for free space, or whether it should stop waiting."""
COMPACTION_LEVEL = 2
"""Below this level, members may be unable to receive snapshots, so no log is compacted."""
READY_TICKS = 4
"""The ticks of `SWEEP_S` between two checks of readiness and of the bootstrap's progress."""
IDLE_AFTER_S = 2.0
"""After so long without an entry or an election, a group may skip to every `READY_TICKS`th tick."""
HOUSEKEEPING_TICKS = 20
"""The ticks between two runs of `_housekeeping`: one second."""
FREE_SPACE_TICKS = 100
"""The ticks between two checks for a nearly full disk; a multiple of `HOUSEKEEPING_TICKS`."""


class Group:
    """The parts of one replicated database on this node."""

    def __init__(
        self,
        opened: OpenedGroup,
        *,
        transport: Callable[[Receiver], PeerTransport],
        machine: MachineFacts,
        audit_trail: AuditTrailKeeper,
        fail_node: Callable[[str], None],
        reopen: Callable[[int | None], None],
    ) -> None:
        """`fail_node(why)` ends the raftnode.

        `reopen(index_min)` replaces this group with a new one: see `RaftNode._reopen`.
        """
        self.opened = opened
        self.roster = opened.roster
        self.machine = machine
        self.audit_trail = audit_trail
        self.state = GroupState(
            opened.name,
            opened.node_id,
            opened.core,
            term=opened.store.hard_state.current_term,
            applied_index=opened.state.applied_index,
            level=opened.state.level,
            outage_s=outage_s(opened.settings),
        )
        self.state.leaderless_since = self.state.now()
        self._loop = asyncio.get_running_loop()
        self._fail_node = fail_node
        self._reopen = reopen
        self._started = self._closed = self._is_clean_stop = False
        self._ticks = 0
        self._is_idling = False
        self._active_at = self.state.now()
        self._ticker: asyncio.TimerHandle | None = None
        # Where a part calls one that is built after it, a lambda looks that one up late.
        self._build_raft()
        self._build_requests()
        self._build_members()
        self._build_snapshots()
        self._build_rejection()
        self._build_health()
        self._build_endpoints(transport)

    # -- building the parts --------------------------------------------------------------------

    def _build_raft(self) -> None:
        opened, state = self.opened, self.state
        self.faults = FaultHandler(
            state,
            self.roster,
            data_dir=opened.settings.data_dir,
            database=opened.database,
            command_bytes_max=opened.settings.transaction_bytes_max,
            refuse_requests=self._refuse_requests,
            hand_over=lambda: self.leadership.begin_handover(),
            stop_core=lambda: self.raft_loop.stop(),
            step_down=self._step_down,
            fetch_snapshot=self.fetch_snapshot,
            fail_node=self._fail_node,
        )
        self.log = LogWriter(
            opened.store,
            self._loop,
            on_persisted=lambda ticket: self.raft_loop.persisted(ticket),
            on_failure=self.faults.on_log_failure,
            after_sync=lambda: opened.marks.note_log(opened.store.position),
            name=f"raft-log-{state.name}",
            now=state.now,
        )
        self.applier = ApplierRunner(
            opened.applier,
            self._loop,
            members=opened.read_members,
            on_applied=self._on_applied,
            on_fault=self._on_applier_fault,
            name=f"raft-apply-{state.name}",
            now=state.now,
        )
        self.raft_loop: RaftLoop = RaftLoop(
            opened.core,
            self._loop,
            persist=self._persist,
            send=self._queue,
            flush=lambda: self.transport.flush(),
            apply=self.applier.put,
            compact=lambda effect: self.compaction.carry_out(effect),
            on_snapshot_needed=lambda effect: self._facts.on_snapshot_needed(effect),
            on_role=self._on_role,
            on_reads=lambda outcomes: self.reads.on_outcomes(outcomes),
            on_failure=lambda error: self.damage.on_core_failure(error),
        )
        self.group_commit = self.raft_loop.group_commit
        self.feed = Feed(
            state, opened.store, opened.group_dir, rejected=lambda: opened.rejections.rejected
        )
        self.compaction: LogCompactor = LogCompactor(
            opened.core,
            opened.store,
            sync_database=partial(sync_database, opened.database),
            touch=self.raft_loop.touch,
            on_failure=self.faults.on_log_failure,
            unneeded_by_readers=self.feed.unneeded_index,
        )

    def _build_requests(self) -> None:
        state, settings = self.state, self.opened.settings
        self._writes = WritePath(
            state,
            self.raft_loop,
            send=self._send,
            queue=self._queue,
            overloaded=self._is_overloaded,
            held_up=self._held_up,
            command_bytes_max=settings.transaction_bytes_max,
            election_timeout_s=settings.election_timeout_ms / 1000,
        )
        self.proposals = self._writes.proposals
        self.locks = self._writes.locks
        self.reads: IndexReads = IndexReads(
            state,
            BarrierReads(self.proposals, cluster_time_ms=state.cluster_time_ms, now=state.now),
            read_index=self.raft_loop.read_index,
            held_up=self._held_up,
        )
        self.activity = ActivityExchange(
            state,
            self.locks,
            peers=lambda: [member.node_id for member in self.roster.members.values()],
            send=self._send,
            status=self.status,
        )
        self.leadership: LeadershipTransfer = LeadershipTransfer(state, self.raft_loop, self.locks)

    def _build_members(self) -> None:
        opened, state = self.opened, self.state
        self.bootstrap = BootstrapDriver(self.roster, self.proposals, on_formed=self._on_formed)
        self.bootstrap.load(
            opened.state.cluster_id or b"", opened.members, opened.store, state.applied_index
        )
        self._other_clusters = OtherClusters(
            state,
            self.roster,
            url=opened.settings.url,
            has_tables=lambda: opened.applier.state.schema_version > 0,
            is_admitted=lambda name: self.transport.is_admitted(name),
            exchange=lambda *arguments: self.transport.exchange(*arguments),
        )
        self._leader_facts = LeaderFacts()
        self._levels = Levels(state, self.proposals)
        self.membership = MembershipChanges(
            state,
            self.roster,
            self.proposals,
            self._leader_facts,
            send=self._send,
            look_for=partial(look_for, ca_file=opened.settings.ca_file),
            url=opened.settings.url,
            silent_ms=2 * opened.settings.election_timeout_ms,
        )
        self._facts: FactsExchange = FactsExchange(
            state,
            self.raft_loop,
            leader_facts=self._leader_facts,
            compaction=self.compaction,
            membership=self.membership,
            levels=self._levels,
            send=self._send,
            fetch_snapshot=self.fetch_snapshot,
        )

    def _build_snapshots(self) -> None:
        opened = self.opened
        self.uploads = UploadedFiles(opened.group_dir / "given", opened.database)
        opened.applier.find_file = self.uploads.find
        self.snapshots = SnapshotSender(opened.database, opened.group_dir, opened.core)
        # A replica must not replace the copy that a member is downloading.
        self._copies_for_replicas = SnapshotSender(opened.database, opened.group_dir, None)
        self.damage: DamageWatch = DamageWatch(
            self.state,
            opened,
            self.applier,
            self.faults,
            on_other_fault=lambda error: self.rejection.on_applier_fault(error),
            step_down=self._step_down,
            fetch_snapshot=self.fetch_snapshot,
            reopen=partial(self._reopen, None),
        )
        self.verifier = Verifier(
            self.state,
            opened,
            self.proposals,
            leave_service=self.faults.leave_service,
            fetch_snapshot=self.fetch_snapshot,
            reopen=partial(self._reopen, None),
            on_damage=self.damage.on_damage,
        )
        self._archiver = None
        if opened.settings.archive:
            self._archiver = Archiver(self.state, opened, self.feed, self.verifier, self.proposals)

    def _build_rejection(self) -> None:
        opened, state, applier = self.opened, self.state, self.opened.applier
        self._crashes = CrashCounter(opened.group_dir, last_index=opened.store.last_index)
        applier.gate = Gate(opened.rejections.rejected, self._crashes.on_entry)
        self._long_entry: LongEntry = LongEntry(
            state.name, lambda: None if self.rejection.has_failed else applier.current, state.now
        )
        self.rejection: Rejection = Rejection(
            state,
            self.raft_loop,
            applier=applier,
            log=opened.store,
            record=opened.rejections,
            roster=self.roster,
            long_entry=self._long_entry,
            send=self._send,
            delay_requests=lambda why: self.proposals.close(NodeRefusal(Reason.BUSY, why)),
            on_fault=self.faults.on_applier_fault,
            reopen=partial(self._reopen, None),
            fail_node=self._fail_node,
        )

    def _build_health(self) -> None:
        self.readiness = Readiness(
            self.state,
            roster=self.roster,
            leader_facts=self._leader_facts,
            log=self.log,
            reads=self.reads,
            verifier=self.verifier,
            held_up=self._held_up,
            is_left_behind=lambda: self.rejection.applied_elsewhere > self.state.applied_index,
            on_caught_up=self.locks.on_applied,
            peer_faults=lambda: self.transport.faults(),
        )
        self._reports = MemberReports(
            self.state,
            self.machine,
            self.audit_trail,
            send=self._send,
            election_timeout_s=self.opened.settings.election_timeout_ms / 1000,
        )
        self.tree = MemberTree(self.state, lambda: self.opened.store.first_index)
        self._report = StatusReport(
            state=self.state,
            roster=self.roster,
            leader_facts=self._leader_facts,
            store=self.opened.store,
            log=self.log,
            compaction=self.compaction,
            readiness=self.readiness,
            verifier=self.verifier,
            locks=self.locks,
            held_up=self._held_up,
            long_entry=self._long_entry,
            rejection=self.rejection,
            queues=self._queue_sizes,
        )

    def _build_endpoints(self, transport: Callable[[Receiver], PeerTransport]) -> None:
        state, settings = self.state, self.opened.settings
        self.copies = CopyRequests(
            self.uploads,
            self.verifier,
            self.snapshots,
            lambda entry: self._loop.call_soon_threadsafe(self.rejection.reject, entry),
        )
        inbox = PeerInbox(
            state,
            self.raft_loop,
            self._writes,
            reports=self._reports,
            overloaded=self._is_overloaded,
            handlers={
                MemberFacts: self._facts.receive,
                MemberReport: self._on_report,
                StuckEntry: self.rejection.on_report,
                Activity: self.activity.receive,
            },
            on_not_member=self._on_not_member,
            on_cluster_facts=self._other_clusters.answer,
        )
        self.transport: PeerTransport = transport(inbox)
        session = partial(
            WorkerSession,
            state=state,
            database=self.opened.database,
            command_bytes_max=settings.transaction_bytes_max,
            group_commit=self.group_commit,
            proposals=self.proposals,
            locks=self.locks,
            reads=self.reads,
            winners=self.applier.winners,
            status=self.status,
            activity=self.activity,
            has_long_entry=lambda: self._long_entry.facts() is not None,
        )
        self.worker_socket = WorkerSocket(
            settings.socket_path(state.name),
            command_bytes_max=settings.transaction_bytes_max,
            session=session,
        )
        self._applied_entries = LogEntries(
            state, self.opened.store, lambda: self.opened.rejections.rejected
        )
        self.source = Source(
            settings,
            state.name,
            self._applied_entries,
            facts=partial(member_facts, state, self.readiness),
            session=partial(session, is_greeted=True),
            copy_part=partial(member_copy_part, self.verifier, self._copies_for_replicas),
            answer_report=self.tree.answer,
        )

    # -- starting and stopping -----------------------------------------------------------------

    async def start(self) -> None:
        """Begin to serve workers and peers."""
        self._started = True
        self.feed.start(self.opened.connection, self.opened.state)
        self.log.start()
        self.applier.start()
        await self.transport.start()
        await self.worker_socket.start()
        self.raft_loop.start()
        self.verifier.start()
        self.damage.start()
        if self._archiver is not None:
            self._archiver.start()
        self._other_clusters.tick()
        self._check_free_space()
        self._tick()

    async def stop(self) -> None:
        """Let pending writes finish, hand leadership over, and close. Each wait has a timeout."""
        self.locks.drain()
        await until(lambda: not self.locks.is_held_here, DRAIN_S)
        self.state.stopping = True
        refusal = NodeRefusal(
            Reason.STOPPING, f"Node {self.state.machine} is being stopped; nothing was taken."
        )
        self.proposals.close(refusal)
        self.reads.close(refusal)
        self.group_commit.release()
        await self.leadership.hand_over()
        await until(lambda: not len(self.proposals), DRAIN_S)
        if self._archiver is not None:
            await self._archiver.finish()
        self._is_clean_stop = True
        await self.close()

    async def close(self) -> None:
        """Stop all parts at once and close the files. Nothing that is durable is lost.

        It is safe to call this again, also after a `stop` that was cancelled.
        """
        if self._closed:
            return
        self.state.stopping = True
        if self._ticker is not None:
            self._ticker.cancel()
            self._ticker = None
        self.raft_loop.stop()
        self.source.close()
        await self.worker_socket.stop()
        if self._started:
            self._started = False
            await self.transport.stop()
        self.applier.stop()
        self._crashes.close()
        self.audit_trail.save()
        self.uploads.close()
        self.snapshots.close()
        self._copies_for_replicas.close()
        self.verifier.stop()
        if self._archiver is not None:
            self._archiver.close()
        await self.damage.stop()
        await self.compaction.stop()
        is_applied = await asyncio.to_thread(self.applier.join, JOIN_S)
        await self.feed.close(JOIN_S)
        self.log.stop()
        disk_answers = await asyncio.to_thread(self.log.join, JOIN_S)
        if not self._closed:
            self._closed = True
            if disk_answers:
                self.opened.close(is_clean_stop=self._is_clean_stop, is_applying=not is_applied)
            else:
                logger.error(
                    "Group %s: the disk does not answer, so the raftnode ends without closing the "
                    "log. Check the disk. Nothing that was confirmed is lost.",
                    self.state.name,
                )

    async def wait_for_database(self, stop: asyncio.Event) -> bool:
        """After `close`, wait until no thread uses the database. Return False if `stop` is set."""
        while not await asyncio.to_thread(self.applier.join, POLL_S):
            if stop.is_set():
                return False
            self.opened.applier.interrupt()  # Its entry may never end.
        await asyncio.to_thread(self.opened.applier.finish_checkpoint)
        self.opened.connection.close()
        return True

    async def wait_for_free_space(self, stop: asyncio.Event) -> None:
        """After `close`, tell workers that the disk is full, until there is space or a `stop`."""
        if not self.state.disk_full:
            self.faults.on_log_disk_full()
        with suppress(OSError):  # Creating the socket needs space on that disk, too.
            await self.worker_socket.start()
        while not stop.is_set():
            await asyncio.sleep(POLL_S)
            if self.faults.has_space_to_reopen():
                break
        await self.worker_socket.stop()

    # -- events of the core, the applier and the peers -----------------------------------------

    def _persist(self, effect: Persist) -> None:
        self.bootstrap.on_persist(effect.entries)
        self.log.put(effect)

    def _on_applied(self, batch: AppliedBatch) -> None:
        state = self.state
        state.applied_index = batch.last_index
        self._active_at = state.now()
        self.opened.marks.note_applied(batch.last_index)
        self.feed.on_applied(batch)
        if self.source.streams:
            self._applied_entries.note(batch.applied)
            self.source.on_applied()
        if batch.members:
            before = self.roster.rows
            self.bootstrap.on_members(batch.cluster_id, batch.members, batch.last_index)
            self.audit_trail.on_members(before, self.roster.rows)
            self.transport.on_members()
            if self.roster.evicted:
                self._fail_node(self.roster.evicted)
        if batch.hand_over_to not in {"", state.node_id} and state.role is Role.LEADER:
            self.leadership.begin_handover(batch.hand_over_to)
        self._writes.on_applied(batch)
        state.level = batch.level
        self.locks.on_applied()
        self.raft_loop.applied(batch.last_index)

    def _on_applier_fault(self, error: BaseException) -> None:
        if not self._closed:  # Otherwise `wait_for_database` has interrupted it.
            self.damage.on_applier_fault(error)

    def _on_role(self, change: RoleChanged) -> None:
        state = self.state
        if (change.role, change.term, change.leader) == (state.role, state.term, state.leader):
            return
        state.role, state.term, state.leader = change.role, change.term, change.leader
        state.role_since_ms = monotonic_ms()
        state.leaderless_since = None if change.leader else state.leaderless_since or state.now()
        logger.log(
            # A machine that waits to be let in hears from a leader now and then, which is no news.
            logging.DEBUG if self.roster.is_left_out else logging.INFO,
            "Group %s: %s in term %d, leader: %s",
            state.name,
            change.role.name.lower().replace("_", "-"),
            change.term,
            member_name(change.leader) if change.leader else "none known",
        )
        if change.role is Role.LEADER:
            self.audit_trail.note(
                "election", f"{state.machine} became leader in term {change.term}."
            )
        self._writes.on_leader()
        self.reads.on_leader()
        self.activity.on_leader()
        self._end_idling()
        self._advance_bootstrap()

    def _on_report(self, sender: str, report: MemberReport) -> None:
        self._reports.receive(sender, report)
        self.tree.receive(sender, report.replicas)

    def _step_down(self) -> None:
        self._on_role(RoleChanged(Role.FOLLOWER, self.state.term, None))

    def _on_formed(self, cluster_id: bytes) -> None:
        self.state.cluster_id = cluster_id
        self.opened.save_cluster_id(cluster_id)
        self.proposals.open()
        self.reads.open()

    def _on_not_member(self, peer_applied_index: int) -> None:
        """End the raftnode if it was removed while it was away. Ignore a peer that is behind."""
        # The identity file names the cluster even if the database was lost. A node that has a
        # leader is a member that is still catching up.
        was_member = self.opened.identity.cluster_id and self.state.leader is None
        if was_member and peer_applied_index >= self.state.applied_index:
            self._fail_node(self.roster.removed)

    # -- the timer -----------------------------------------------------------------------------

    def _is_idle(self) -> bool:
        """Return whether nothing waits for a sweep, and nothing has happened lately."""
        return (
            self.readiness.was_ready
            and self.state.now() - self._active_at > IDLE_AFTER_S
            and not (len(self.proposals) or len(self.reads))
            and self.locks.is_idle
        )

    def _end_idling(self) -> None:
        """Sweep soon, so that the writes that wait for a new leader lose no time."""
        self._active_at = self.state.now()
        if self._is_idling and self._ticker is not None:
            self._is_idling = False
            self._ticker.cancel()
            self._ticker = self._loop.call_later(SWEEP_S, self._tick)

    def _tick(self, ticks: int = 1) -> None:
        self._ticks += ticks
        self._is_idling = self._ticks % READY_TICKS == 0 and self._is_idle()
        if self._is_idling:
            # All idle groups tick at the same moments, so that the process wakes once for all.
            pause_s = READY_TICKS * SWEEP_S
            at = int(self._loop.time() / pause_s + 1.1) * pause_s
            self._ticker = self._loop.call_at(at, self._tick, READY_TICKS)
        else:
            self._ticker = self._loop.call_later(SWEEP_S, self._tick)
        if len(self.proposals):
            self.proposals.sweep()
        if len(self.reads):
            self.reads.sweep()
        self.locks.sweep()
        self.rejection.tick()
        was_ready = self.readiness.was_ready
        if self._ticks % READY_TICKS == 0 or not was_ready:
            self._advance_bootstrap()
            self.readiness.check()
        if self._ticks % READY_TICKS == 0:
            self.activity.tick()
        if is_second := self._ticks % HOUSEKEEPING_TICKS == 0:
            self._housekeeping()
        if is_second or self._ticks == 1 or self.readiness.was_ready != was_ready:
            self._send_reports()

    def _send_reports(self) -> None:
        status = self.status()
        self.audit_trail.look(status)
        self.audit_trail.save()
        self._reports.send(status, self.tree.report(status))
        self.source.announce()

    def _advance_bootstrap(self) -> None:
        state = self.state
        if state.role is Role.LEADER and not self.bootstrap.is_complete and not state.stopping:
            self.bootstrap.lead()

    def _housekeeping(self) -> None:
        state = self.state
        status = state.core.status(monotonic_ms())
        self._facts.send(status)
        self._facts.check_leader(status, self.opened.settings.election_timeout_ms)
        if state.role is Role.LEADER and self.bootstrap.is_complete and not state.stopping:
            self._levels.lead([each.id for each in status.members if each.id != state.node_id])
            self.membership.lead(status)
            self.raft_loop.touch()
        self.membership.announce_address()
        self._other_clusters.tick()
        if self.roster.is_left_out:
            # A machine that waits to replace a removed member gets the messages for that member,
            # so it must not believe its core that it was removed itself.
            self._reopen(0)
        elif state.core.removed:
            self._fail_node(self.roster.removed)
        if state.level >= COMPACTION_LEVEL:
            self.compaction.look()
        self._long_entry.check()
        self.uploads.sweep(self.opened.applier.state.time_ms)
        self.snapshots.sweep()
        self._copies_for_replicas.sweep()
        self.feed.tick()
        if self._archiver is not None:
            self._archiver.tick()
        self.damage.tick()
        self.verifier.tick(state.cluster_time_ms())
        self._check_free_space()

    def _check_free_space(self) -> None:
        if self.state.disk_full:
            if self.faults.has_space_to_reopen():
                self._reopen(None)
        elif self._ticks % FREE_SPACE_TICKS == 0:
            self.faults.warn_of_low_space()

    # -- what the parts and the HTTP endpoints call --------------------------------------------

    @property
    def cluster_id(self) -> bytes:
        """The id of the cluster; empty until it has formed."""
        return self.state.cluster_id

    def status(self) -> dict[str, Any]:
        """Return the facts that `raftctl status --json` prints."""
        status = self._report.facts()
        status["archive"] = self._archiver and self._archiver.facts()
        self._reports.describe(status)
        return status | {
            "counts": self.activity.meter.totals.facts(),
            "replicas": self.tree.facts(),
        }

    def _send(self, to: str, item: PeerItem) -> None:
        self.transport.send(to, item)

    def _queue(self, to: str, item: PeerItem) -> None:
        self.transport.queue(to, item)

    def _held_up(self) -> str:
        return blocking_process(self.opened.database, self.applier, self.locks)

    def _is_overloaded(self) -> bool:
        return (
            self.log.pending_bytes > LOG_QUEUE_BYTES_MAX
            or self.applier.pending_bytes > APPLY_QUEUE_BYTES_MAX
        )

    def _queue_sizes(self) -> dict[str, int]:
        return {
            "proposals": len(self.proposals),
            "proposal_bytes": self.proposals.waiting_bytes,
            "reads": len(self.reads),
            "log_bytes": self.log.pending_bytes,
            "apply_bytes": self.applier.pending_bytes,
            "connections": len(self.worker_socket),
        }

    def _refuse_requests(self, refusal: NodeRefusal) -> None:
        self.proposals.fail_all(refusal)
        self.reads.close(refusal)

    def fetch_snapshot(self, index_min: int = 1) -> None:
        """Replace the database with another member's snapshot as of `index_min` or later."""
        # The snapshot may be as old as the applied index, so the log must keep all later entries.
        self.compaction.end()
        self._reopen(max(self.state.applied_index, index_min, self.rejection.applied_elsewhere))
