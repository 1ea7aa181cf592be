"""Empties SQLite's write-ahead log although readers always overlap.

SQLite can empty the log only when all readers have begun after the last commit, and a busy site may
never have such a moment. The node therefore makes one:

* It *holds* the applier until the readers have drained. Writes on this machine wait meanwhile, and
  so do reads that need them, so a hold is short.
* It asks the application processes to help, because a hold cannot outlast a slow reader. See
  `backends/sqlite3/long_readers.py`.

A reader that never ends defeats both. After a hold has failed, the next one therefore waits until
the readers are seen to end quickly enough. In the meantime, the status names the reader's process.

That takes seconds, in which a fast writer could double the files. So they also get a long hold when
they reach each of two sizes, unless the oldest reader has already outlasted such a hold.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from functools import partial
from typing import TYPE_CHECKING, Protocol

from raftdjango.formats.data_dir.drain_request import request_drain, withdraw_drain_request
from raftdjango.node.database.sqlite_lock_holder import (
    UNKNOWN_PROCESS,
    describe_process,
    find_readers,
)
from raftdjango.node.problems import ProblemKind
from raftdjango.node.tasks import backoff_delays, offload

if TYPE_CHECKING:
    from raftdjango.node.applier.checkpoints import CheckpointProgress
    from raftdjango.node.context import Context
    from raftdjango.node.database.applier_runner import ApplierRunner
    from raftdjango.node.database.sqlite_lock_holder import FileLock

logger = logging.getLogger("raftdjango.node")

HOLD_S = 1.5
"""The usual limit of a hold. A page waits longer than this for current data."""
LONG_HOLD_S = 5.0
"""The limit of a hold once the files have reached one of `URGENT_FULLNESSES`."""
URGENT_FULLNESSES = (1.5, 1.75)
"""The multiples of the allowed size that end a pause. The manual's bound is twice that size."""
HOLD_POLL_INTERVAL_S = 0.02
"""Pause between the attempts of one hold."""
PROBE_INTERVAL_S = 0.1
"""Pause between attempts while the applier is running."""
SLOW_PROBE_INTERVAL_S = 1.0
"""The same while the oldest reader has not changed for longer than any hold."""
HOLD_INTERVAL_S_MAX = 60.0
"""The longest pause after a failed hold. The pause begins at `HOLD_S`, and doubles each time."""
REPORT_DELAY_S = 30.0
"""How long the files may be too large before the status reports the readers."""
SMALL_FILE_REPORT_DELAY_S = 3600.0
"""The same for a log that is merely old, or that delays a compaction."""
READER_LOOKUP_INTERVAL_S = 3.0
PROCESSES_SHOWN_MAX = 5


class DrainedLog(Protocol):
    """The write-ahead log, as `WalTruncator` presents it."""

    def size_bytes(self) -> int: ...

    def is_due(self) -> bool: ...

    def fullness(self) -> float: ...

    def truncate(self) -> CheckpointProgress | None: ...


