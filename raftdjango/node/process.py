"""Runs all replicated databases of this machine in one process and one event loop.

Either all databases start or none does. The node runs until it is asked to stop, or until a database
fails in a way that its life cycle cannot mend.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from raftdjango.data_dir.database_lock import check_not_in_use
from raftdjango.data_dir.known_addresses import BEING_CLONED, clone_reason
from raftdjango.data_dir.lock import DataDirLock
from raftdjango.node.context import Process
from raftdjango.node.errors import StartupError
from raftdjango.node.life_cycle import LifeCycle
from raftdjango.node.link.http.server import HttpServer
from raftdjango.node.resources import keep_temporary_files_in
from raftdjango.node.tasks import Tasks

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from raftdjango.conf import Settings

logger = logging.getLogger("raftdjango.node")

Role = TypeVar("Role", bound=LifeCycle[Any])


class Node(Process, ABC, Generic[Role]):
    """A raftnode: its databases, its HTTP server and the lock on its data directory."""

    kind = "raftnode"
    takes_over = True
    """Whether it has a node end that was started on demand in its data directory."""

    def __init__(self, settings: Settings, databases: Mapping[str, Path], http: Settings) -> None:
        """`databases` maps the name of each group to its file. `http` has the server's address."""
        super().__init__(settings)
        self.databases = dict(databases)
        self.groups: dict[str, Role] = {}
        self.http = HttpServer(http, self)
        self.tasks = Tasks()
        self._lock = DataDirLock(settings.data_dir, takes_over=self.takes_over)
        self._life_cycles: list[asyncio.Task[None]] = []

    async def start(self, *, owns_process: bool = False) -> None:
        """Open all databases and begin to serve, or raise `StartupError` and leave nothing open.

        A node that `owns_process` may change how SQLite works in all of it.
        """
        settings = self.settings
        try:
            for database in self.databases.values():
                check_not_in_use(database, settings.data_dir)
            self._check_files()
            self._lock.acquire()
            if reason := clone_reason(settings.data_dir, BEING_CLONED):
                raise StartupError(reason)
            self._lock.add_databases(settings.node_id, self.databases.values())
            if owns_process:
                keep_temporary_files_in(settings.data_dir)
            await self._check_identity()
            await self.http.start()
            self._take_files()
            for name, database in self.databases.items():
                self.groups[name] = group = self._make_group(name, database)
                group.start()
                group.worker_socket.start()
        except BaseException as error:
            self.stop.set()
            await self._close(
                f"{error}", [asyncio.ensure_future(g.end()) for g in self.groups.values()]
            )
            if isinstance(error, OSError | sqlite3.Error):
                raise StartupError(f"{error}. DATA_DIR is {settings.data_dir}.") from error
            raise
        self._life_cycles = [asyncio.ensure_future(group.run()) for group in self.groups.values()]
        logger.info(
            "%s %s started: %s, groups %s, data in %s",
            self.kind,
            settings.node_id,
            self.http.settings.url,
            ", ".join(sorted(self.databases)),
            settings.data_dir,
        )

    async def ready(self) -> None:
        """Wait until every database has been ready."""
        for group in self.groups.values():
            await group.first_ready.wait()

    async def run(self) -> None:
        """Serve until asked to stop, and wait until all is closed."""
        await self.stop.wait()
        if not self.hurry.is_set():
            logger.info("%s %s is stopping", self.kind, self.settings.node_id)
        await self._close("", self._life_cycles)
        logger.info("%s %s has stopped", self.kind, self.settings.node_id)

    async def _close(self, reason: str, ending: list[asyncio.Task[None]]) -> None:
        await self.tasks.close()
        await asyncio.gather(*ending)
        await self.http.stop()
        self._lock.release(reason or self.failure)

    @abstractmethod
    def _check_files(self) -> None:
        """Raise `StartupError` for settings and files that do not fit. This writes nothing."""

    async def _check_identity(self) -> None:
        """Raise `StartupError` if another machine has this one's identity."""

    def _take_files(self) -> None:
        """Prepare `DATA_DIR`, once this node has its lock."""

    @abstractmethod
    def _make_group(self, name: str, database: Path) -> Role: ...
