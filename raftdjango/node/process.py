"""A raftnode: every replicated database of this machine in one process and one event loop.

It starts all or nothing, runs until it is told to stop or one of its logs fails, and stops in good
order: leadership handed over, what is under way ended, logs closed.  A full disk ends nothing: once there
is room, the group is opened anew.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING, Any, cast

from raftdjango.applier import Locked, open_database
from raftdjango.client.in_raftnode import set_running
from raftdjango.node.data_dir import DataDirLock
from raftdjango.node.errors import DatabaseIncomplete, StartRefused
from raftdjango.node.free_space import is_full, takes_more
from raftdjango.node.group import Group
from raftdjango.node.http.server import HttpServer
from raftdjango.node.leadership_transfer import spread
from raftdjango.node.snapshots.receive import Taking
from raftdjango.node.startup import check_before_writing, open_group
from raftdjango.node.startup_checks import read_members
from raftdjango.node.transport.transport import Transport
from raftdjango.wire.peer_pb2 import Join

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.node.http.served import ServedNode
    from raftdjango.node.startup import OpenedGroup
    from raftdjango.node.transport.port import PeerTransport, Receiver

    TransportOf = Callable[[OpenedGroup, Receiver], PeerTransport]

SPREAD_S = 5.0
"""How often this node looks whether it leads more groups than its share."""

logger = logging.getLogger("raftdjango.node")


class RaftNode:
    """See above.  `groups` by name."""

    def __init__(
        self,
        settings: Settings,
        databases: Mapping[str, Path],
        *,
        join: Join | None = None,
        transport: TransportOf | None = None,
        with_http: bool = True,
    ) -> None:
        """`databases`: file by group name.  `join`: where this machine is no member yet, become one.
        `transport` and `with_http` are for tests that bring a network of their own."""
        self.settings = settings
        self.databases = dict(databases)
        self._join = join
        self.groups: dict[str, Group] = {}
        self.failure = ""
        """Why the node had to stop; empty where it did not."""
        self._transport_of = transport or self._http_transport
        self._lock = DataDirLock(settings.data_dir)
        self._http: HttpServer | None = HttpServer(cast("ServedNode", self)) if with_http else None
        self._catching_up: dict[str, asyncio.Task[None]] = {}
        """By group: it is being opened anew."""
        self._stop = asyncio.Event()
        self._hurry = asyncio.Event()

    async def start(self) -> None:
        """Open, listen, serve; raises `StartRefused` and leaves nothing open."""
        opened: list[OpenedGroup] = []
        try:
            check_before_writing(self.settings, self.databases)
            self._lock.acquire()
            for name, database in self.databases.items():
                opened.append(await self._open(name, database))
                self._add(opened[-1])
            if self._http is not None:
                await self._http.start()
            for group in self.groups.values():
                await group.start()
        except BaseException as error:
            await self._undo_start(opened, f"{error}")
            if isinstance(error, OSError | sqlite3.Error):
                raise StartRefused(f"{error}. DATA_DIR is {self.settings.data_dir}.") from error
            raise
        set_running(self)
        logger.info(
            "raftnode %s started: %s, groups %s, data in %s",
            self.settings.node_id,
            self.settings.url,
            ", ".join(sorted(self.groups)),
            self.settings.data_dir,
        )

    async def run(self, *, on_ready: Callable[[], None] = lambda: None) -> None:
        """Serve until told to stop, then stop.  `on_ready`: every group is, for the first time."""
        self._spread()
        ready = asyncio.gather(*(group.first_ready for group in self.groups.values()))
        ready.add_done_callback(lambda done: on_ready() if _succeeded(done) else None)
        try:
            await self._stop.wait()
        finally:
            ready.cancel()
            await self.stop()

    def _spread(self) -> None:
        if not self._stop.is_set():
            spread(self.groups.values())
            asyncio.get_running_loop().call_later(SPREAD_S, self._spread)

    def request_stop(self) -> None:
        """Stop in good order; asked twice, stop at once."""
        if self._stop.is_set():
            self._hurry.set()
        self._stop.set()

    async def stop(self) -> None:
        """Stop in good order, or at once where the node has failed or the operator insists."""
        if not self.failure and not self._hurry.is_set():
            logger.info("raftnode %s is stopping", self.settings.node_id)
            await self._unless_hurried(asyncio.gather(*(g.stop() for g in self.groups.values())))
        if self._catching_up:
            self._stop.set()
            await asyncio.wait(self._catching_up.values())
        for group in self.groups.values():
            await group.abandon()
        if self._http is not None:
            await self._http.stop()
        set_running(None)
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
        """Open a group; if its database ends before the log begins, a copy of another member's first."""
        try:
            return open_group(self.settings, name, database, join=self._join is not None)
        except DatabaseIncomplete as incomplete:
            with closing(open_database(database, for_applier=False)) as connection:
                members = read_members(connection)
            if len(self.settings.nodes) == 1 and len(members) <= 1:
                raise
            index_min = incomplete.index_min
            join = None if index_min else self._join
            taking = Taking(
                self.settings, name, database, index_min=index_min, join=join, members=members
            )
        if not await self._fetch(taking):
            raise StartRefused(
                "The raftnode was told to stop before it had a copy of the database."
            )
        await self._install(taking, database)
        return open_group(self.settings, name, database)

    async def _fetch(self, taking: Taking) -> bool:
        """Bring a copy here; False: told to stop before."""
        stopping = asyncio.ensure_future(self._stop.wait())
        stopping.add_done_callback(lambda _: taking.stop())
        try:
            return await asyncio.to_thread(taking.fetch)
        finally:
            stopping.cancel()

    async def _install(self, taking: Taking, database: Path, shown: int = 0) -> None:
        """Put a copy in the database's place, once no other program keeps the write lock."""
        while True:
            try:
                return await asyncio.to_thread(taking.install, shown)
            except Locked as error:
                why = f"A copy cannot replace {database}: another program keeps its write lock"
                if self._stop.is_set():
                    raise StartRefused(f"{why}.") from error
                logger.warning("%s. End that program's transaction.", why)

    def _on_behind(self, name: str, index_min: int | None) -> None:
        if name not in self._catching_up and not self._stop.is_set():
            self._catching_up[name] = asyncio.ensure_future(self._catch_up(name, index_min))

    async def _catch_up(self, name: str, index_min: int | None) -> None:
        """Open a running group anew, behind entries that the others have no more by a copy.

        `index_min` 0: it belongs to no cluster, and joins the one there is if that expects it.  None: it
        needs no copy, since only room was lacking.
        """
        before = self.groups[name]
        taking: Taking | None = None
        try:
            if index_min is not None:
                join = None if index_min else Join(url=self.settings.url, if_expected=True)
                taking = Taking(
                    self.settings,
                    name,
                    before.database,
                    index_min=index_min,
                    join=join,
                    members=before.forming.members.values(),
                )
                if not await self._fetch(taking):
                    return
            elif not all([await asyncio.to_thread(takes_more, each) for each in before.folders]):
                return
            await before.abandon()
            if not await before.wait_for_database(self._stop):
                return
            while not await self._open_anew(before, taking) and not self._stop.is_set():
                await before.wait_for_room(self._stop)
        except Exception as error:
            self._fail(f"Group {name} could not be opened anew: {error}")
        finally:
            del self._catching_up[name]
        if taking is not None and taking.is_too_old:
            self.groups[name].comparing.resync()

    async def _open_anew(self, before: Group, taking: Taking | None) -> bool:
        """Put a new group in the place of one that was given up; False: the disk is full."""
        name = before.name
        try:
            if taking is not None:
                await self._install(taking, before.database, before.shown_index)
            self._add(open_group(self.settings, name, before.database))
            self.groups[name].first_ready = before.first_ready
            self.groups[name].is_from_copy = taking is not None and not taking.is_too_old
            await self.groups[name].start()
        except Exception as error:
            if not any(is_full(error, folder) for folder in before.folders):
                raise
            await self.groups[name].abandon()
            self.groups[name] = before
            return False
        return True

    def _add(self, opened: OpenedGroup) -> None:
        def transport(receiver: Receiver) -> PeerTransport:
            return self._transport_of(opened, receiver)

        self.groups[opened.name] = Group(
            opened, transport=transport, on_failure=self._fail, on_behind=self._on_behind
        )

    def _http_transport(self, opened: OpenedGroup, receiver: Receiver) -> PeerTransport:
        return Transport(
            self.settings,
            opened.name,
            self.settings.node_id,
            forming=opened.forming,
            receiver=receiver,
        )

    def _fail(self, why: str) -> None:
        if not self.failure:
            self.failure = why
            logger.critical("%s", why)
        self._stop.set()
        self._hurry.set()

    async def _undo_start(self, opened: list[OpenedGroup], why: str) -> None:
        for group in self.groups.values():
            await group.abandon()
        for rest in opened[len(self.groups) :]:
            rest.close()
        if self._http is not None:
            await self._http.stop()
        self._lock.release(why)


def _succeeded(done: asyncio.Future[Any]) -> bool:
    # What gathers groups of which one was given up is not cancelled: it has failed.
    return not done.cancelled() and done.exception() is None
