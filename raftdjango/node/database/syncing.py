"""Decides when to sync the database, and repairs its files after a failed sync.

A member syncs its database before it compacts the Raft log, which has every write until then. All
nodes also sync shortly after each commit, because a replica has no log, and a member's log records
that an entry was committed only together with the next entry. Until it reaches the cluster, a
rebooted machine would otherwise be missing whatever the kernel had not written yet, which is
typically the last 30 seconds.

Repeating a failed sync proves nothing (see `applier/database_files.py`). The node keeps serving,
but its database does not count as synced until these steps have succeeded without a further error:

1. Rewrite the write-ahead log. This comes first, because it does not have to wait for readers.
2. Checkpoint, and rewrite the database file.
3. Truncate the write-ahead log, and request an integrity check. The earlier steps copy the pages
   from the kernel's cache, which may have evicted some of them in the meantime.

Compaction also waits for that check. The status shows a problem for as long as it has to wait.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

from raftdjango.formats.data_dir.corruption_report import (
    is_corruption_reported,
    request_integrity_check,
)
from raftdjango.node.applier.database_files import DatabaseFiles
from raftdjango.node.problems import ProblemKind
from raftdjango.node.tasks import backoff_delays, offload, wait_until

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.applier import Applier
    from raftdjango.node.context import Context
    from raftdjango.node.database.applier_runner import ApplierRunner

logger = logging.getLogger("raftdjango.node")

T = TypeVar("T")

SYNC_DELAY_S = 0.2
"""Time between a commit and its sync. All commits during this time share that sync."""
RETRY_DELAY_S = 0.2
"""Pause after the first failure, and between attempts at a step that other processes obstruct."""
RETRY_DELAY_MAX_S = 60.0
"""Longest pause after repeated failures, so that a failing disk does not flood the log."""


class DatabaseSyncer:
    """Syncs one open database. Use it only on the event loop."""

    def __init__(
        self,
        context: Context,
        connection: sqlite3.Connection,
        applier: Applier,
        runner: ApplierRunner,
    ) -> None:
        self._context = context
        self._connection = connection
        self._applier = applier
        self._runner = runner
        files_by_group = context.process.database_files
        if context.name in files_by_group:
            files_by_group[context.name].reopen()
        else:
            files_by_group[context.name] = DatabaseFiles(context.database, context.directory)
        self._files = files_by_group[context.name]
        self._lock = asyncio.Lock()
        """Serializes syncs, because only one of two concurrent syncs would receive an error."""
        self._has_unsynced_commits = asyncio.Event()
        self._needs_repair = asyncio.Event()
        if not self._files.is_trusted:
            self._needs_repair.set()
        self.request()  # The previous raftnode may have been killed before its last sync.
        self._is_repair_failing = False
        context.problems.watch(ProblemKind.SYNC_FAILED, self._describe_problem)

    @property
    def awaits_check(self) -> bool:
        """Whether the integrity check that follows a repair is still pending."""
        return self._files.awaits_check

    def request(self) -> None:
        """Schedule a sync of everything that has been committed so far."""
        self._has_unsynced_commits.set()

    async def run_syncs(self) -> None:
        """Perform the requested syncs until cancelled."""
        while True:
            await self._has_unsynced_commits.wait()
            await asyncio.sleep(SYNC_DELAY_S)
            self._has_unsynced_commits.clear()
            await self.sync()

    async def run_repairs(self) -> None:
        """Rewrite the files whenever that is necessary, until cancelled."""
        while True:
            await self._wait_for_check()
            await self._needs_repair.wait()
            delays = backoff_delays(RETRY_DELAY_S, RETRY_DELAY_MAX_S)
            while self._needs_repair.is_set():
                try:
                    await self._repair()
                except (OSError, sqlite3.Error) as error:
                    self._log_failure(error)
                    self._is_repair_failing = True
                    await asyncio.sleep(next(delays))
                else:
                    self._is_repair_failing = False
                    self._needs_repair.clear()
            self.request()

    async def sync(self) -> bool:
        """Sync the database, and return whether all earlier commits are known to be on disk."""
        async with self._lock:
            if not self._needs_repair.is_set():
                try:
                    await offload(self._files.sync)
                except OSError as error:
                    self._log_failure(error)
                else:
                    if self._files.is_trusted:
                        return True
            self._needs_repair.set()
            return False

    def sync_before_closing(self) -> bool:
        """Do the same as `sync()`, but block. The applier must have stopped."""
        files = self._files
        if files.must_rewrite_wal:
            with suppress(OSError, sqlite3.Error):
                files.rewrite_wal(self._connection)
        try:
            files.sync()
        except OSError as error:
            self._log_failure(error)
            return False
        return files.is_trusted

    def close(self) -> None:
        """Release the files. The applier must have stopped."""
        self._files.release()

    async def _repair(self) -> None:
        files = self._files
        await self._retry_in_applier(lambda: files.rewrite_wal(self._connection))
        await offload(files.sync)
        if not files.has_failed:
            return
        reader = await self._retry_in_applier(lambda: files.block_checkpoints(self._connection))
        await offload(files.rewrite_database, reader)
        await self._retry_in_applier(self._truncate_wal)
        await offload(files.sync)
        # A check that is already running would clear the request without seeing the new pages.
        await wait_until(lambda: not self._context.is_checking_integrity, pause_s=RETRY_DELAY_S)
        await offload(request_integrity_check, self._context.directory)
        files.mark_repaired()
        logger.warning("%s has been written to disk again.", self._context.database)

    async def _wait_for_check(self) -> None:
        """Wait until the repaired database has been checked, or needs another repair."""
        while self._files.awaits_check and not self._needs_repair.is_set():
            await asyncio.sleep(RETRY_DELAY_S)
            async with self._lock:  # A sync in progress could be recording a new failure.
                if self._files.is_trusted and not is_corruption_reported(self._context.directory):
                    self._files.mark_checked()

    def _describe_problem(self) -> str:
        if self._files.has_failed or self._is_repair_failing:
            return (
                "A sync of the database failed. The Raft log will keep growing until the node has "
                "rewritten the database."
            )
        if self._files.awaits_check:
            return (
                "The database was rewritten after a failed sync. The Raft log will keep growing "
                "until the node has completed an integrity check."
            )
        return ""

    def _truncate_wal(self) -> bool:
        self._applier.truncate_wal()
        return self._files.is_wal_empty

    async def _retry_in_applier(self, attempt: Callable[[], T | None]) -> T:
        """Call a function in the applier thread until it returns a true value or raises."""
        while not (outcome := await self._runner.run_job(attempt)):
            await asyncio.sleep(RETRY_DELAY_S)
        return outcome

    def _log_failure(self, error: Exception) -> None:
        logger.error(
            "Could not sync %s (%s). The node will write the database to disk again, and will not "
            "compact its log until that has succeeded. Check the disk.",
            self._context.database,
            error,
        )
