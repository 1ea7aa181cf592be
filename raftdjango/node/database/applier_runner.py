"""Passes committed entries to the applier in batches and reports the apply results.

Small batches are applied directly on the event loop, because switching to a thread and back costs
about as much as applying them. A dedicated thread applies larger batches, as well as batches that
must wait for another process to release SQLite's write lock. The event loop and the thread never
apply entries at the same time. This preserves the order of the log and ensures that only one thread
uses the connection at a time.

A node never skips an entry on its own. If an entry cannot be applied, the runner stops and the node
reports the fault. Applying resumes only when the group is reopened, which happens after a restart,
after space is freed on a full disk, or after all members have rejected the entry. On a full disk,
the thread keeps running jobs in the meantime, because emptying SQLite's log frees space.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import threading
import time
from collections import deque
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Protocol, TypeVar

from raftcore.types import EntryKind, data_bytes
from raftdjango.formats.entries.immutable import immutable
from raftdjango.formats.entries.outline import Effect, effect_of
from raftdjango.node.applier import EnvironmentFault, Locked, LogEntry
from raftdjango.node.applier.conflict_winners import ConflictWinners
from raftdjango.node.duration_average import DurationAverage
from raftdjango.node.limits import (
    APPLY_BATCH_BYTES_MAX,
    APPLY_BATCH_ENTRIES_MAX,
    APPLY_INLINE_AVERAGE_S_MAX,
    APPLY_INLINE_BYTES_MAX,
    APPLY_INLINE_CONSECUTIVE_MAX,
    APPLY_INLINE_ENTRIES_MAX,
)
from raftdjango.node.tasks import post_to_loop, wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from raftcore.storage.protocol import LogStore
    from raftcore.types import Entry
    from raftdjango.formats.system_tables.members import MemberRow
    from raftdjango.node.applier import Applied, Applier

logger = logging.getLogger("raftdjango.node")

T = TypeVar("T")

JOB_RETRY_DELAY_S = 0.2
"""Pause between attempts to schedule a job while another one is pending."""
SPACE_CHECK_TIMEOUT_S = 1.0
"""How long the applier thread lets a check of the free space wait for SQLite's write lock."""
CONSECUTIVE_THREAD_BATCHES = 2
"""Number of consecutive batches that the applier thread must apply after the event loop has applied
`APPLY_INLINE_CONSECUTIVE_MAX` batches.

This keeps two slow operations off the event loop. The first batch runs SQLite's checkpoint, and the
second batch includes the fsync that SQLite performs when it restarts its write-ahead log.
"""


@immutable
class AppliedBatch:
    """The apply results of a batch of entries, and the state of the database afterward."""

    applied: list[Applied]
    last_index: int
    last_term: int
    cluster_id: bytes
    """The cluster id stored in the database. It is empty until the cluster is bootstrapped."""
    members: tuple[MemberRow, ...]
    """The rows of the members table if the batch changed that table, and otherwise empty."""
    schema_version: int = 0
    """The index of the last entry that contained SQL statements."""
    format_version: int = 1
    """The cluster's format version."""
    hand_over_to: str = ""
    """The target of a leadership transfer requested by an entry in the batch, or "" if none."""
    changed_tables: Collection[str] = ()
    """The tables that the batch may have changed. This can include `ALL_TABLES`."""


class ApplierOwner(Protocol):
    """The object that receives the applier's results and faults on the event loop."""

    def on_applied(self, batch: AppliedBatch) -> None: ...

    def on_applier_fault(self, error: BaseException) -> None: ...


