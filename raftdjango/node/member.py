"""The raftnode of a member, and the steps in the life cycle of each of its databases.

A new `Group` is created each time a database is opened. The group keeps voting and storing entries
while a snapshot is being downloaded.

`members/plans.py` describes how the snapshot is obtained and installed.

While a database is closed, the node has no connection to the other members, so it neither votes nor
acknowledges entries. It still reports its status, and application processes wait as they do during
a restart.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import boot_marker
from raftdjango.formats.wire.peer_pb2 import Join
from raftdjango.node.app_socket.sessions import AppSession, ClosedSession
from raftdjango.node.context import Context
from raftdjango.node.database.healing_history import HealingHistory
from raftdjango.node.database.installing import partial_snapshots, received_snapshot_path
from raftdjango.node.database.stored_state import read_stored_state
from raftdjango.node.errors import (
    DatabaseBehindLog,
    DatabaseCorrupt,
    DatabaseIncomplete,
    LogLost,
    MustJoin,
    NodeRemoved,
    SnapshotNeeded,
)
from raftdjango.node.group import Group, RetainedState
from raftdjango.node.guards.cloned_disks import reject_cloned_disk
from raftdjango.node.life_cycle import LifeCycle
from raftdjango.node.link.lanes import ConnectionLimits
from raftdjango.node.members.plans import (
    FetchedSnapshot,
    JoinPlan,
    Plan,
    RejoinPlan,
    ResyncPlan,
    SnapshotTooOld,
    install_snapshot,
)
from raftdjango.node.members.successor import Successor
from raftdjango.node.problems import describe_not_ready, join_sentences, with_reason
from raftdjango.node.process import Node
from raftdjango.node.raft import watermarks
from raftdjango.node.raft.full_disk import describe_full_disk, wait_for_space
from raftdjango.node.raft.leadership_transfer import balance_leaders
from raftdjango.node.raft.opening import open_group
from raftdjango.node.raft.state import GroupState
from raftdjango.node.startup_checks import check_before_writing
from raftdjango.node.status.audit_trail.keeper import AuditTrailKeeper
from raftdjango.node.status.machine import MachineInfo
from raftdjango.node.status.summary import down_health
from raftdjango.node.tasks import run_periodically
from raftdjango.utils.files.space import is_full

if TYPE_CHECKING:
    from collections.abc import Awaitable, Iterable, Mapping
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.formats.system_tables.members import MemberRow
    from raftdjango.formats.wire.status import Status
    from raftdjango.node.app_socket.server import Responder, Session

logger = logging.getLogger("raftdjango.node")

BALANCE_INTERVAL_S = 5.0
"""Interval between checks of whether this node leads more than its share of the groups."""
_REJOIN_NOTICE = (
    "The node will not vote until it has rejoined the cluster as a new member. To admit the node, "
    "the other available members must form a majority."
)
_RESYNC_NOTICE = "The node will download a snapshot from another member."


class RaftNode(Node["Member"]):
    """The raftnode of a member."""

    def __init__(
        self, settings: Settings, databases: Mapping[str, Path], *, join: Join | None = None
    ) -> None:
        """Create the node.

        If `join` is given, the node never forms a new cluster and sends a join request for every
        group that has no local data. Otherwise, the node sends a join request only after a peer has
        reported that a cluster exists.
        """
        super().__init__(settings, databases, http=settings)
        self.join = join
        if join is not None:
            join.process = self.id
        self.machine = MachineInfo(self.http)
        self.connection_limits = ConnectionLimits()

    async def run(self) -> None:
        self.tasks.start(run_periodically(BALANCE_INTERVAL_S, self._balance_leaders))
        await super().run()

    def _balance_leaders(self) -> None:
        open_groups = [member.group for member in self.groups.values() if member.group]
        balance_leaders([group.raft.leadership for group in open_groups])

    def _check_files(self) -> None:
        check_before_writing(self.settings, self.databases)

    async def _check_identity(self) -> None:
        await reject_cloned_disk(self.settings, self.databases, boot_marker.boot_id())

    def _make_group(self, name: str, database: Path) -> Member:
        return Member(self, name, database)


@dataclass(frozen=True, slots=True)
class _ClosedStatus:
    """The details that are reported along with `closed_reason` while the database is closed."""

    remedy: str = ""
    is_disk_full: bool = False


class Member(LifeCycle[FetchedSnapshot]):
    """One database of a member."""

    def __init__(self, node: RaftNode, name: str, database: Path) -> None:
        context = Context(node, name, database)
        super().__init__(context)
        self._healing_history = HealingHistory(name, context.machine)
        self._retained = RetainedState(
            machine=node.machine,
            connection_limits=node.connection_limits,
            audit_trail=AuditTrailKeeper(context.directory, context.machine),
            first_ready=self.first_ready,
            app_socket=self.app_socket,
            wants_to_join=node.join is not None,
        )
        self._retained.audit_trail.record("start", f"The raftnode on {context.machine} started.")
        self.group: Group | None = None
        """The open group, or None while the database is closed."""
        self._closed_status = _ClosedStatus()
        self._join_request = _initial_join_request(node, context)
        """The join request to send if the group has no data, or None if no join is needed."""
        self._plan: Plan | None = None
        """The plan for replacing the database. Reset to None when the database is reopened."""
        self._visible_index = 0
        """The last log index that was visible to applications before the database was closed."""
        self._must_resync = False
        """Whether to resync after reopening, because a downloaded snapshot was not installed."""
        self._retry_index_min = 0
        """The minimum log index of the next snapshot, if the previous snapshot was too old."""
        node.removals.join_checks[name] = self._has_joined

    def _has_joined(self) -> bool:
        # The identity file has the cluster id even if the database is lost.
        if self.group is not None and self.group.state.opened.identity.cluster_id:
            return True
        return bool(self.context.cluster_id)

    @property
    def served(self) -> Group | None:
        """The group that handles requests from other nodes, or None if the database is closed."""
        return self.group

    def open_session(self, connection: Responder) -> Session:
        if self.group is not None:
            return AppSession(connection, self.group)
        return ClosedSession(
            connection, self.context, self, is_disk_full=self._closed_status.is_disk_full
        )

    def status(self) -> Status:
        if self.group is not None:
            return self.group.status()
        context = self.context
        reason = join_sentences(self.closed_reason, self._closed_status.remedy, context.wait_reason)
        # The log may be lost even if there is no plan, because creating a plan can fail on a full
        # disk.
        is_log_lost = isinstance(context.snapshot_needed, LogLost)
        is_corrupt = is_log_lost or bool(self._plan and self._plan.corruption)
        return {
            "node": context.machine,
            "group": context.name,
            "cluster_id": context.cluster_id.hex(),
            "role": None,
            "term": None,
            "leader": None,
            "commit_index": None,
            "last_index": None,
            "level": context.format_version,
            "applied_index": context.applied_index,
            "members": [],
            "expected": {},
            "ready": False,
            "not_ready_reason": reason,
            "copied_bytes": context.download_progress,
            "may_serve_reads": False,
            "read_only": True,
            "differs": "",
            "damage": reason if is_corrupt else "",
            "disk_low": self.closed_reason if self._closed_status.is_disk_full else "",
            "health": down_health(describe_not_ready(context.machine, reason)),
        }

    # -- The steps -----------------------------------------------------------------------------

    def _open(self) -> None:
        context = self.context
        if context.name in self._process.removals:
            self._stay_closed()
            return
        self._reconnect_apps()
        opened = open_group(
            context.settings, context.name, context.database, join=self._join_request is not None
        )
        try:
            self.group = Group(GroupState(self._process, opened), self._retained)
        except BaseException:
            opened.close()
            raise
        self.context = self.group.state
        self._join_request = None
        self._plan = None
        if self._must_resync:
            self._must_resync = False
            self.group.comparer.resync()

    def _stay_closed(self) -> None:
        """Leave a group that has removed this node closed until the raftnode exits."""
        context = self.context
        context.must_reopen.clear()
        context.wait_reason = ""
        self._plan = None
        self._process.serving_machines.pop(context.name, None)
        self._mark_closed(self._process.removals.describe(context.machine))
        logger.warning(
            "Group %s has removed this node. The raftnode will exit when all groups have done so.",
            context.name,
        )

    def _await_snapshot(self, snapshot_needed: SnapshotNeeded) -> None:
        """Choose the plan for a database that cannot be opened."""
        context = self.context
        applied, members = read_stored_state(context.database)
        if len(members or context.settings.nodes) <= 1:
            raise snapshot_needed  # No other member could provide a snapshot.
        context.format_version = applied.format_version
        context.applied_index = applied.applied_index
        context.cluster_id = applied.cluster_id or context.cluster_id
        context.wait_reason = ""

        if isinstance(snapshot_needed, MustJoin):
            assert self._join_request is not None
            self._plan = JoinPlan(members=members, request=self._join_request)
            self._mark_closed(snapshot_needed.reason)
            return
        if isinstance(snapshot_needed, LogLost):
            successor = Successor(context, applied, members)
            self._plan = RejoinPlan(
                members=members, corruption=snapshot_needed.reason, successor=successor
            )
            self._visible_index = 0  # Without a log, the node cannot catch up after a snapshot.
            remedy = _REJOIN_NOTICE
        else:
            if isinstance(snapshot_needed, DatabaseCorrupt):
                context.corruption = snapshot_needed.reason
            self._plan = self._resync_plan(
                snapshot_needed, members, corruption=self._describe_corruption(snapshot_needed)
            )
            self._visible_index = watermarks.read_watermarks(context.directory).applied_index
            remedy = _resync_remedy(snapshot_needed)
        self._mark_closed(snapshot_needed.reason, remedy)
        if isinstance(snapshot_needed, DatabaseCorrupt):
            self.closed_finding = snapshot_needed.finding
        self._log_closed(join_sentences(snapshot_needed.reason, remedy))

    def _describe_corruption(self, snapshot_needed: SnapshotNeeded) -> str:
        """Return the `corruption` value of the plan for a database that cannot be opened."""
        # A crash during the installation of a snapshot leaves a gap between the database and the
        # log. Nothing was lost, so the operator must not be led to suspect the disk.
        was_installing = received_snapshot_path(self.context).exists()
        if was_installing and isinstance(snapshot_needed, DatabaseIncomplete):
            return ""
        return snapshot_needed.reason

    def _resync_plan(
        self, snapshot_needed: SnapshotNeeded, members: Iterable[MemberRow], corruption: str
    ) -> Plan:
        index_min = max(snapshot_needed.index_min, self._retry_index_min, 1)
        return ResyncPlan(members=tuple(members), corruption=corruption, index_min=index_min)

    async def _fetch(self, snapshot_needed: SnapshotNeeded) -> FetchedSnapshot | None:
        if self.group is not None:  # A component of the open group has requested the snapshot.
            members = self.group.state.roster.members.values()
            self._plan = self._resync_plan(
                snapshot_needed, members, corruption=self.context.corruption
            )
        plan = self._plan
        assert plan is not None
        if plan.corruption:
            await self._healing_history.throttle()
        try:
            snapshot = await plan.fetch(self.context)
        except NodeRemoved as error:
            self.context.leave(str(error))
            return None
        if snapshot is not None:
            self._must_resync = True
        elif isinstance(plan, JoinPlan):
            self._join_request = None
        return snapshot

    async def _close(self) -> None:
        group = self.group
        if group is None:
            return
        self.group = None
        if self._process.stop.is_set():
            self._mark_closed("The raftnode is stopping.")
        elif self.context.snapshot_needed is not None:
            self._mark_closed(self.context.snapshot_needed.reason)
        else:
            self._mark_closed("The raftnode is reopening the database.")
        await group.close()
        self._visible_index = group.database.applier.state.applied_index

    def _install(self, fetched: FetchedSnapshot) -> None:
        # Corruption may have been detected during the download. Read `context.corruption` now,
        # because installing the snapshot resets it.
        corruption = fetched.plan.corruption or self.context.corruption
        result = install_snapshot(self.context, fetched, self._visible_index)
        if isinstance(result, SnapshotTooOld):
            self._retry_index_min = result.index_min
            return
        if corruption or result.quarantined_database:
            self._retained.healed = self._healing_history.on_healed(
                corruption or "The database was corrupt.",
                result.quarantined_log,
                result.quarantined_database,
            )
        self._retained.is_from_snapshot = not isinstance(fetched.plan, JoinPlan)
        self._join_request = None
        self._must_resync = False
        self._retry_index_min = 0

    def _on_failure(self, error: Exception) -> Awaitable[object]:
        context = self.context
        full_directories = [path for path in context.directories if is_full(error, path)]
        if not full_directories:
            raise error
        context.wait_reason = ""
        self._mark_closed(describe_full_disk(context, full_directories[0]), is_disk_full=True)
        self._log_closed(self.closed_reason)
        return wait_for_space(context)

    def _has_lock_holders(self) -> bool:
        group = self.group
        return group is not None and not group.state.is_read_only and group.raft.locks.has_holders()

    def _reject_lock_waiters(self) -> None:
        if self.group is not None:
            self.group.raft.locks.reject_waiters()

    async def _finish_writes(self) -> None:
        if self.group is not None:
            await self.group.drain()

    def _mark_closed(self, reason: str, remedy: str = "", *, is_disk_full: bool = False) -> None:
        self.closed_reason = reason
        self.closed_finding = ""
        self._closed_status = _ClosedStatus(remedy=remedy, is_disk_full=is_disk_full)
        # Creating the socket fails if the disk is full. In that case, `_open` tries again later.
        with suppress(OSError):
            self._reconnect_apps()

    def _log_closed(self, reason: str) -> None:
        statement = f"Group {self.context.name} is out of service on node {self.context.machine}."
        logger.critical("%s", with_reason(statement, reason))

    def _reconnect_apps(self) -> None:
        """Force application processes to reconnect, because their sessions are now outdated."""
        if not self.app_socket.is_stopped:
            self.app_socket.stop()
            self.app_socket.start()


def _resync_remedy(snapshot_needed: SnapshotNeeded) -> str:
    if isinstance(snapshot_needed, DatabaseBehindLog):
        # A bug that discards commits is likely to do so on every member.
        return join_sentences(
            _RESYNC_NOTICE,
            "If no member can provide one, proceed as follows.",
            snapshot_needed.REMEDY,
        )
    return _RESYNC_NOTICE


def _initial_join_request(node: RaftNode, context: Context) -> Join | None:
    """Return the join request to send if the group has no data, or None to open it normally."""
    if node.join is None and partial_snapshots(context):
        # A machine that joined automatically may have restarted during its first download. Opening
        # the empty database would discard that download. A node that has data ignores this request.
        return Join(url=context.settings.url, process=node.id, is_empty=True)
    return node.join
