"""A group's open database, together with the applier that writes to it."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Protocol

from raftdjango.formats.system_tables.members import read_members
from raftdjango.node.context import Component
from raftdjango.node.database.applier_runner import ApplierRunner
from raftdjango.node.database.long_entry import LongEntryMonitor
from raftdjango.node.database.reserve import ReserveGuard
from raftdjango.node.database.sqlite_lock_holder import describe_sqlite_lock_holder
from raftdjango.node.database.stale_indexes import IndexRebuilder
from raftdjango.node.database.syncing import DatabaseSyncer
from raftdjango.node.database.wal_truncation import WalTruncator
from raftdjango.node.problems import ProblemKind
from raftdjango.node.tasks import offload, run_periodically

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.formats.wire.status import Status
    from raftdjango.node.applier import Applier
    from raftdjango.node.context import Context
    from raftdjango.node.database.applier_runner import ApplierOwner

APPLIER_LOCK_TIMEOUT_S = 1.0
"""How long the applier waits for SQLite's write lock before it checks whether it should stop."""
BLOCKED_THRESHOLD_S = 1.0
"""The applier is considered blocked this many seconds after its first lock timeout."""
STOP_TIMEOUT_S = 5.0
"""Time allowed for the applier to finish its current batch when the database is being closed."""
INTERRUPT_INTERVAL_S = 0.5
"""Interval between attempts to interrupt the applier once `STOP_TIMEOUT_S` has passed."""


class LocalWriteLock(Protocol):
    """The cluster's write lock, as used by the application processes on this machine."""

    @property
    def is_held_here(self) -> bool: ...


class LocalDatabase(Component):
    """The open database of one group. Use it only on the event loop."""

    def __init__(
        self,
        context: Context,
        connection: sqlite3.Connection,
        applier: Applier,
        owner: ApplierOwner,
    ) -> None:
        self._context = context
        self.connection = connection
        self.applier = applier
        loop = asyncio.get_running_loop()
        self.runner = ApplierRunner(
            applier,
            loop,
            owner,
            members=lambda: read_members(connection),
            check_space=ReserveGuard(context, connection).check,
            is_disk_full=lambda: bool(context.problems[ProblemKind.DISK_FULL]),
            name=f"raft-apply-{context.name}",
            find_lock_holder=lambda: describe_sqlite_lock_holder(context.database),
        )
        self.stale_indexes = IndexRebuilder(context, connection, applier, self.runner, loop)
        self.long_entry = LongEntryMonitor(context.name)
        self.syncer = DatabaseSyncer(context, connection, applier, self.runner)
        self.wal = WalTruncator(context, applier, self.runner)
        self.write_lock: LocalWriteLock | None = None
        self.is_in_use = True
        """Whether a thread may still be using the connection. Closing the connection while it is in
        use would crash the process."""
        context.problems.watch(ProblemKind.SQLITE_LOCKED, self._describe_lock)

    async def run(self) -> None:
        self.runner.start()
        self._context.tasks.start(self.wal.run())
        self._context.tasks.start(self.syncer.run_syncs())
        self._context.tasks.start(self.syncer.run_repairs())
        await run_periodically(1.0, self._tick)

    def on_commit(self) -> None:
        """Look after the database's files, because the applier has written to them."""
        self.syncer.request()
        self.wal.on_commit()

    def status(self) -> Status:
        return {
            "long_entry": self.long_entry.status(),
            "write_lock_holder": self.sqlite_lock_holder() or None,
        }

    async def close(self) -> None:
        """Stop applying entries and wait until no thread is using the database.

        If the raftnode is exiting, do not wait for a slow batch or for the checkpoint to finish.
        """
        self.runner.stop()
        stop_event = self._context.process.stop
        timeout_s = STOP_TIMEOUT_S
        while not await offload(self.runner.join, timeout_s):
            if stop_event.is_set():
                return
            self.applier.interrupt()  # The current entry might otherwise run forever.
            timeout_s = INTERRUPT_INTERVAL_S
        if not stop_event.is_set():
            await offload(self.applier.finish_checkpoint)
        self.is_in_use = False

    @property
    def is_locked(self) -> bool:
        """Whether the applier has been waiting too long for SQLite's write lock."""
        locked_since = self.runner.locked_since
        return bool(locked_since) and time.monotonic() - locked_since >= BLOCKED_THRESHOLD_S

    def sqlite_lock_holder(self) -> str:
        """Return a description of the process that is blocking the applier, or "" if none is."""
        if not self.is_locked:
            return ""
        # A process that holds the cluster's write lock is allowed to hold SQLite's lock as well,
        # because the only entries that can be delayed are those that change no rows.
        if self.write_lock is not None and self.write_lock.is_held_here:
            return ""
        return self.runner.lock_holder

    def _describe_lock(self) -> str:
        holder = self.sqlite_lock_holder()
        if not holder:
            return ""
        return f"The database's write lock is held by {holder}."

    def _tick(self) -> None:
        current_entry = None if self.runner.is_stopped else self.applier.current
        index, command = current_entry or (0, None)
        self.long_entry.check(index, command)
        self.stale_indexes.tick()