class ApplierRunner:
    """Runs the applier of one group, on the event loop or in a thread."""

    def __init__(
        self,
        applier: Applier,
        loop: asyncio.AbstractEventLoop,
        owner: ApplierOwner,
        *,
        members: Callable[[], tuple[MemberRow, ...]],
        name: str,
        check_space: Callable[[int, float], None] = lambda batch_bytes, lock_timeout_s: None,
        is_disk_full: Callable[[], bool] = lambda: False,
        find_lock_holder: Callable[[], str] = lambda: "another process",
    ) -> None:
        """Create a runner without starting its thread.

        `members` reads the members table. It is called in whichever thread applied the batch.
        So is `check_space`, which may raise `EnvironmentFault` before a batch of the given size.

        `find_lock_holder` identifies the process that holds SQLite's write lock. The lookup may be
        slow, so it runs only in the applier thread, which must wait for that process anyway.
        """
        self._find_lock_holder = find_lock_holder
        self._check_space = check_space
        self._is_disk_full = is_disk_full
        self._applier = applier
        self._loop = loop
        self._read_members = members
        self._owner = owner
        self._batch_count = CONSECUTIVE_THREAD_BATCHES
        self._pace = DurationAverage(APPLY_INLINE_AVERAGE_S_MAX)
        self._queue: SimpleQueue[Sequence[Entry]] = SimpleQueue()
        self._backlog: deque[Entry] = deque()
        """Entries that have been dequeued but not applied. Only the applier thread uses this."""
        self._finished_batches: deque[AppliedBatch] = deque()
        """Batches that the thread has applied but the event loop has not reported yet."""
        self._is_delivery_posted = False
        self._queued_index = 0
        """The index of the last entry that was queued for the thread."""
        self._reported_index = 0
        """The index of the last entry whose result the event loop has received from the thread."""
        self.is_stopped = False
        """Whether the runner has been stopped or has failed. No further batches are started."""
        self._is_closed = False
        """Whether `stop` has been called, which ends the thread."""
        self._has_thread_failed = False
        """Whether the thread has hit a fault, which the event loop may not know yet."""
        self.winners = ConflictWinners()
        self._job: Callable[[], object] | None = None
        """A job for the applier thread to run before the next batch. Reset only by that thread."""
        self._submitted_bytes = 0
        self._applied_bytes = 0
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self.locked_since = 0.0
        """The monotonic time when SQLite's write lock was first found busy, or 0 if it is free."""
        self.lock_holder = ""
        """The process that held SQLite's write lock when the thread last failed to acquire it."""

    def start(self) -> None:
        """Start the applier thread."""
        self._thread.start()

    def put(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries immediately or queue them for the applier thread.

        This method must be called on the event loop.
        """
        if self.is_stopped:
            return
        size = data_bytes(entries)
        self._submitted_bytes += size
        if self._is_idle:
            position_in_cycle = self._batch_count % APPLY_INLINE_CONSECUTIVE_MAX
            self._batch_count += 1
            may_apply_on_loop = (
                position_in_cycle >= CONSECUTIVE_THREAD_BATCHES
                and self._pace.is_fast
                and len(entries) <= APPLY_INLINE_ENTRIES_MAX
                and size <= APPLY_INLINE_BYTES_MAX
            )
            if may_apply_on_loop and self._apply_on_loop(entries, size):
                return
        self._queued_index = entries[-1].index
        self._queue.put(entries)

    async def run_job(self, job: Callable[[], T]) -> T:
        """Return the result of a job. If the runner has stopped, wait until cancelled."""
        outcomes: asyncio.Queue[tuple[T] | Exception] = asyncio.Queue()

        def run() -> None:
            try:
                post_to_loop(self._loop, outcomes.put_nowait, (job(),))
            except (OSError, sqlite3.Error) as error:
                post_to_loop(self._loop, outcomes.put_nowait, error)

        await wait_until(lambda: self.schedule_job(run), pause_s=JOB_RETRY_DELAY_S)
        outcome = await outcomes.get()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome[0]

    def schedule_job(self, job: Callable[[], object]) -> bool:
        """Run `job` in the applier thread, with access to the connection, before the next batch.

        Return False if another job is pending or the runner has stopped. A job that raises `Locked`
        is retried. This method must be called on the event loop.
        """
        if self._job is not None or not self._may_run_jobs:
            return False
        self._job = job
        self._queue.put(())
        return True

    @property
    def _may_run_jobs(self) -> bool:
        has_failed = self.is_stopped or self._has_thread_failed
        return not self._is_closed and (not has_failed or self._is_disk_full())

    @property
    def _is_idle(self) -> bool:
        return self._reported_index == self._queued_index and self._job is None

    @property
    def pending_bytes(self) -> int:
        """The total size of the entries that have been submitted but not yet applied."""
        return self._submitted_bytes - self._applied_bytes

    def stop(self) -> None:
        """Stop after the current batch. This method must be called on the event loop.

        The remaining entries stay in the log and are applied after the next start.
        """
        self.is_stopped = True
        self._is_closed = True
        self._queue.put(())

    def join(self, timeout_s: float | None) -> bool:
        """Wait for the thread to exit after `stop`. Return False if the wait times out."""
        if self._thread.ident is not None:
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    # -- Methods that run on the event loop -----------------------------------------------------

    def _apply_on_loop(self, batch: Sequence[Entry], size: int) -> bool:
        """Try to apply a batch on the event loop.

        Return False if the batch must be passed to the thread. In that case, nothing was applied.
        """
        started_at = time.monotonic()
        try:
            self._check_space(size, 0)
            applied = self._applier.apply_inline(log_entries(batch))
            if applied is None:
                return False
            applied_batch = self._build_applied_batch(batch, applied)
        except Locked:
            return False
        except BaseException as error:
            self._fail(error)
            return True
        self._pace.record(time.monotonic() - started_at)
        self._notify_owner(applied_batch)
        return True

    def _deliver_finished_batches(self) -> None:
        # Clear the flag first, so that any batch that finishes later schedules a new delivery.
        self._is_delivery_posted = False
        while self._finished_batches:
            applied_batch = self._finished_batches.popleft()
            self._reported_index = applied_batch.last_index
            self._notify_owner(applied_batch)

    def _notify_owner(self, applied_batch: AppliedBatch) -> None:
        try:
            self._owner.on_applied(applied_batch)
        except Exception as error:
            # Treat this as a fault. Otherwise, application processes and the Raft core would keep
            # waiting for the results of this batch.
            logger.exception("Failed to report the results of the applied entries.")
            self._finished_batches.clear()
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        self.is_stopped = True
        # Reset `pending_bytes` so that a leader that can no longer apply entries still appends
        # entries for the other members.
        self._submitted_bytes = self._applied_bytes
        self._owner.on_applier_fault(error)
        self._queue.put(())  # A pending job may run now if the disk is full.

    # -- Methods that run in the applier thread -------------------------------------------------

    def _run(self) -> None:
        try:
            while not self._is_closed:
                self._run_job_and_batch(self._next_batch())
        except BaseException as error:
            post_to_loop(self._loop, self._fail, error)

    def _run_job_and_batch(self, batch: list[Entry]) -> None:
        try:
            if self._job is not None and self._may_run_jobs:
                self._run_job(self._job)
            if batch and not self.is_stopped and not self._has_thread_failed:
                self._apply(batch)
        except EnvironmentFault as fault:
            if not self.is_stopped and not self._has_thread_failed:
                self._has_thread_failed = True
                post_to_loop(self._loop, self._fail, fault)

    def _run_job(self, job: Callable[[], object]) -> None:
        """Run a job, retrying while the database is locked and the runner has not stopped."""
        try:
            while not self._try_job(job) and not self.is_stopped:
                self._record_lock_holder()
        finally:
            self._job = None

    def _try_job(self, job: Callable[[], object]) -> bool:
        try:
            job()
        except Locked:
            return False
        self.locked_since = 0.0
        return True

    def _record_lock_holder(self) -> None:
        locked_since = self.locked_since or time.monotonic()
        self.lock_holder = self._find_lock_holder()
        self.locked_since = locked_since

    def _next_batch(self) -> list[Entry]:
        """Return as many pending entries as fit in a batch, blocking if none are pending."""
        backlog = self._backlog
        if not backlog:
            backlog.extend(self._queue.get())
        self._fill_backlog()
        batch: list[Entry] = []
        size = 0
        while backlog and len(batch) < APPLY_BATCH_ENTRIES_MAX and size < APPLY_BATCH_BYTES_MAX:
            # Reads may skip a migration only if the writes before it have been reported as applied.
            if batch and _is_migration(backlog[0]):
                break
            entry = backlog.popleft()
            size += len(entry.data)
            batch.append(entry)
        return batch

    def _fill_backlog(self) -> None:
        """Move queued entries to the backlog until it holds a full batch or the queue is empty."""
        with suppress(Empty):
            while len(self._backlog) < APPLY_BATCH_ENTRIES_MAX:
                self._backlog.extend(self._queue.get_nowait())

    def _apply(self, batch: list[Entry]) -> None:
        started_at = time.monotonic()
        while batch:
            try:
                self._check_space(data_bytes(batch), SPACE_CHECK_TIMEOUT_S)
                applied = self._applier.apply_batch(log_entries(batch))
            except EnvironmentFault as fault:
                applied_count = len(fault.applied)
                if applied_count:
                    self._post_batch(batch[:applied_count], fault.applied)
                if not isinstance(fault, Locked):
                    raise
                if self.is_stopped:
                    return
                self._record_lock_holder()
                batch = batch[applied_count:]
                continue
            # Include the time spent waiting for SQLite's write lock, because the next batch may
            # have to wait just as long.
            self._pace.record(time.monotonic() - started_at)
            self._post_batch(batch, applied)
            return

    def _post_batch(self, batch: list[Entry], applied: list[Applied]) -> None:
        self.locked_since = 0.0
        self._finished_batches.append(self._build_applied_batch(batch, applied))
        if not self._is_delivery_posted:
            self._is_delivery_posted = True
            post_to_loop(self._loop, self._deliver_finished_batches)

    # -- Methods that run in either thread ------------------------------------------------------

    def _build_applied_batch(self, batch: Sequence[Entry], applied: list[Applied]) -> AppliedBatch:
        self._applied_bytes += data_bytes(batch)
        applier = self._applier
        last_entry = batch[-1]
        for entry, applied_entry in zip(batch, applied, strict=True):
            self.winners.record(entry.index, entry.data, applied_entry.result)
        state = applier.state
        cluster_id = state.cluster_id or b""
        members = self._read_members() if applier.members_changed else ()
        applier.members_changed = False
        hand_over_to = applier.hand_over_to
        applier.hand_over_to = ""
        return AppliedBatch(
            applied=applied,
            last_index=last_entry.index,
            last_term=last_entry.term,
            cluster_id=cluster_id,
            members=members,
            schema_version=state.schema_version,
            format_version=state.format_version,
            hand_over_to=hand_over_to,
            changed_tables=applier.take_changed_tables(),
        )


def _is_migration(entry: Entry) -> bool:
    return entry.kind is EntryKind.COMMAND and effect_of(entry.data) is Effect.MIGRATION


def apply_log(applier: Applier, log: LogStore, last_index: int) -> None:
    """Apply the log up to `last_index` to a database that is not in use by a running group."""
    try:
        while applier.state.applied_index < last_index:
            next_index = applier.state.applied_index + 1
            entries = log.entries(next_index, last_index, APPLY_BATCH_BYTES_MAX)
            applier.apply_batch(log_entries(entries))
    finally:
        applier.finish_checkpoint()


def log_entries(entries: Iterable[Entry]) -> list[LogEntry]:
    """Convert Raft log entries to the `LogEntry` objects that the applier accepts."""
    command_kind = EntryKind.COMMAND
    return [
        LogEntry(
            entry.index,
            entry.term,
            entry.time_ms,
            entry.data if entry.kind is command_kind else None,
        )
        for entry in entries
    ]
