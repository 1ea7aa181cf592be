"""The life cycle of one database on a member or a replica.

The node opens the database and serves requests until a component asks for it to be reopened. If the
database must be replaced, the node first downloads and installs a snapshot from another node. If
the database cannot be opened at all, the node proceeds directly to the download.

Any step may fail or be interrupted by a crash. The steps have no recovery logic of their own,
because the next attempt to open the database detects whatever is wrong with the files.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import TYPE_CHECKING, Generic, TypeVar

from raftdjango.formats.wire.lock_limits import LOCK_DRAIN_TIMEOUT_S
from raftdjango.node.app_socket.server import AppSocketServer
from raftdjango.node.applier import Locked, remove_database
from raftdjango.node.database.installing import received_snapshot_path
from raftdjango.node.errors import SnapshotNeeded, StartupError
from raftdjango.node.tasks import Stopped, cancel_on, offload, wait_until

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from raftdjango.formats.wire.status import Status
    from raftdjango.node.app_socket.server import Responder, Session
    from raftdjango.node.context import Context

logger = logging.getLogger("raftdjango.node")

SnapshotT = TypeVar("SnapshotT")
"""The type of the downloaded snapshot, which `_fetch` returns and `_install` accepts."""


class LifeCycle(ABC, Generic[SnapshotT]):
    """Runs one database until the raftnode stops. `Member` and `Replica` implement the steps."""

    serves_while_fetching = True

    def __init__(self, context: Context) -> None:
        self.context = context
        """The context that was created when the database was last opened."""
        self._process = context.process
        settings = context.settings
        self.closed_reason = "The raftnode is starting."
        """The reason why the database is closed, as one or more complete sentences."""
        self.closed_finding = ""
        """The corruption that prevents a member from opening the database, or ""."""
        self.first_ready = asyncio.Event()
        self.app_socket = AppSocketServer(
            settings.socket_path(context.name),
            command_bytes_max=settings.transaction_bytes_max,
            session=self.open_session,
        )
        self._process.drain.holder_checks[context.name] = self._has_lock_holders

    def start(self) -> None:
        """Open the database or, if that is not possible, schedule a snapshot download.

        Raise `StartupError` if a snapshot would not help or no node could provide one.
        """
        try:
            self._open()
        except SnapshotNeeded as snapshot_needed:
            self.context.snapshot_needed = snapshot_needed
            self.context.must_reopen.set()
            self._await_snapshot(snapshot_needed)

    async def run(self) -> None:
        """Serve until the raftnode stops. An error that no step handles stops the raftnode.

        Call `start` first.
        """
        process = self._process
        name = self.context.name
        try:
            with suppress(Stopped):
                while True:
                    await self._serve_and_reopen()
            with suppress(Stopped):
                await cancel_on(process.stop_now, self._drain())
        except StartupError as error:
            process.fail(str(error))
        except Exception as error:
            if not isinstance(error, OSError | sqlite3.Error):
                logger.exception("Group %s encountered an unexpected error.", name)
            process.fail(f"Group {name} could not be reopened: {error}")
        await self.shut_down()

    async def shut_down(self) -> None:
        """Close the socket and the database immediately. No durable data is lost."""
        self.app_socket.stop()
        await self._close()

    async def _drain(self) -> None:
        """Before a clean stop, let the lock holders of all databases and then all writes finish."""
        drain = self._process.drain
        drain.begin()
        self._reject_lock_waiters()
        await wait_until(drain.is_complete, LOCK_DRAIN_TIMEOUT_S)
        if self._has_lock_holders():
            logger.warning(
                "Group %s is stopping although transactions still hold locks. They will be "
                "replayed after a restart, and may raise TransactionConflict.",
                self.context.name,
            )
        await self._finish_writes()

    async def _serve_and_reopen(self) -> None:
        stop = self._process.stop
        context = self.context
        await cancel_on(stop, context.must_reopen.wait())
        try:
            if not self.serves_while_fetching:
                await self._close()
            fetched = None
            if context.snapshot_needed is not None:
                fetched = await cancel_on(stop, self._fetch(context.snapshot_needed))
            await self._close()
            if stop.is_set():  # A thread may still be using the database.
                return
            if fetched is not None:
                # If the log is also corrupt, `start()` below will detect the corruption again.
                with suppress(SnapshotNeeded):
                    await self._install_when_unlocked(fetched)
            self.start()
        except Stopped:
            raise
        except Exception as error:
            await self._close()
            await cancel_on(stop, self._on_failure(error))
            context.snapshot_needed = None
        finally:
            context.download_progress = None

    async def _install_when_unlocked(self, fetched: SnapshotT) -> None:
        path = self.context.database
        try:
            while True:
                try:
                    return await offload(self._install, fetched)
                except Locked as error:
                    # `raftctl resync` extends its deadline for as long as progress is reported.
                    self.context.download_progress = None
                    reason = (
                        f"Cannot replace {path} with a snapshot because another program holds "
                        "the file's write lock."
                    )
                    if self._process.stop.is_set():
                        raise StartupError(reason) from error
                    logger.warning("%s End that program's transaction.", reason)
        finally:
            await offload(remove_database, received_snapshot_path(self.context))

    # -- The steps -----------------------------------------------------------------------------

    @abstractmethod
    def open_session(self, connection: Responder) -> Session:
        """Return the session for a new application connection, even if the database is closed."""

    @abstractmethod
    def status(self) -> Status:
        """Return the status for `raftctl status --json`, even if the database is closed."""

    @abstractmethod
    def _open(self) -> None:
        """Open the files and start the components, leaving `context.must_reopen` cleared."""

    @abstractmethod
    def _await_snapshot(self, snapshot_needed: SnapshotNeeded) -> None:
        """Record why the database stays closed until a snapshot is installed.

        Raise `StartupError` if there is no node that could provide a snapshot.
        """

    @abstractmethod
    async def _fetch(self, snapshot_needed: SnapshotNeeded) -> SnapshotT | None:
        """Download a snapshot, with no timeout. Return None to reopen without a snapshot."""

    @abstractmethod
    async def _close(self) -> None:
        """Stop the components and close any open files."""

    @abstractmethod
    def _install(self, fetched: SnapshotT) -> None:
        """Replace the database with the downloaded snapshot. This runs in a thread."""

    @abstractmethod
    def _on_failure(self, error: Exception) -> Awaitable[object]:
        """Return an awaitable that delays the next attempt to open the database.

        Re-raise the error if another attempt would not help.
        """

    @abstractmethod
    def _has_lock_holders(self) -> bool:
        """Return whether any transaction holds locks through this node and can still commit."""

    @abstractmethod
    def _reject_lock_waiters(self) -> None:
        """Tell the transactions that are waiting for their first lock that the node is stopping."""

    @abstractmethod
    async def _finish_writes(self) -> None:
        """Before a clean stop, wait briefly for pending writes to finish."""
