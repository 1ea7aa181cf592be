"""Runs all replicated databases of this machine in one process and one event loop.

Either all databases start or none of them do. The node runs until it is asked to stop, or until a
database fails with an unrecoverable error.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from raftdjango.formats.data_dir.database_lock import check_not_in_use
from raftdjango.formats.data_dir.known_addresses import BEING_CLONED, clone_reason
from raftdjango.formats.data_dir.lock import DataDirLock
from raftdjango.formats.data_dir.set_aside_marker import SetAsideMarker
from raftdjango.node.context import Process
from raftdjango.node.database.invalid_wal import repair_invalid_wal
from raftdjango.node.errors import StartupError
from raftdjango.node.life_cycle import LifeCycle
from raftdjango.node.link.http.server import HttpServer
from raftdjango.node.tasks import Tasks, offload
from raftdjango.utils.files.scratch import remove_leftovers
from raftdjango.utils.files.sqlite_temp import set_sqlite_temp_directory

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from raftdjango.conf import Settings

logger = logging.getLogger("raftdjango.node")

LEFTOVERS_INTERVAL_S = 3600.0
"""Interval between searches for the temporary files of killed processes, which may contain rows."""

LifeCycleT = TypeVar("LifeCycleT", bound=LifeCycle[Any])


class Node(Process, ABC, Generic[LifeCycleT]):
    """A raftnode: its databases, its HTTP server and the lock on its data directory."""

    kind = "raftnode"
    stops_on_demand_node = True
    """Whether this node stops an on-demand raftnode that is using the same data directory."""

    def __init__(self, settings: Settings, databases: Mapping[str, Path], http: Settings) -> None:
        """Create the node.

        `databases` maps each group's name to its database file. `http` contains the settings for
        the HTTP server, such as its address.
        """
        super().__init__(settings)
        self.databases = dict(databases)
        self.groups: dict[str, LifeCycleT] = {}
        self.http = HttpServer(http, self)
        self.tasks = Tasks()
        self._lock = DataDirLock(settings.data_dir, takes_over=self.stops_on_demand_node)
        self._life_cycle_tasks: list[asyncio.Task[None]] = []
        self._owns_process = False

    async def start(self, *, owns_process: bool = False) -> None:
        """Open all databases and start serving, or raise `StartupError` and leave nothing open.

        If `owns_process` is true, the node may change SQLite settings for the whole process.
        """
        settings = self.settings
        self._owns_process = owns_process
        try:
            self._lock_data_dir()
            if owns_process:
                set_sqlite_temp_directory(settings.data_dir)
                remove_leftovers(settings.data_dir)
            await self._check_identity()
            await self.http.start()
            self._prepare_data_dir()
            self._start_groups()
        except BaseException as error:
            self.stop.set()
            shutdowns = [asyncio.ensure_future(group.shut_down()) for group in self.groups.values()]
            await self._close(str(error), shutdowns)
            if isinstance(error, OSError | sqlite3.Error):
                raise StartupError(
                    f"The raftnode could not start: {error}. DATA_DIR is {settings.data_dir}."
                ) from error
            raise
        self._life_cycle_tasks = [
            asyncio.ensure_future(group.run()) for group in self.groups.values()
        ]
        if owns_process:
            self.tasks.start(self._remove_leftovers_regularly())
        logger.info(
            "Started %s %s at %s (groups: %s; data directory: %s).",
            self.kind,
            settings.node_id,
            self.http.settings.url,
            ", ".join(sorted(self.databases)),
            settings.data_dir,
        )

    async def _remove_leftovers_regularly(self) -> None:
        while True:
            await asyncio.sleep(LEFTOVERS_INTERVAL_S)
            with suppress(OSError):
                await offload(remove_leftovers, self.settings.data_dir)

    def _lock_data_dir(self) -> None:
        """Validate the node's files, and lock the data directory and the databases."""
        settings = self.settings
        for name, database in self.databases.items():
            check_not_in_use(database, settings.data_dir)
            repair_invalid_wal(database, settings.group_dir(name))
        self._check_files()
        self._lock.acquire()
        if reason := clone_reason(settings.data_dir, BEING_CLONED):
            raise StartupError(reason)
        if unfinished := SetAsideMarker.read(settings.data_dir):
            raise StartupError(unfinished.advice)
        self._lock.add_databases(settings.node_id, self.databases.values())

    def _start_groups(self) -> None:
        for name, database in self.databases.items():
            group = self._make_group(name, database)
            self.groups[name] = group
            group.start()
            group.app_socket.start()

    async def ready(self) -> None:
        """Wait until every database has been ready at least once."""
        for group in self.groups.values():
            await group.first_ready.wait()

    async def run(self) -> None:
        """Serve until a stop is requested, and then wait until everything is closed."""
        await self.stop.wait()
        if not self.stop_now.is_set():
            logger.info("Stopping %s %s.", self.kind, self.settings.node_id)
        await self._close(reason="", shutdowns=self._life_cycle_tasks)
        logger.info("Stopped %s %s.", self.kind, self.settings.node_id)

    async def _close(self, reason: str, shutdowns: list[asyncio.Task[None]]) -> None:
        await self.tasks.close()
        await asyncio.gather(*shutdowns)
        await self.http.stop()
        # An exiting process keeps the files open, because a checkpoint may still need its locks.
        if not self._owns_process:
            for files in self.database_files.values():
                files.close()
        self._lock.release(reason or self.failure, was_removed=self.removals.is_complete)

    @abstractmethod
    def _check_files(self) -> None:
        """Raise `StartupError` if the settings or files are unusable. Do not write anything."""

    async def _check_identity(self) -> None:
        """Raise `StartupError` if another machine has the same identity as this node."""

    def _prepare_data_dir(self) -> None:
        """Prepare `DATA_DIR`. This is called after the node has acquired the directory's lock."""

    @abstractmethod
    def _make_group(self, name: str, database: Path) -> LifeCycleT: ...