class ReaderDrain:
    """One effort to empty the log, which lasts until it succeeds. Use it only on the event loop."""

    def __init__(self, context: Context, runner: ApplierRunner, log: DrainedLog) -> None:
        self._context = context
        self._runner = runner
        self._log = log
        self._began_at = context.now()
        self._advanced_at = self._began_at
        """The time at which a checkpoint last got further, because the oldest reader had ended."""
        self._progress: CheckpointProgress | None = None
        """The result of the latest checkpoint."""
        self._oldest_readers: set[FileLock] = set()
        """The locks that were held at every lookup since the oldest reader last ended."""

    async def run(self) -> None:
        """Return when the log no longer has to be emptied."""
        context = self._context
        request_drain(context.directory)
        reporting = context.tasks.start(self._report_readers())
        try:
            pauses_s = backoff_delays(HOLD_S, HOLD_INTERVAL_S_MAX)
            while self._log.is_due():
                self._record(await self._runner.run_job(partial(self._hold, self._hold_limit_s())))
                await self._pause(not_before=context.now() + next(pauses_s))
        finally:
            reporting.cancel()
            context.problems[ProblemKind.LONG_READER] = ""
            withdraw_drain_request(context.directory)

    def _hold_limit_s(self) -> float:
        return HOLD_S if self._log.fullness() < URGENT_FULLNESSES[0] else LONG_HOLD_S

    def _next_urgent_fullness(self) -> float:
        fullness = self._log.fullness()
        return next((mark for mark in URGENT_FULLNESSES if mark > fullness), math.inf)

    def _hold(self, limit_s: float) -> CheckpointProgress | None:
        """Try to empty the log for a limited time. This runs in the applier thread."""
        deadline = time.monotonic() + limit_s
        while True:
            progress = self._log.truncate()
            is_over = self._runner.is_stopped or time.monotonic() >= deadline
            if progress is None or is_over or not self._log.size_bytes():
                return progress
            time.sleep(HOLD_POLL_INTERVAL_S)

    async def _pause(self, not_before: float) -> None:
        """Wait until a hold is likely to succeed, is urgent, or is no longer needed.

        A hold outlasts two generations of readers: those that delay the checkpoint, and those that
        have begun in the meantime. So all readers that are open at one moment must end within half
        of its limit, which shows in the checkpoint reaching the last frame of that moment.
        """
        urgent_fullness = self._next_urgent_fullness()
        marked_at = -math.inf
        marked_frames = math.inf
        while self._log.is_due():
            is_stalled = self._context.now() - self._advanced_at > LONG_HOLD_S
            await asyncio.sleep(SLOW_PROBE_INTERVAL_S if is_stalled else PROBE_INTERVAL_S)
            progress = await self._runner.run_job(self._log.truncate)
            self._record(progress)
            if not is_stalled and self._log.fullness() >= urgent_fullness:
                return
            now = self._context.now()
            if progress is None or now < not_before:
                continue
            if now - marked_at > self._hold_limit_s() / 2:
                marked_at = now
                marked_frames = progress.frames
            elif progress.copied_frames >= marked_frames:
                return

    def _record(self, progress: CheckpointProgress | None) -> None:
        if progress is None:
            return
        if self._progress is not None and progress.copied_frames != self._progress.copied_frames:
            self._advanced_at = self._context.now()
            self._oldest_readers = set()
            request_drain(self._context.directory)
        self._progress = progress

    async def _report_readers(self) -> None:
        context = self._context
        while True:
            await asyncio.sleep(READER_LOOKUP_INTERVAL_S)
            # A busy process always has some snapshot, but only an old one keeps the same lock.
            readers = await offload(find_readers, context.database)
            self._oldest_readers = self._oldest_readers & readers or readers
            if not context.problems[ProblemKind.LONG_READER] and not self._should_report():
                continue
            detail = await offload(self._describe, {lock.pid for lock in self._oldest_readers})
            if not context.problems[ProblemKind.LONG_READER]:
                logger.warning("Group %s, node %s: %s", context.name, context.machine, detail)
            context.problems[ProblemKind.LONG_READER] = detail

    def _should_report(self) -> bool:
        progress = self._progress
        # A running migration also keeps the log large, but delays no checkpoint.
        if progress is None or progress.copied_frames == progress.frames:
            return False
        delay_s = REPORT_DELAY_S if self._log.fullness() > 1 else SMALL_FILE_REPORT_DELAY_S
        return self._context.now() - self._began_at >= delay_s

    def _describe(self, pids: set[int]) -> str:
        # The raftnode's own checkpoints take snapshots all the time.
        others = sorted(pids - {os.getpid()})[:PROCESSES_SHOWN_MAX]
        if others or not pids:
            reader = " and ".join(map(describe_process, others)) or UNKNOWN_PROCESS
        else:
            reader = "the raftnode, which is copying or checking the database"
        return (
            f"{self._context.database.name}-wal has grown to {self._log.size_bytes() >> 20:,} MiB, "
            "and cannot be emptied because a transaction or a query has been open for a long time "
            f"in {reader}."
        )
