"""Builds the components of a member's open database and passes events to them in a fixed order.

This module contains only the wiring; the components make all decisions. Each component receives the
`GroupState` and the lower-layer components that it uses.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from raftcore.types import Role
from raftdjango.conf import is_cache_only
from raftdjango.node.archiving.archiver import Archiver
from raftdjango.node.archiving.feed import Feed, remove_entry_metadata
from raftdjango.node.context import Components
from raftdjango.node.database.local import LocalDatabase
from raftdjango.node.database.snapshots import SnapshotServer
from raftdjango.node.database.uploads import UploadedFiles, Uploads
from raftdjango.node.expiry.log import LogExpiry
from raftdjango.node.expiry.unused_uploads import UnusedUploads
from raftdjango.node.guards.lost_writes import LostWritesGuard
from raftdjango.node.guards.split_brain import SplitBrainGuard
from raftdjango.node.link.calls import GetStatus
from raftdjango.node.members.bootstrap import Bootstrap
from raftdjango.node.members.changes import MembershipChanges
from raftdjango.node.members.healing import Healer
from raftdjango.node.members.info_exchange import InfoExchange
from raftdjango.node.members.join_requests import JoinRequests
from raftdjango.node.members.majority import MemberComparer
from raftdjango.node.members.plain_peers import PlainPeersGuard
from raftdjango.node.raft.reapplying import Reapplying
from raftdjango.node.raft.replication import RaftReplication
from raftdjango.node.raft.stuck.rejection import Rejection
from raftdjango.node.replica.applied import encode_feed_batch
from raftdjango.node.replica.member import MemberSource
from raftdjango.node.status.activity.exchange import ActivityExchange
from raftdjango.node.status.audit_trail.rehearsals import failed_base_index
from raftdjango.node.status.clocks import member_clocks
from raftdjango.node.status.member import RaftStatus
from raftdjango.node.status.readiness import Readiness
from raftdjango.node.status.reports import REPORT_INTERVAL_S, MemberReports, report_phase_s
from raftdjango.node.status.reuse import ReportedStatus
from raftdjango.node.status.slowness import SlownessMonitor
from raftdjango.node.tasks import offload, run_periodically

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Sequence, Sized

    from raftcore.types import Entry
    from raftdjango.formats.wire.status import Status
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.link.lanes import ConnectionLimits
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.status.audit_trail.keeper import AuditTrailKeeper
    from raftdjango.node.status.machine import MachineInfo


@dataclass(slots=True)
class RetainedState:
    """The state that is kept when a group is closed and reopened."""

    machine: MachineInfo
    connection_limits: ConnectionLimits
    audit_trail: AuditTrailKeeper
    first_ready: asyncio.Event
    app_socket: Sized
    wants_to_join: bool
    activity: ActivityExchange | None = None
    passed_index: int | None = None
    is_from_snapshot: bool = False
    """Whether a snapshot has replaced the database since the group was last closed."""
    healed: str = ""
    """A description of the most recent healing, including where the corrupt files are kept."""


class Group:
    """An open database on a member. Use this class only on the event loop."""

    def __init__(self, state: GroupState, retained: RetainedState) -> None:
        self.state = state
        self._retained = retained
        opened = state.opened
        self._audit_trail = retained.audit_trail
        self._is_clean_stop = False
        self._reapplying = Reapplying(state)
        self.database = database = LocalDatabase(state, opened.connection, opened.applier, self)
        self.raft = raft = RaftReplication(state, database, self, retained.connection_limits)
        self._bootstrap = Bootstrap(state, raft)
        self.rejection = Rejection(state, raft, database, retained.passed_index)
        self._healer = Healer(state, database, self.rejection)
        self.comparer = MemberComparer(state, database, self._healer, raft.proposals)
        self._healer.is_corruption_shared = self.comparer.is_corruption_shared
        self._feed: Feed | None = None
        self._archiver: Archiver | None = None
        is_archived = state.settings.archive and not is_cache_only(state.name)
        if retained.is_from_snapshot or not is_archived:
            remove_entry_metadata(state.directory)
        if is_archived:
            self._feed = Feed(state, lambda: member_clocks(state.peers))
            self._archiver = Archiver(state, self._feed, self.comparer, raft)
            self._archiver.failed_base_index = partial(failed_base_index, state.directory)
        self.activity = ActivityExchange(state, raft.locks, retained.activity)
        self._readiness = Readiness(state, retained.first_ready)
        lost_writes = LostWritesGuard(state, self.comparer.resync)
        fairness = raft.locks.fairness
        self._reports = MemberReports(
            state, retained.machine, retained.audit_trail, lost_writes, fairness
        )
        self._plain_peers = PlainPeersGuard(state)
        self._reported_status = ReportedStatus(state, self._reports, self.comparer)
        self.replicas = MemberSource(self, self.comparer)
        self.source = source = self.replicas.source
        self.comparer.has_replicas = lambda: bool(source.streams)
        self._components = Components(
            state,
            self.rejection,
            self._healer,
            database,
            self._archiver,
            self._feed,
            raft.compaction,
            raft,
            self._bootstrap,
            InfoExchange(state, raft),
            JoinRequests(state, raft.proposals),
            MembershipChanges(state, raft),
            SplitBrainGuard(state, wants_to_join=retained.wants_to_join),
            self.comparer,
            lost_writes,
            self._plain_peers,
            SnapshotServer(state, state.core),
            Uploads(UploadedFiles(state.directory, state.database), opened.applier),
            self.replicas,
            self.activity,
            RaftStatus(state, raft, database),
            SlownessMonitor(state, database, fairness),
            self._readiness,
            self._reports,
            LogExpiry(state, raft),
            UnusedUploads(state, raft.proposals),
        )
        state.handlers = {**self._components.handlers, GetStatus: self._handle_get_status}
        if retained.is_from_snapshot:
            self._audit_trail.record(
                "resync", f"{state.machine} resynced its database from another member."
            )
        self._components.start()
        state.tasks.start(state.ticker.run(self._check_readiness))
        phase_s = report_phase_s(state.machine, state.settings.nodes)
        state.tasks.start(
            run_periodically(REPORT_INTERVAL_S, self._send_periodic_reports, phase_s=phase_s)
        )

    async def drain(self) -> None:
        """Let pending writes finish, transfer leadership, and archive the last entries."""
        await self.raft.drain()
        if self._archiver is not None:
            await self._archiver.finish()
        self._is_clean_stop = True

    async def close(self) -> None:
        """Stop all components immediately and close the files. No durable data is lost."""
        self.raft.stop()
        self.source.close()
        self.database.runner.stop()
        self._audit_trail.save()
        await self._components.close()
        self._retained.activity = self.activity
        self._retained.passed_index = self.rejection.passed_index
        self._retained.is_from_snapshot = False
        is_synced = False
        if not self.database.is_in_use and not self.raft.is_log_in_use:
            # Sync even after a failure, because the next raftnode would miss an earlier disk error.
            is_synced = self.database.syncer.sync_before_closing()
            self.database.syncer.close()
        self.state.opened.close(
            is_clean_stop=self._is_clean_stop and is_synced,
            is_applying=self.database.is_in_use,
            is_writing=self.raft.is_log_in_use,
        )

    # -- Events of the write path --------------------------------------------------------------

    def on_persist(self, entries: Sequence[Entry]) -> None:
        self._bootstrap.on_persist(entries)

    def on_applied(self, batch: AppliedBatch) -> None:
        state = self.state
        state.applied_index = batch.last_index
        state.applied_term = batch.last_term
        state.opened.watermarks.record_applied_index(batch.last_index)
        self.database.on_commit()
        self._reapplying.on_applied()
        if self._feed is not None:
            self._feed.on_applied(batch)
        self.replicas.on_applied(batch)
        if batch.members:
            previous_rows = state.roster.rows
            self._bootstrap.on_members(batch.cluster_id, batch.members, batch.last_index)
            self._audit_trail.on_members(previous_rows, state.roster.rows)
            if state.roster.eviction_reason:
                state.leave(state.roster.eviction_reason)
        self.raft.on_applied(batch)
        state.wakeups.on_changed(batch.changed_tables)

    def on_applier_fault(self, error: BaseException) -> None:
        self.state.ticker.wake()
        # Closing the group interrupts the applier, and the resulting error is not a fault.
        if not self.state.tasks.is_closed:
            self._healer.on_applier_fault(error)

    def on_leader(self) -> None:
        state = self.state
        if state.role is Role.LEADER:
            self._audit_trail.record(
                "election", f"{state.machine} became leader in term {state.term}."
            )
        self.activity.on_leader()
        self._bootstrap.propose_if_leader()

    def on_caught_up(self) -> None:
        self._check_readiness()

    def on_migration_applied(self) -> None:
        self._send_reports()  # The leader keeps the write lock until it learns of this.

    # -- The status ----------------------------------------------------------------------------

    def status(self) -> Status:
        """Return the group's status, as printed by `raftctl status --json`."""
        status = self._components.status()
        status.setdefault("archive", None)
        status["healed"] = self._retained.healed
        status["from_copy"] = self._retained.is_from_snapshot
        status["queues"]["connections"] = len(self._retained.app_socket)
        self._reports.describe(status)
        return status

    def readiness(self) -> Status:
        """Return the part of the status that a health check needs, which is far cheaper."""
        status = self._readiness.status() | self._bootstrap.status()
        status["read_only"] = self.state.is_read_only
        # A new transaction would have to wait for the restart, so prefer another machine.
        if self.state.process.drain.is_active(self.state.now()):
            status["ready"] = False
        return status

    async def encoded_entries(self, after: int) -> bytes:
        """Return a batch of the feed's entries for an undo, or b"" if they are not available."""
        if self._feed is None or not self._feed.is_clock_ready:
            return b""
        return await offload(encode_feed_batch, self._feed, after)

    async def _handle_get_status(self, call: GetStatus, caller: object) -> Status:
        return self.status()

    def _check_readiness(self) -> None:
        if self._readiness.has_changed():
            self._send_reports()

    def _send_periodic_reports(self) -> None:
        status = self._reported_status.reuse()
        if status is None or self._components.has_work():
            self.state.ticker.wake()
        else:
            self.state.ticker.on_idle_check()
        if status is None:
            self._send_reports()
        else:
            self._report(status)
        # The timers of all groups fire in the same iteration of the event loop. Without this flush,
        # a report would wait while the other groups build theirs, which would inflate the measured
        # round-trip time.
        self.state.transport.flush()
        self._plain_peers.check()

    def _send_reports(self) -> None:
        status = self.status()
        self._reported_status.store(status)
        self._report(status)

    def _report(self, status: Status) -> None:
        self._audit_trail.observe_status(status)
        self._audit_trail.save()
        self.activity.record_lags(status)
        self._reports.send(status, self.replicas.report(status))
