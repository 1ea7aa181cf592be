"""Runs all replicated databases of this machine in one process and one event loop.

Either all groups start or none does. The node runs until it is asked to stop or a group fails. A
clean stop hands leadership over, lets pending writes finish and closes the logs. A full disk does
not end the node: it reopens the group when there is space again. It also reopens a group whose
database has to be replaced with another member's snapshot. A group whose files are damaged is
healed while the others run, and a `Standby` answers for it.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sqlite3
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from raftdjango.applier import Locked
from raftdjango.files.space import is_full, is_writable
from raftdjango.node.data_dir import DataDirLock
from raftdjango.node.database.healing_history import HealingHistory
from raftdjango.node.errors import DatabaseIncomplete, LogLost, NeedsCopy, StartRefused
from raftdjango.node.group import Group
from raftdjango.node.link.http.server import HttpServer
from raftdjango.node.link.lanes import ConnectionTurns
from raftdjango.node.link.transport import Transport
from raftdjango.node.members.fetching import SnapshotReceiver
from raftdjango.node.members.repair import Repair
from raftdjango.node.raft.leadership_transfer import balance_leaders
from raftdjango.node.raft.opening import open_group
from raftdjango.node.startup_checks import check_before_writing
from raftdjango.node.status.audit_trail.keeper import AuditTrailKeeper
from raftdjango.node.status.machine import MachineFacts
from raftdjango.node.workers.standby import Standby
from raftdjango.wire.peer_pb2 import Join

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.node.link.http.served import ServedNode
    from raftdjango.node.link.interface import PeerTransport, Receiver
    from raftdjango.node.raft.opening import OpenedGroup

BALANCE_S = 5.0
"""How often this node checks whether it leads more than its share of the groups."""

logger = logging.getLogger("raftdjango.node")


class RaftNode:
    """A raftnode: its groups, its HTTP server and the lock on its data directory."""

    def __init__(
        self, settings: Settings, databases: Mapping[str, Path], *, join: Join | None = None
    ) -> None:
        """`databases` maps the name of each group to its database file.

        With `join`, the node forms no cluster: it asks to be let into each group of which it is not
        a member yet. Without, it asks only once a peer has said that a cluster exists.
        """
        self.settings = settings
        self.databases = dict(databases)
        self.process_id = os.urandom(16).hex()
        """What tells the members whether it is this raftnode that answers at an address."""
        self._join = join
        if join is not None:
            join.process = self.process_id
        self._joining: SnapshotReceiver | None = None
        """The last request to join, until the groups run."""
        self.groups: dict[str, Group] = {}
        self.standbys: dict[str, Standby] = {}
        """What answers for each group that is missing from `groups`, because it is being healed."""
        self.replicas: dict[str, Any] = {}
        """What a `ReplicaNode` has in place of `groups`."""
        self.failure = ""
        """Why the node had to stop; empty unless it has failed."""
        self._lock = DataDirLock(settings.data_dir)
        self._http = self._make_http_server()
        self._reopening: dict[str, asyncio.Task[None]] = {}
        """The tasks that are reopening a group, by the group's name."""
        self._first_ready: dict[str, asyncio.Future[None]] = {}
        self._histories = {name: HealingHistory(name, settings.node_id) for name in databases}
        self._machines: dict[str, MachineFacts] = {}
        self._audit_trails: dict[str, AuditTrailKeeper] = {}
        self._turns = ConnectionTurns()
        self._stop = asyncio.Event()
        self._hurry = asyncio.Event()

    async def start(self, *, on_locked: Callable[[], None] = lambda: None) -> None:
        """Open all groups and begin to serve, or raise `StartRefused` and leave nothing open.

        Call `on_locked` once `DATA_DIR` is this node's, before any database is opened for writing.
        """
        opened: list[OpenedGroup] = []
        try:
            check_before_writing(self.settings, self.databases)
            self._lock.acquire()
            on_locked()
            for name, database in self.databases.items():
                self._prepare(name, database)
                try:
                    opened.append(await self._open(name, database))
                except NeedsCopy as need:
                    self._add_standby(name, need)
            if self._joining is None:
                await self._http.start()
            for each in opened:
                self._add(each)
            self._joining = None
            for group in list(self.groups.values()):
                await group.start()
        except BaseException as error:
            await self._undo_start(opened, f"{error}")
            if isinstance(error, OSError | sqlite3.Error):
                raise StartRefused(f"{error}. DATA_DIR is {self.settings.data_dir}.") from error
            raise
        for name in [name for name in self.standbys if name not in self._reopening]:
            self._begin(name, self._heal(name))
        logger.info(
            "raftnode %s started: %s, groups %s, data in %s",
            self.settings.node_id,
            self.settings.url,
            ", ".join(sorted(self.databases)),
            self.settings.data_dir,
        )

    def _prepare(self, name: str, database: Path) -> None:
        """Build those parts of a group that outlast its reopening."""
        settings = self.settings
        self._first_ready[name] = asyncio.get_running_loop().create_future()
        self._machines[name] = MachineFacts(
            database,
            settings.data_dir,
            certificate=lambda: self._http.certificate,
            now=time.monotonic,
        )
        self._audit_trails[name] = audit_trail = AuditTrailKeeper(
            settings.group_dir(name), settings.node_id
        )
        audit_trail.note("start", f"The raftnode of {settings.node_id} was started.")

    def why_starting(self) -> str:
        """Return what the node waits for before its groups run, or "" once they do."""
        joining = self._joining
        return "" if joining is None else f"It asks to join the cluster{joining.waits_for()}"

    async def run(self, *, on_ready: Callable[[], None] = lambda: None) -> None:
        """Serve until asked to stop, then stop. Call `on_ready` once every group has been ready."""
        self._balance()
        ready = asyncio.gather(*self._first_ready.values())
        ready.add_done_callback(lambda done: on_ready() if _succeeded(done) else None)
        try:
            await self._stop.wait()
        finally:
            ready.cancel()
            await self.stop()

    def _balance(self) -> None:
        if not self._stop.is_set():
            balance_leaders([group.leadership for group in self.groups.values()])
            asyncio.get_running_loop().call_later(BALANCE_S, self._balance)

    def request_stop(self) -> None:
        """Ask for a clean stop. A second call makes the node stop at once."""
        if self._stop.is_set():
            self._hurry.set()
        self._stop.set()

    async def stop(self) -> None:
        """Stop cleanly, or at once if the node has failed or was asked twice to stop."""
        if not self.failure and not self._hurry.is_set():
            logger.info("raftnode %s is stopping", self.settings.node_id)
            await self._unless_hurried(asyncio.gather(*(g.stop() for g in self.groups.values())))
        if self._reopening:
            self._stop.set()
            await asyncio.wait(self._reopening.values())
        for group in self.groups.values():
            await group.close()
        await self._http.stop()
        self._lock.release(self.failure)
        logger.info("raftnode %s has stopped", self.settings.node_id)

    async def _unless_hurried(self, stopping: asyncio.Future[list[None]]) -> None:
        hurry = asyncio.ensure_future(self._hurry.wait())
        both: set[asyncio.Future[Any]] = {stopping, hurry}
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        hurry.cancel()
        if not stopping.done():
            stopping.cancel()
        await asyncio.gather(stopping, hurry, return_exceptions=True)

    async def _open(self, name: str, database: Path) -> OpenedGroup:
        """Open a group, and first join its cluster if this machine is to do that."""
        try:
            return open_group(self.settings, name, database, join=self._join is not None)
        except DatabaseIncomplete as incomplete:
            if incomplete.index_min or len(self.settings.nodes) == 1:
                raise
        snapshot = SnapshotReceiver(self.settings, name, database, join=self._join)
        is_listening, self._joining = self._joining is not None, snapshot
        if not is_listening:
            # The members look for this process at the address of the member whose name it has.
            await self._http.start()
        if await self._fetch(snapshot):
            await self._install(snapshot.install, database)
        elif not snapshot.is_first_member:
            raise StartRefused(
                "The raftnode was told to stop before it had a copy of the database."
            )
        return open_group(self.settings, name, database)

    async def _fetch(self, snapshot: SnapshotReceiver) -> bool:
        """Download a snapshot. Return False if the node is stopped first or is not let in."""
        stopping = asyncio.ensure_future(self._stop.wait())
        stopping.add_done_callback(lambda _: snapshot.stop())
        try:
            return await asyncio.to_thread(snapshot.fetch)
        finally:
            stopping.cancel()

    async def _install(self, install: Callable[[], None], database: Path) -> None:
        """Replace the database with a snapshot, waiting while another program locks it."""
        while True:
            try:
                return await asyncio.to_thread(install)
            except Locked as error:
                why = f"A copy cannot replace {database}: another program keeps its write lock"
                if self._stop.is_set():
                    raise StartRefused(f"{why}.") from error
                logger.warning("%s. End that program's transaction.", why)

    def _begin_reopening(self, name: str, index_min: int | None) -> None:
        if name not in self._reopening and not self._stop.is_set():
            self._begin(name, self._reopen(name, index_min))

    def _begin(self, name: str, opening: Awaitable[None]) -> None:
        """Run the one task that may close and open this group. If it fails, so does the node."""

        async def run() -> None:
            try:
                await opening
            except StartRefused as refusal:
                self._fail(f"{refusal}")
            except Exception as error:
                if not isinstance(error, OSError | sqlite3.Error):
                    logger.exception("Group %s met an unexpected error.", name)
                self._fail(f"Group {name} could not be opened anew: {error}")
            finally:
                del self._reopening[name]

        self._reopening[name] = asyncio.ensure_future(run())

    async def _reopen(self, name: str, index_min: int | None) -> None:
        """Close a running group and open it again. `index_min` says which database it gets:

        * None: the same one, for example after a full disk.
        * 0: this node is in no cluster. If the others let it in, it fetches a snapshot.
        * Otherwise: another member's snapshot as of this index or later.
        """
        old = self.groups[name]
        snapshot: SnapshotReceiver | None = None
        if index_min is not None:
            if old.state.database_damage and not await self._histories[name].pause(self._stop):
                return
            # If the identity is damaged, opening the group will find that, too.
            with suppress(LogLost):
                snapshot = self._make_receiver(old, index_min)
                if not await self._fetch(snapshot):
                    self._note_join_refusal(old, snapshot.waits_for())
                    return
        elif not all([await asyncio.to_thread(is_writable, each) for each in old.faults.folders]):
            return
        await old.close()
        if not await old.wait_for_database(self._stop):
            return
        try:
            while not await self._replace_group(old, snapshot) and not self._stop.is_set():
                await old.wait_for_free_space(self._stop)
        except NeedsCopy as need:
            self._add_standby(name, need)
            await self._heal(name)
            return
        if snapshot is not None and snapshot.is_too_old:
            asyncio.get_running_loop().call_soon(self.groups[name].verifier.resync)

    def _note_join_refusal(self, group: Group, why: str) -> None:
        state = group.state
        if group.roster.is_left_out and why != state.join_refusal and not self._stop.is_set():
            state.join_refusal = why
            logger.warning("Group %s: %s%s.", state.name, group.roster.left_out, why)

    def _make_receiver(self, old: Group, index_min: int) -> SnapshotReceiver:
        join = Join(url=self.settings.url, process=self.process_id, is_empty=True)
        snapshot = SnapshotReceiver(
            self.settings,
            old.state.name,
            old.opened.database,
            index_min=index_min,
            join=None if index_min else join,
            members=old.roster.members.values(),
        )
        old.state.copy_waits_for = snapshot.waits_for
        return snapshot

    async def _replace_group(self, old: Group, snapshot: SnapshotReceiver | None) -> bool:
        """Start a new group in place of a closed one. Return False if the disk is full."""
        name, database, damage = old.state.name, old.opened.database, old.state.database_damage
        try:
            if snapshot is not None:
                applied_index = old.opened.applier.state.applied_index
                install = partial(snapshot.install, applied_index, is_damaged=bool(damage))
                await self._install(install, database)
            is_from_copy = snapshot is not None and not snapshot.is_too_old
            opened = open_group(self.settings, name, database)
            if snapshot is not None and is_from_copy and (damage or snapshot.kept):
                self._histories[name].on_healed(damage or "its database is damaged", snapshot.kept)
            await self._add(opened, is_from_copy=is_from_copy).start()
        except Exception as error:
            if not any(is_full(error, folder) for folder in old.faults.folders):
                raise
            await self.groups[name].close()
            self.groups[name] = old
            return False
        return True

    def _add_standby(self, name: str, need: NeedsCopy) -> None:
        """Put a `Standby` in a group's place, or raise `need` if no other member can help."""
        repair = Repair(self.settings, name, self.databases[name], need)
        self.standbys[name] = Standby(self.settings, name, repair)
        self.groups.pop(name, None)

    async def _heal(self, name: str) -> None:
        """Replace the files of a group that has a `Standby`, and start the group."""
        standby, history = self.standbys[name], self._histories[name]
        database, index_min = self.databases[name], 0
        with suppress(OSError):  # Creating the socket needs space on the disk.
            await standby.worker_socket.start()
        try:
            while True:
                repair = standby.repair
                history.on_damage(repair.reason)
                if not await history.pause(self._stop) or not await self._fetch(repair.snapshot):
                    return
                try:
                    await self._install(repair.install, database)
                    if not repair.snapshot.is_too_old:
                        opened = open_group(self.settings, name, database)
                        break
                    need, index_min = repair.need, repair.applied_index
                except NeedsCopy as next_need:
                    need = next_need
                except Exception as error:
                    if not is_full(error, self.settings.data_dir):
                        raise
                    need = repair.need  # The next download begins by waiting for space.
                standby.repair = Repair(self.settings, name, database, need, index_min=index_min)
        finally:
            await standby.worker_socket.stop()
        history.on_healed(repair.need.why, *repair.kept)
        del self.standbys[name]
        await self._add(opened, is_from_copy=True).start()

    def _add(self, opened: OpenedGroup, *, is_from_copy: bool = False) -> Group:
        old = self.groups.get(opened.name)
        self.groups[opened.name] = group = Group(
            opened,
            transport=partial(self._make_transport, opened),
            machine=self._machines[opened.name],
            audit_trail=self._audit_trails[opened.name],
            fail_node=self._fail,
            reopen=partial(self._begin_reopening, opened.name),
        )
        if old is not None:
            group.rejection.continue_from(old.rejection)
            group.activity.continue_from(old.activity)
        group.readiness.first_ready = self._first_ready[opened.name]
        group.state.is_from_copy = is_from_copy
        if is_from_copy:
            group.audit_trail.note(
                "resync", f"{group.state.machine} copied another member's database."
            )
        group.state.wants_to_join = self._join is not None
        group.state.healed = self._histories[opened.name].last
        return group

    def _make_http_server(self) -> HttpServer:
        return HttpServer(cast("ServedNode", self))

    def _make_transport(self, opened: OpenedGroup, receiver: Receiver) -> PeerTransport:
        return Transport(
            self.settings,
            opened.name,
            self.settings.node_id,
            roster=opened.roster,
            receiver=receiver,
            turns=self._turns,
            level=lambda: opened.applier.state.level,
        )

    def _fail(self, why: str) -> None:
        if not self.failure:
            self.failure = why
            logger.critical("%s", why)
        self._stop.set()
        self._hurry.set()

    async def _undo_start(self, opened: list[OpenedGroup], why: str) -> None:
        for group in self.groups.values():
            await group.close()
        for rest in opened[len(self.groups) :]:
            rest.close()
        await self._http.stop()
        self._lock.release(why)


def _succeeded(done: asyncio.Future[Any]) -> bool:
    # If a future inside `gather` is cancelled, the result is an exception, not a cancellation.
    return not done.cancelled() and done.exception() is None
