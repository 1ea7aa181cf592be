"""Decides when to empty SQLite's write-ahead log, and tracks which commits no longer depend on it.

A synced write-ahead log does not prove that its commits will survive a crash. Recovery discards
everything after the first invalid frame, and SQLite has had bugs that wrote such frames (see
docs/internals/sqlite.md). Copying the pages to the database file is not enough either, because
recovery would lay the valid, older frames over them. A commit is independent of the log only once
SQLite has restarted or truncated the log, which it does only after it has copied every page.

On a busy site, SQLite restarts the log by itself. The node also truncates the log in these cases:

* The Raft log is due for compaction, but its entries still depend on the write-ahead log.
* The database has just been opened. Releases up to 0.8 could leave invalid frames, and may have
  compacted the entries behind them (see `invalid_wal.py`).
* The log is oversized, as after a restore, or has not been emptied for a long time.

A reader prevents all of this until its transaction ends.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.data_dir import layout
from raftdjango.fileio import durable
from raftdjango.fileio.sqlite_wal import WAL_SIZE_LIMIT_BYTES, read_wal_salts
from raftdjango.node.tasks import backoff_delays, run_periodically

if TYPE_CHECKING:
    from raftdjango.applier import Applier
    from raftdjango.node.context import Context
    from raftdjango.node.database.applier_runner import ApplierRunner

logger = logging.getLogger("raftdjango.node")

WAL_CHECK_INTERVAL_S = 5.0
"""Interval between checks of the size of SQLite's write-ahead log."""
WAL_LIFETIME_S = 3600.0
"""Interval at which the write-ahead log is emptied, whatever its size.

Until then, a deleted row can remain both in the log and in the database file.
"""
RETRY_DELAY_S = 0.05
"""Initial pause between attempts to empty the log that the previous raftnode has left."""
BLOCKED_WARNING_S = 300.0
"""How long a required truncation may fail before the node logs a warning."""


class WalTruncator:
    """Truncates the write-ahead log of one open database. Use it only on the event loop."""

    def __init__(self, context: Context, applier: Applier, runner: ApplierRunner) -> None:
        self._context = context
        self._applier = applier
        self._runner = runner
        self._path = Path(f"{context.database.resolve()}-wal")
        self._emptied_at = context.now()
        self._checkpointed_index = 0
        self._observed_salts: bytes | None = None
        self._observed_index = 0
        """An index that had been applied before `_observed_salts` were read."""
        self._required_index = 0
        self._warning_due_at = 0.0

    def checkpointed_index(self) -> int:
        """Return an index up to which a sync makes all commits independent of the log."""
        applied_index = self._applier.state.applied_index
        with suppress(OSError):
            salts = read_wal_salts(self._path)
            if salts is None:
                self._checkpointed_index = applied_index
            elif salts != self._observed_salts:
                self._checkpointed_index = self._observed_index
            self._observed_salts = salts
            self._observed_index = applied_index
        return self._checkpointed_index

    def require(self, index: int) -> None:
        """Try once to advance `checkpointed_index()` to `index`, without waiting for the result."""
        if self._runner.is_stopped:
            return
        now = self._context.now()
        if self._checkpointed_index >= self._required_index:
            self._required_index = index
            self._warning_due_at = now + BLOCKED_WARNING_S
        elif now >= self._warning_due_at:
            self._warning_due_at = now + WAL_LIFETIME_S
            logger.warning(
                "Group %s: SQLite has been unable to empty %s for several minutes, so the node "
                "will use more and more disk space. Either a process has left a transaction or a "
                "query open, or slow queries overlap without a pause. End those queries, or "
                "restart their processes.",
                self._context.name,
                self._path,
            )
        self._runner.schedule_job(self._truncate)

    async def run(self) -> None:
        """Truncate the log whenever that is due, until cancelled."""
        inherited_index = self._applier.state.applied_index
        delays = backoff_delays(RETRY_DELAY_S, WAL_CHECK_INTERVAL_S)
        while self.checkpointed_index() < inherited_index:
            self.require(inherited_index)
            await asyncio.sleep(next(delays))
        marker = self._context.directory / layout.WAL_EMPTIED
        if not marker.exists():
            # Blocking the event loop is acceptable because this happens only once.
            with suppress(OSError):
                durable.create_marker(marker)
        await run_periodically(WAL_CHECK_INTERVAL_S, self._limit_size_and_age)

    def _limit_size_and_age(self) -> None:
        # Notice restarts as they happen, because a full disk may prevent a later checkpoint.
        self.checkpointed_index()
        is_old = self._context.now() - self._emptied_at >= WAL_LIFETIME_S
        with suppress(OSError):
            # SQLite itself would not reclaim the space until a later commit.
            if self._path.stat().st_size > (0 if is_old else WAL_SIZE_LIMIT_BYTES):
                self._runner.schedule_job_if_idle(self._truncate)

    def _truncate(self) -> None:
        """Try to truncate the log. This runs in the applier thread."""
        self._applier.truncate_wal()
        with suppress(OSError):
            if not self._path.stat().st_size:
                self._emptied_at = self._context.now()
