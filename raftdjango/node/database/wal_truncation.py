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
* The log is oversized, as after a restore or beside readers that always overlap.
* The log has not been emptied for a long time.

A reader prevents all of this until its transaction ends. The node keeps trying, and drains the
readers (see `reader_drain.py`) as soon as the files are too large, or else after a few minutes.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.drain_request import withdraw_drain_request
from raftdjango.node.database.reader_drain import ReaderDrain
from raftdjango.node.tasks import backoff_delays, run_periodically
from raftdjango.utils.files import durable
from raftdjango.utils.files.space import LOG_BYTES_MIN, allowed_log_bytes
from raftdjango.utils.files.sqlite_wal import WAL_SIZE_LIMIT_BYTES, read_wal_salts

if TYPE_CHECKING:
    from raftdjango.node.applier import Applier
    from raftdjango.node.applier.checkpoints import CheckpointProgress
    from raftdjango.node.context import Context
    from raftdjango.node.database.applier_runner import ApplierRunner

WAL_CHECK_INTERVAL_S = 5.0
"""Interval between checks of SQLite's write-ahead log while nothing is committed."""
BUSY_CHECK_INTERVAL_S = 0.1
"""Minimum interval between the checks that commits trigger."""
WAL_LIFETIME_S = 3600.0
"""Interval at which the write-ahead log is emptied, whatever its size.

Until then, a deleted row can remain both in the log and in the database file.
"""
RETRY_DELAY_S = 0.05
"""Initial pause between attempts to empty the log that the previous raftnode has left."""
DRAIN_DELAY_S = 300.0
"""How long readers may prevent the truncation of a small log before the node drains them."""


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
        self._retained_bytes = 0
        """The size of the Raft entries that are kept only until `_required_index` is reached."""
        self._next_check_at = 0.0
        self._drain_at = math.inf
        self._drain: asyncio.Task[None] | None = None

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

    def require(self, index: int, retained_bytes: int) -> None:
        """Advance `checkpointed_index()` to `index` in the background.

        `retained_bytes` is the space that the Raft log could then free.
        """
        if self._checkpointed_index >= self._required_index:
            self._required_index = index
        self._retained_bytes = retained_bytes
        self._check()

    def on_commit(self) -> None:
        """Check the log, because a busy site can fill it between two periodic checks."""
        if self._context.now() >= self._next_check_at:
            self._check()

    async def run(self) -> None:
        """Truncate the log whenever that is due, until cancelled."""
        if self._drain is None:
            withdraw_drain_request(self._context.directory)  # A killed raftnode may have left one.
        inherited_index = self._applier.state.applied_index
        delays = backoff_delays(RETRY_DELAY_S, WAL_CHECK_INTERVAL_S)
        while self.checkpointed_index() < inherited_index:
            self.require(inherited_index, 0)
            await asyncio.sleep(next(delays))
        marker = self._context.directory / layout.WAL_EMPTIED
        if not marker.exists():
            # Blocking the event loop is acceptable because this happens only once.
            with suppress(OSError):
                durable.create_marker(marker)
        await run_periodically(WAL_CHECK_INTERVAL_S, self._check)

    def _check(self) -> None:
        now = self._context.now()
        self._next_check_at = now + BUSY_CHECK_INTERVAL_S
        if self._drain is not None and not self._drain.done():
            return
        if not self.is_due():
            self._drain_at = math.inf
        elif self.fullness() > 1 or now >= self._drain_at:
            self._drain_at = math.inf
            drain = ReaderDrain(self._context, self._runner, self)
            self._drain = self._context.tasks.start(drain.run())
        else:
            self._drain_at = min(self._drain_at, now + DRAIN_DELAY_S)
            self._runner.schedule_job(self.truncate)

    def is_due(self) -> bool:
        """Return whether the log has to be emptied."""
        # This also notices restarts as they happen. A full disk may prevent a later checkpoint.
        if self.checkpointed_index() < self._required_index:
            return True
        self._retained_bytes = 0
        is_old = self._context.now() - self._emptied_at >= WAL_LIFETIME_S
        return self.size_bytes() > 0 if is_old else self.fullness() > 1

    def fullness(self) -> float:
        """Return the share of its allowed size that this log, or the Raft log, has reached."""
        size = max(self.size_bytes(), self._retained_bytes)
        if size <= LOG_BYTES_MIN:
            return size / WAL_SIZE_LIMIT_BYTES
        return size / allowed_log_bytes(self._path.parent, WAL_SIZE_LIMIT_BYTES)

    def size_bytes(self) -> int:
        """Return the size of the log's file. Any thread may call this."""
        try:
            return self._path.stat().st_size
        except OSError:
            return 0

    def truncate(self) -> CheckpointProgress | None:
        """Try once to truncate the log. This runs in the applier thread."""
        progress = self._applier.truncate_wal()
        if not self.size_bytes():
            self._emptied_at = self._context.now()
        return progress
