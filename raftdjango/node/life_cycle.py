"""The life of one database on a node, be that a member or a replica.

It is opened, and serves until one of its parts asks to have it reopened. If it needs another node's
copy, that is fetched and installed first. A database that cannot be opened skips the serving.

Every step may fail or be cut short by a crash. Nothing is repaired step by step then: the next
opening finds what is wrong with the files.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import TYPE_CHECKING, Generic, TypeVar

from raftdjango.applier import Locked, remove_database
from raftdjango.node.app_socket.server import AppSocketServer
from raftdjango.node.database.installing import copy_path
from raftdjango.node.errors import SnapshotNeeded, StartupError
from raftdjango.node.tasks import Stopped, offload, unless

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from raftdjango.node.app_socket.server import Answering, Session
    from raftdjango.node.context import Context
    from raftdjango.wire.status import Status

logger = logging.getLogger("raftdjango.node")

Fetched = TypeVar("Fetched")
"""What the step `_fetch` returns and the step `_install` takes."""


class LifeCycle(ABC, Generic[Fetched]):
    """One database from the raftnode's start to its end. `Member` and `Replica` supply the steps."""

    serves_while_fetching = True

    def __init__(self, context: Context) -> None:
        self.context = context
        """That of the last opening."""
        self._process, settings = context.process, context.settings
        self.why_closed = "it is being started"
        self.first_ready = asyncio.Event()
        self.worker_socket = AppSocketServer(
            settings.socket_path(context.name),
            command_bytes_max=settings.transaction_bytes_max,
            session=self.open_session,
        )

    def start(self) -> None:
        """Open the database, or note that it needs a copy. Raise `StartupError` if neither helps."""
        try:
            self._open()
        except SnapshotNeeded as need:
            self.context.need = need
            self.context.must_reopen.set()
            self._await_copy(need)

    async def run(self) -> None:
        """After `start`, serve until the raftnode stops. An error that no step handles ends that."""
        process, name = self._process, self.context.name
        try:
            with suppress(Stopped):
                while True:
                    await self._serve_and_reopen()
            with suppress(Stopped):
                await unless(process.hurry, self._drain())
        except StartupError as refusal:
            process.fail(f"{refusal}")
        except Exception as error:
            if not isinstance(error, OSError | sqlite3.Error):
                logger.exception("Group %s met an unexpected error.", name)
            process.fail(f"Group {name} could not be opened anew: {error}")
        await self.end()

    async def end(self) -> None:
        """Close everything at once. Nothing that is durable is lost."""
        self.worker_socket.stop()
        await self._close()

    async def _serve_and_reopen(self) -> None:
        stop, context = self._process.stop, self.context
        await unless(stop, context.must_reopen.wait())
        try:
            if not self.serves_while_fetching:
                await self._close()
            fetched = None
            if context.need is not None:
                fetched = await unless(stop, self._fetch(context.need))
            await self._close()
            if stop.is_set():  # A thread may still use the database.
                return
            if fetched is not None:
                with suppress(
                    SnapshotNeeded
                ):  # The log is damaged too, which the opening finds again.
                    await self._install_when_unlocked(fetched)
            self.start()
        except Stopped:
            raise
        except Exception as error:
            await self._close()
            await unless(stop, self._on_failure(error))
            context.need = None
        finally:
            context.copied_bytes = None

    async def _install_when_unlocked(self, fetched: Fetched) -> None:
        path = self.context.database
        try:
            while True:
                try:
                    return await offload(self._install, fetched)
                except Locked as error:
                    self.context.copied_bytes = None  # `raftctl resync` must not wait for ever.
                    reason = f"A copy cannot replace {path}: another program keeps its write lock"
                    if self._process.stop.is_set():
                        raise StartupError(f"{reason}.") from error
                    logger.warning("%s. End that program's transaction.", reason)
        finally:
            await offload(remove_database, copy_path(self.context))

    # -- the steps -----------------------------------------------------------------------------

    @abstractmethod
    def open_session(self, connection: Answering) -> Session:
        """Return the handler for a worker's connection, also while the database is closed."""

    @abstractmethod
    def status(self) -> Status:
        """Return what `raftctl status --json` prints, also while the database is closed."""

    @abstractmethod
    def _open(self) -> None:
        """Open the files and start the parts, with a context that does not ask to be reopened."""

    @abstractmethod
    def _await_copy(self, need: SnapshotNeeded) -> None:
        """Note why the database stays closed, or raise `StartupError` if no node can help."""

    @abstractmethod
    async def _fetch(self, need: SnapshotNeeded) -> Fetched | None:
        """Download a snapshot, however long that takes. Return None to reopen without one."""

    @abstractmethod
    async def _close(self) -> None:
        """Stop the parts and close the files, if they are open."""

    @abstractmethod
    def _install(self, fetched: Fetched) -> None:
        """Replace the database with the downloaded snapshot. This runs in a thread."""

    @abstractmethod
    def _on_failure(self, error: Exception) -> Awaitable[None]:
        """Return what to wait for until the next opening, or raise the error if that is no use."""

    @abstractmethod
    async def _drain(self) -> None:
        """Before a clean stop, give the writes that are under way a moment to finish."""
