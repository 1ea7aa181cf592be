"""A raftnode that is a member: the steps of its databases' life cycle.

Each opening gets a new `Group`, which goes on voting and storing entries while a copy is fetched.
While a database is closed, the node has no connection to the other members, so it neither votes nor
acknowledges anything. It still gives a status, and has workers wait as they do for a restart.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.data_dir.divergence_marker import mark_replaced
from raftdjango.fileio.space import is_full
from raftdjango.node.context import Context
from raftdjango.node.database.healing_history import HealingHistory
from raftdjango.node.database.installing import install, unfinished_copies
from raftdjango.node.database.survey import survey
from raftdjango.node.errors import DatabaseDamaged, LogLost, MustJoin, NeedsCopy
from raftdjango.node.group import Group, Lasting
from raftdjango.node.guards.copied_disks import refuse_copy
from raftdjango.node.guards.history import save_history
from raftdjango.node.guards.lost_writes import keep_if_lost
from raftdjango.node.life_cycle import LifeCycle
from raftdjango.node.link.lanes import ConnectionTurns
from raftdjango.node.members.fetching import Fetcher, continue_log
from raftdjango.node.members.healing import TAKES_A_COPY
from raftdjango.node.members.successor import Successor
from raftdjango.node.process import Node
from raftdjango.node.raft import marks
from raftdjango.node.raft.faults import describe_full_disk, wait_for_space
from raftdjango.node.raft.leadership_transfer import balance_leaders
from raftdjango.node.raft.opening import open_group
from raftdjango.node.raft.state import GroupState
from raftdjango.node.startup_checks import check_before_writing, forget_stop_index
from raftdjango.node.status.audit_trail.keeper import AuditTrailKeeper
from raftdjango.node.status.machine import MachineFacts
from raftdjango.node.status.summary import down
from raftdjango.node.tasks import every
from raftdjango.node.workers.sessions import ClosedSession, WorkerSession
from raftdjango.wire.peer_pb2 import Join

if TYPE_CHECKING:
    from collections.abc import Awaitable, Mapping, Sequence
    from pathlib import Path

    from raftcore.types import SnapshotMeta
    from raftdjango.conf import Settings
    from raftdjango.node.workers.server import Answering, Session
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
        """With `join`, the node forms no cluster: it asks to be let into each group of which it is
        not a member yet. Without, it asks only once a peer has said that a cluster exists.
        """
        super().__init__(settings, databases, settings)
        self.join = join
        if join is not None:
            join.process = self.id
        self.machine = MachineFacts(self.http)
        self.turns = ConnectionTurns()

    async def run(self) -> None:
        self.tasks.start(every(BALANCE_S, self._balance))
        await super().run()

    def _balance(self) -> None:
        balance_leaders([each.group.raft.leadership for each in self.groups.values() if each.group])

    def _check_files(self) -> None:
        check_before_writing(self.settings, self.databases)

    async def _check_identity(self) -> None:
        await refuse_copy(self.settings, self.databases, marks.boot_id())

    def _make_group(self, name: str, database: Path) -> Member:
        return Member(self, name, database)


class Member(LifeCycle):
    """One database of a member."""

    def __init__(self, node: RaftNode, name: str, database: Path) -> None:
        super().__init__(context := Context(node, name, database))
        self._join = node.join
        if self._join is None and unfinished_copies(context):
            # A machine that has joined by itself may have restarted during its first download.
            # Opening the empty database would discard that. A node with data ignores this request.
            self._join = Join(url=context.settings.url, process=node.id, is_empty=True)
        self._history = HealingHistory(name, context.machine)
        self._lasting = Lasting(
            node.machine,
            node.turns,
            AuditTrailKeeper(context.folder, context.machine),
            self.first_ready,
            self.worker_socket,
            wants_to_join=node.join is not None,
        )
        self._lasting.audit_trail.note("start", f"The raftnode of {context.machine} was started.")
        self.group: Group | None = None
        """None while the database is closed."""
        self._remedy = ""
        self._is_disk_full = False
        self._members: Sequence[MemberRow] = ()
        self._shown_index = self._index_min = 0
        """The last entry that workers have seen, and the same once a copy has been too old."""
        self._damage = ""
        """What the next copy heals."""
        self._successor: Successor | None = None
        self._meta: SnapshotMeta | None = None
        """The index, term and membership of the downloaded copy, until that is installed."""
        self._terms = b""

    @property
    def served(self) -> Group | None:
        """What answers other nodes."""
        return self.group

    def open_session(self, connection: Answering) -> Session:
        if self.group is not None:
            return WorkerSession(connection, self.group)
        return ClosedSession(connection, self.context, self, is_disk_full=self._is_disk_full)

    def status(self) -> Status:
        if self.group is not None:
            return self.group.status()
        context = self.context
        reason = f"{self.why_closed}{self._remedy}{context.waits_for}"
        return {
            "node": context.machine,
            "group": context.name,
            "cluster_id": context.cluster_id.hex(),
            "role": None,
            "term": None,
            "leader": None,
            "commit_index": None,
            "last_index": None,
            "level": context.level,
            "applied_index": context.applied_index,
            "members": [],
            "expected": {},
            "ready": False,
            "not_ready_reason": reason,
            "copied_bytes": context.copied_bytes,
            "may_serve_reads": False,
            "read_only": True,
            "differs": "",
            "damage": reason if self._damage else "",
            "disk_low": self.why_closed if self._is_disk_full else "",
            "health": down(f"{context.machine} is not ready: {reason}"),
        }

    # -- the steps -----------------------------------------------------------------------------

    def _open(self) -> None:
        context, lasting = self.context, self._lasting
        self._reconnect_workers()
        opened = open_group(context.settings, context.name, context.database, join=bool(self._join))
        try:
            self.group = Group(GroupState(self._process, opened), lasting)
        except BaseException:
            opened.close()
            raise
        self.context, self._join, self._damage, self._successor = self.group.state, None, "", None
        if self._meta is not None:  # The last copy was too old, or found no space.
            self._meta = None
            self.group.comparer.resync()

    def _await_copy(self, need: NeedsCopy) -> None:
        context = self.context
        applied, self._members = survey(context.database)
        if len(self._members or context.settings.nodes) <= 1:
            raise need
        context.level, context.applied_index = applied.level, applied.applied_index
        context.cluster_id, context.waits_for = applied.cluster_id or context.cluster_id, ""
        if isinstance(need, MustJoin):
            self._stay_closed(need.why)
            return
        self._damage, self._shown_index = need.why, marks.read_marks(context.folder).applied_index
        if isinstance(need, DatabaseDamaged):
            context.damage = need.why
        if isinstance(need, LogLost):
            self._successor, self._shown_index = Successor(context, applied, self._members), 0
        self._stay_closed(need.why, f"; {JOINS_ANEW if self._successor else TAKES_A_COPY}")
        logger.critical(
            "Group %s, node %s: %s%s.", context.name, context.machine, need.why, self._remedy
        )

    async def _fetch(self, need: NeedsCopy) -> bool:
        context, successor = self.context, self._successor
        if self.group is not None:
            self._members = [*self.group.state.roster.members.values()]
            self._damage = context.damage
        if self._damage:
            await self._history.pause()
        try:
            fetcher = Fetcher(context, self._members, successor.folder if successor else None)
        except LogLost:
            return False  # The identity is damaged, which the opening finds too.
        context.cluster_id = context.cluster_id or fetcher.identity.cluster_id
        join = successor.join if successor else self._join if isinstance(need, MustJoin) else None
        if join is not None:
            if not (index_min := await fetcher.join(join)):
                self._join = None
                return False
        else:
            index_min = max(need.index_min, self._index_min, 1)
            is_first_copy = not context.applied_index and not self._damage
            logger.log(
                logging.INFO if is_first_copy else logging.WARNING,
                "%s needs a copy of another node's database. Asking them for one as of index %d "
                "or later.",
                context.database,
                index_min,
            )
        self._meta, self._terms = await fetcher.fetch(index_min), fetcher.history
        return True

    async def _close(self) -> None:
        if (group := self.group) is not None:
            self.group, need = None, self.context.need
            if self._process.stop.is_set():
                self._stay_closed("it is stopping")
            else:
                self._stay_closed(need.why if need else "it is reopening its files")
            await group.close()
            self._shown_index = group.database.applier.state.applied_index

    def _install(self) -> None:
        context, lasting, kept_log = self.context, self._lasting, None
        assert self._meta is not None
        # A damaged file is kept in any case, and may be impossible to copy.
        if not context.damage:
            keep_if_lost(context.database, self._terms, has_joined=self._successor is not None)
        save_history(context.folder, self._terms)
        if (successor := self._successor) is not None:
            self._successor, kept_log = None, successor.take_over()
        if not continue_log(context, self._meta, self._shown_index):
            self._index_min = self._shown_index
            return
        forget_stop_index(context.folder)
        damage = self._damage or context.damage
        kept = install(context)
        mark_replaced(context.folder)
        if damage or kept:
            lasting.healed = self._history.on_healed(
                damage or "its database is damaged", kept_log, kept
            )
        lasting.is_from_copy = not isinstance(context.need, MustJoin)
        self._meta, self._join, self._index_min = None, None, 0

    def _on_failure(self, error: Exception) -> Awaitable[None]:
        context = self.context
        if not (full := [folder for folder in context.folders if is_full(error, folder)]):
            raise error
        self._successor, context.waits_for = None, ""
        self._stay_closed(describe_full_disk(context, full[0]), is_disk_full=True)
        logger.critical("Group %s, node %s: %s.", context.name, context.machine, self.why_closed)
        return wait_for_space(context)

    async def _drain(self) -> None:
        if self.group is not None:
            await self.group.drain()

    def _stay_closed(self, why: str, remedy: str = "", *, is_disk_full: bool = False) -> None:
        self.why_closed, self._remedy, self._is_disk_full = why, remedy, is_disk_full
        with suppress(OSError):  # Creating the socket needs space. The opening tries again.
            self._reconnect_workers()

    def _reconnect_workers(self) -> None:
        """Have the workers ask again, since their sessions belong to the former state."""
        if not self.worker_socket.is_stopped:
            self.worker_socket.stop()
            self.worker_socket.start()
