"""The raftnode of a member, and the steps in the life cycle of each of its databases.

Each opening creates a new `Group`, which keeps voting and storing entries while a snapshot is being
downloaded. `members/plans.py` describes how the snapshot is obtained and installed.

While a database is closed, the node has no connection to the other members, so it neither votes nor
acknowledges entries. It still reports its status, and application processes wait as for a restart.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.fileio.space import is_full
from raftdjango.node.app_socket.sessions import AppSession, ClosedSession
from raftdjango.node.context import Context
from raftdjango.node.database.healing_history import HealingHistory
from raftdjango.node.database.installing import unfinished_copies
from raftdjango.node.database.stored_state import survey
from raftdjango.node.errors import DatabaseCorrupt, LogLost, MustJoin, SnapshotNeeded
from raftdjango.node.group import Group, Lasting
from raftdjango.node.guards.cloned_disks import refuse_copy
from raftdjango.node.life_cycle import LifeCycle
from raftdjango.node.link.lanes import ConnectionTurns
from raftdjango.node.members.healing import TAKES_A_COPY
from raftdjango.node.members.plans import (
    FetchedSnapshot,
    JoinPlan,
    Plan,
    RejoinPlan,
    ResyncPlan,
    TooOld,
    install_snapshot,
)
from raftdjango.node.members.successor import Successor
from raftdjango.node.process import Node
from raftdjango.node.raft import watermarks
from raftdjango.node.raft.faults import describe_full_disk, wait_for_space
from raftdjango.node.raft.leadership_transfer import balance_leaders
from raftdjango.node.raft.opening import open_group
from raftdjango.node.raft.state import GroupState
from raftdjango.node.startup_checks import check_before_writing
from raftdjango.node.status.audit_trail.keeper import AuditTrailKeeper
from raftdjango.node.status.machine import MachineInfo
from raftdjango.node.status.summary import down
from raftdjango.node.tasks import every
from raftdjango.wire.peer_pb2 import Join

if TYPE_CHECKING:
    from collections.abc import Awaitable, Iterable, Mapping
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.node.app_socket.server import Answering, Session
    from raftdjango.system_tables.members import MemberRow
    from raftdjango.wire.status import Status

logger = logging.getLogger("raftdjango.node")

BALANCE_S = 5.0
"""How often this node checks whether it leads more than its share of the groups."""
JOINS_ANEW = (
    "it does not vote, and joins as a new member, which a majority of the members has to allow "
    "without it"
)


class RaftNode(Node["Member"]):
    """The raftnode of a member."""

    def __init__(
        self, settings: Settings, databases: Mapping[str, Path], *, join: Join | None = None
    ) -> None:
        """With `join`, the node never forms a cluster, and asks to join each group that has no data.

        Without `join`, it asks only after a peer has reported that a cluster exists.
        """
        super().__init__(settings, databases, settings)
        self.join = join
        if join is not None:
            join.process = self.id
        self.machine = MachineInfo(self.http)
        self.turns = ConnectionTurns()

    async def run(self) -> None:
        self.tasks.start(every(BALANCE_S, self._balance))
        await super().run()

    def _balance(self) -> None:
        balance_leaders([each.group.raft.leadership for each in self.groups.values() if each.group])

    def _check_files(self) -> None:
        check_before_writing(self.settings, self.databases)

    async def _check_identity(self) -> None:
        await refuse_copy(self.settings, self.databases, watermarks.boot_id())

    def _make_group(self, name: str, database: Path) -> Member:
        return Member(self, name, database)


@dataclass(frozen=True, slots=True)
class _ClosedStatus:
    """What the status adds to `why_closed` while the database is closed."""

    remedy: str = ""
    is_disk_full: bool = False


class Member(LifeCycle[FetchedSnapshot]):
    """One database of a member."""

    def __init__(self, node: RaftNode, name: str, database: Path) -> None:
        context = Context(node, name, database)
        super().__init__(context)
        self._healing_history = HealingHistory(name, context.machine)
        self._lasting = Lasting(
            node.machine,
            node.turns,
            AuditTrailKeeper(context.directory, context.machine),
            self.first_ready,
            self.worker_socket,
            wants_to_join=node.join is not None,
        )
        self._lasting.audit_trail.note("start", f"The raftnode of {context.machine} was started.")
        self.group: Group | None = None
        """None while the database is closed."""
        self._closed = _ClosedStatus()
        self._join_request = _initial_join_request(node, context)
        """The request to send if the group has no data. None once the machine need not join."""
        self._plan: Plan | None = None
        """How the database is being replaced. None again once it has been reopened."""
        self._visible_index = 0
        """The last entry that application processes may have read before the database was closed."""
        self._must_resync = False
        """Whether a snapshot was downloaded but not installed, so the next opening needs another."""
        self._retry_index = 0
        """The index that the next snapshot must include, after a snapshot was too old."""

    @property
    def served(self) -> Group | None:
        """The group that answers other nodes, or None while the database is closed."""
        return self.group

    def open_session(self, connection: Answering) -> Session:
        if self.group is not None:
            return AppSession(connection, self.group)
        return ClosedSession(connection, self.context, self, is_disk_full=self._closed.is_disk_full)

    def status(self) -> Status:
        if self.group is not None:
            return self.group.status()
        context = self.context
        reason = f"{self.why_closed}{self._closed.remedy}{context.waits_for}"
        # A full disk can prevent the plan for a lost log from being made.
        is_damaged = isinstance(context.need, LogLost) or bool(self._plan and self._plan.damage)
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
            "copied_bytes": context.copied_bytes,
            "may_serve_reads": False,
            "read_only": True,
            "differs": "",
            "damage": reason if is_damaged else "",
            "disk_low": self.why_closed if self._closed.is_disk_full else "",
            "health": down(f"{context.machine} is not ready: {reason}"),
        }

    # -- the steps -----------------------------------------------------------------------------

    def _open(self) -> None:
        context = self.context
        self._reconnect_workers()
        opened = open_group(
            context.settings, context.name, context.database, join=self._join_request is not None
        )
        try:
            self.group = Group(GroupState(self._process, opened), self._lasting)
        except BaseException:
            opened.close()
            raise
        self.context = self.group.state
        self._join_request = None
        self._plan = None
        if self._must_resync:
            self._must_resync = False
            self.group.comparer.resync()

    def _await_copy(self, need: SnapshotNeeded) -> None:
        """Choose the plan for a database that cannot be opened."""
        context = self.context
        applied, members = survey(context.database)
        if len(members or context.settings.nodes) <= 1:
            raise need  # There is no other member to ask.
        context.format_version = applied.format_version
        context.applied_index = applied.applied_index
        context.cluster_id = applied.cluster_id or context.cluster_id
        context.waits_for = ""

        if isinstance(need, MustJoin):
            assert self._join_request is not None
            self._plan = JoinPlan(members=members, request=self._join_request)
            self._stay_closed(need.reason)
            return
        if isinstance(need, LogLost):
            successor = Successor(context, applied, members)
            self._plan = RejoinPlan(members=members, damage=need.reason, successor=successor)
            self._visible_index = 0  # There is no log from which the snapshot could catch up.
            remedy = JOINS_ANEW
        else:
            if isinstance(need, DatabaseCorrupt):
                context.damage = need.reason
            self._plan = self._resync_plan(need, members, damage=need.reason)
            self._visible_index = watermarks.read_marks(context.directory).applied_index
            remedy = TAKES_A_COPY
        self._stay_closed(need.reason, f"; {remedy}")
        logger.critical(
            "Group %s, node %s: %s; %s.", context.name, context.machine, need.reason, remedy
        )

    def _resync_plan(self, need: SnapshotNeeded, members: Iterable[MemberRow], damage: str) -> Plan:
        index_min = max(need.index_min, self._retry_index, 1)
        return ResyncPlan(members=tuple(members), damage=damage, index_min=index_min)

    async def _fetch(self, need: SnapshotNeeded) -> FetchedSnapshot | None:
        if self.group is not None:  # A part of the open group has requested the snapshot.
            members = self.group.state.roster.members.values()
            self._plan = self._resync_plan(need, members, damage=self.context.damage)
        plan = self._plan
        assert plan is not None
        if plan.damage:
            await self._healing_history.pause()
        snapshot = await plan.fetch(self.context)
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
            self._stay_closed("it is stopping")
        elif self.context.need is not None:
            self._stay_closed(self.context.need.reason)
        else:
            self._stay_closed("it is reopening its files")
        await group.close()
        self._visible_index = group.database.applier.state.applied_index

    def _install(self, fetched: FetchedSnapshot) -> None:
        # Corruption may have been found during the download. Installing resets `context.damage`.
        damage = fetched.plan.damage or self.context.damage
        result = install_snapshot(self.context, fetched, self._visible_index)
        if isinstance(result, TooOld):
            self._retry_index = result.index_min
            return
        if damage or result.kept_database:
            self._lasting.healed = self._healing_history.on_healed(
                damage or "its database is damaged", result.kept_log, result.kept_database
            )
        self._lasting.is_from_copy = not isinstance(fetched.plan, JoinPlan)
        self._join_request = None
        self._must_resync = False
        self._retry_index = 0

    def _on_failure(self, error: Exception) -> Awaitable[None]:
        context = self.context
        if not (
            full := [directory for directory in context.directories if is_full(error, directory)]
        ):
            raise error
        context.waits_for = ""
        self._stay_closed(describe_full_disk(context, full[0]), is_disk_full=True)
        logger.critical("Group %s, node %s: %s.", context.name, context.machine, self.why_closed)
        return wait_for_space(context)

    async def _drain(self) -> None:
        if self.group is not None:
            await self.group.drain()

    def _stay_closed(self, reason: str, remedy: str = "", *, is_disk_full: bool = False) -> None:
        self.why_closed = reason
        self._closed = _ClosedStatus(remedy, is_disk_full)
        with suppress(OSError):  # Creating the socket needs space. The opening tries again.
            self._reconnect_workers()

    def _reconnect_workers(self) -> None:
        """Make application processes reconnect, since their sessions belong to the previous state."""
        if not self.worker_socket.is_stopped:
            self.worker_socket.stop()
            self.worker_socket.start()


def _initial_join_request(node: RaftNode, context: Context) -> Join | None:
    """Return the request with which a group that has no data asks to join before it is opened."""
    if node.join is None and unfinished_copies(context):
        # A machine that joined automatically may have restarted during its first download, which
        # opening the empty database would discard. A node that has data ignores this request.
        return Join(url=context.settings.url, process=node.id, is_empty=True)
    return node.join
