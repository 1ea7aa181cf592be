"""A group's database while it is open, with the applier that commits to it."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from raftdjango.applier.database import WAL_KEPT_BYTES
from raftdjango.node.context import Part
from raftdjango.node.database.applier_runner import ApplierRunner
from raftdjango.node.database.long_entry import LongEntry
from raftdjango.node.database.sqlite_lock_holder import process_with_lock
from raftdjango.node.database.stale_indexes import StaleIndexes
from raftdjango.node.problems import Kind
from raftdjango.node.tasks import next_tick, offload, run_periodically
from raftdjango.system_tables.members import read_members

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.applier import Applier
    from raftdjango.node.context import Context
    from raftdjango.node.database.applier_runner import ApplierOwner
    from raftdjango.wire.status import Status

APPLIER_LOCK_TIMEOUT_S = 1.0
"""How long the applier waits for SQLite's write lock before it checks whether it should stop."""
LOCK_WAIT_S = 1.0
"""A holder counts as blocking the applier this long after the applier's first wait timed out."""
JOIN_S, POLL_S = 5.0, 0.5
"""How long the applier may take to finish its batch, and how often it is interrupted after that."""
WAL_LOOK_S = 5.0
"""How often the size of SQLite's write-ahead log is looked at."""


class WriteLock(Protocol):
    """The cluster's write lock, as the workers of this machine take it."""

    @property
    def is_held_here(self) -> bool: ...


class LocalDatabase(Part):
    """The open database of one group. Used only on the event loop."""

    def __init__(
        self,
        context: Context,
        connection: sqlite3.Connection,
        applier: Applier,
        owner: ApplierOwner,
    ) -> None:
        self._context = context
        self.connection, self.applier = connection, applier
        loop = asyncio.get_running_loop()
        self.runner = ApplierRunner(
            applier,
            loop,
            owner,
            members=lambda: read_members(connection),
            name=f"raft-apply-{context.name}",
            find_lock_holder=lambda: process_with_lock(context.database),
        )
        self.stale_indexes = StaleIndexes(context, connection, applier, self.runner, loop)
        self.long_entry = LongEntry(context.name)
        self.write_lock: WriteLock | None = None
        self.is_in_use = True
        """Whether a thread may use the connection. Closing it then would crash the process."""
        context.problems.watch(Kind.SQLITE_LOCKED, self._describe_lock)

    async def run(self) -> None:
        self.runner.start()
        self._context.tasks.start(self._keep_wal_small())
        await run_periodically(1.0, self._look_at_applier)

    def status(self) -> Status:
        return {"long_entry": self.long_entry.facts(), "write_lock_holder": self.held_up() or None}

    async def close(self) -> None:
        """Stop applying, and wait until no thread uses the database, unless the raftnode ends."""
        self.runner.stop()
        is_ending, timeout_s = self._context.process.stop.is_set, JOIN_S
        while not await offload(self.runner.join, timeout_s):
            if is_ending():
                return
            self.applier.interrupt()  # Its entry may never end.
            timeout_s = POLL_S
        if not is_ending():
            await offload(self.applier.finish_checkpoint)
        self.is_in_use = False

    @property
    def is_locked(self) -> bool:
        """Whether another process has kept the applier waiting for SQLite's write lock for long."""
        since = self.runner.locked_since
        return bool(since) and time.monotonic() - since >= LOCK_WAIT_S

    def held_up(self) -> str:
        """Name the process that has kept the applier waiting for too long, or return ""."""
        # The holder of the cluster's write lock may keep SQLite's lock: only entries that change no
        # rows wait for it.
        if not self.is_locked or (self.write_lock is not None and self.write_lock.is_held_here):
            return ""
        return self.runner.lock_holder

    def _describe_lock(self) -> str:
        holder = self.held_up()
        return holder and f"the database's write lock is held by {holder}"

    async def _keep_wal_small(self) -> None:
        """Give back the space of a restore. By itself, SQLite does that only in a later COMMIT."""
        loop, wal = asyncio.get_running_loop(), Path(f"{self._context.database.resolve()}-wal")
        while True:
            await asyncio.sleep(next_tick(loop, WAL_LOOK_S) - loop.time())
            with suppress(OSError):
                if wal.stat().st_size > WAL_KEPT_BYTES:
                    self.runner.do_if_idle(self.applier.truncate_wal)

    def _look_at_applier(self) -> None:
        current = None if self.runner.has_ended else self.applier.current
        self.long_entry.check(*current or (0, None))
        self.stale_indexes.tick()
