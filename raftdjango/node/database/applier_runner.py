"""Passes committed entries to the applier in batches, and reports their verdicts.

The event loop applies a few small entries itself, because waking a thread and being woken by it
costs about as much as applying them. A thread applies larger batches, and any that have to wait
because another process holds SQLite's write lock. Only one of the two applies at a time, which
keeps the order of the log and keeps the connection to one thread at a time.

A node never skips an entry on its own. If one fails, applying stops and the node reports the fault.
It resumes only when the group is reopened: after a restart, once a full disk has free space, or
when all members have rejected the entry.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Protocol

from raftcore.types import EntryKind, data_bytes
from raftdjango.applier import EnvironmentFault, Locked, LogEntry
from raftdjango.applier.conflict_winners import ConflictWinners
from raftdjango.entries.immutable import immutable
from raftdjango.node.limits import (
    APPLY_BATCH_BYTES_MAX,
    APPLY_BATCH_ENTRIES_MAX,
    APPLY_INLINE_BYTES_MAX,
    APPLY_INLINE_ENTRIES_MAX,
    APPLY_INLINE_IN_A_ROW,
    APPLY_INLINE_S,
)
from raftdjango.node.pace import Pace
from raftdjango.node.tasks import post_to_loop

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterable, Sequence

    from raftcore.storage.protocol import LogStore
    from raftcore.types import Entry
    from raftdjango.applier import Applied, Applier
    from raftdjango.system_tables.members import MemberRow

logger = logging.getLogger("raftdjango.node")

THREAD_IN_A_ROW = 2
"""How many batches of every `APPLY_INLINE_IN_A_ROW` always go to the thread.

The first runs SQLite's checkpoint. The second takes the sync with which SQLite restarts its
write-ahead log.
"""


@immutable
class AppliedBatch:
    """The result of one call of the applier, and the database's state after it."""

    applied: list[Applied]
    last_index: int
    last_term: int
    cluster_id: bytes
    """The cluster id in the database. Empty before the bootstrap."""
    members: tuple[MemberRow, ...]
    """The table of members if the batch has changed it. Otherwise empty."""
    schema_version: int = 0
    """The index of the last entry that contained SQL statements."""
    format_version: int = 1
    """The cluster's level."""
    hand_over_to: str = ""
    """The member to which an entry of the batch wants leadership transferred, if any."""


class ApplierOwner(Protocol):
    """Who hears of the applier's results, on the event loop."""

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
        find_lock_holder: Callable[[], str] = lambda: "another process",
    ) -> None:
        """`members` is called in the thread that applies.

        `find_lock_holder` names the process that has SQLite's write lock. It may be slow, so only
        the applier's thread calls it, which has to wait for that process anyway.
        """
        self._find_lock_holder = find_lock_holder
        self._applier = applier
        self._loop = loop
        self._members = members
        self._owner = owner
        self._batches = THREAD_IN_A_ROW
        self._pace = Pace(APPLY_INLINE_S)
        self._queue: SimpleQueue[Sequence[Entry]] = SimpleQueue()
        self._backlog: deque[Entry] = deque()
        """The entries that the thread has dequeued and not applied yet. Only the thread uses it."""
        self._done: deque[AppliedBatch] = deque()
        """The batches that the thread has applied and the event loop has not reported yet."""
        self._is_delivery_posted = False
        self._queued_index = 0
        """The index of the last entry that was queued for the thread."""
        self._reported_index = 0
        """The index of the last entry whose result the event loop has received from the thread."""
        self.has_ended = False
        """Whether the runner has stopped or failed. It then begins no further batch."""
        self.winners = ConflictWinners()
        self._chore: Callable[[], object] | None = None
        """What the thread has to do before its next batch. Only the thread resets it."""
        self._put_bytes = 0
        self._done_bytes = 0
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self.locked_since = 0.0
        """The monotonic time since which another process has held SQLite's write lock, or 0."""
        self.lock_holder = ""
        """The process that held the lock when the thread last failed to get it."""

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def put(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries now, or queue them for the thread. Call this on the loop."""
        if self.has_ended:
            return
        size = data_bytes(entries)
        self._put_bytes += size
        if self._is_idle:
            number, self._batches = self._batches % APPLY_INLINE_IN_A_ROW, self._batches + 1
            if (
                number >= THREAD_IN_A_ROW
                and self._pace.is_fast
                and len(entries) <= APPLY_INLINE_ENTRIES_MAX
                and size <= APPLY_INLINE_BYTES_MAX
                and self._apply_on_loop(entries)
            ):
                return
        self._queued_index = entries[-1].index
        self._queue.put(entries)

    def do_if_idle(self, chore: Callable[[], None]) -> None:
        """Have the thread use the connection, unless it has work. Call this on the loop."""
        if self._is_idle:
            self.do_soon(chore)

    def do_soon(self, chore: Callable[[], object]) -> bool:
        """Have the thread use the connection before its next batch. Call this on the loop.

        Return False if another chore is pending or the runner has ended. A chore that raises
        `Locked` is repeated.
        """
        if self._chore is not None or self.has_ended:
            return False
        self._chore = chore
        self._queue.put(())
        return True

    @property
    def _is_idle(self) -> bool:
        return self._reported_index == self._queued_index and self._chore is None

    @property
    def pending_bytes(self) -> int:
        """The size of the entries that were put and are not applied yet."""
        return self._put_bytes - self._done_bytes

    def stop(self) -> None:
        """Stop after the current batch. Call this on the event loop.

        The remaining entries stay in the log, and are applied at the next start.
        """
        self.has_ended = True
        self._queue.put(())

    def join(self, timeout_s: float | None) -> bool:
        """Wait for the thread to end after `stop`. Return False if it did not end in time."""
        if self._thread.ident is not None:
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    # -- on the loop ---------------------------------------------------------------------------

    def _apply_on_loop(self, batch: Sequence[Entry]) -> bool:
        """Try to apply a batch at once. Return False, with nothing applied, if the thread must."""
        started_at = time.monotonic()
        try:
            applied = self._applier.apply_inline(log_entries(batch))
            if applied is None:
                return False
            done = self._summarize(batch, applied)
        except BaseException as error:
            self._fail(error)
            return True
        self._pace.record(time.monotonic() - started_at)
        self._report(done)
        return True

    def _deliver(self) -> None:
        # Clear the flag first, so that a batch that finishes from now on is posted again.
        self._is_delivery_posted = False
        while self._done:
            done = self._done.popleft()
            self._reported_index = done.last_index
            self._report(done)

    def _report(self, done: AppliedBatch) -> None:
        try:
            self._owner.on_applied(done)
        except Exception as error:
            # Workers and the core would wait in vain for this batch, so this is a fault.
            logger.exception("What was applied could not be told.")
            self._done.clear()
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        self.has_ended = True
        # Nothing counts as pending now, so a leader that cannot apply still appends for the others.
        self._put_bytes = self._done_bytes
        self._owner.on_applier_fault(error)

    # -- on the thread -------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while not self.has_ended:
                batch = self._next_batch()
                if self._chore is not None and not self._do_chore(self._chore):
                    return
                self._apply(batch)
        except BaseException as error:
            post_to_loop(self._loop, self._fail, error)

    def _do_chore(self, chore: Callable[[], object]) -> bool:
        """Repeat a chore until it gets SQLite's write lock. Return False if the runner ends first."""
        while True:
            try:
                chore()
            except Locked:
                if self.has_ended:
                    return False
                self._note_locked()
            else:
                self.locked_since = 0.0
                self._chore = None
                return True

    def _note_locked(self) -> None:
        since = self.locked_since or time.monotonic()
        self.lock_holder = self._find_lock_holder()
        self.locked_since = since

    def _next_batch(self) -> list[Entry]:
        """Return as many pending entries as fit into a batch. Wait if there are none."""
        backlog = self._backlog
        if not backlog:
            backlog.extend(self._queue.get())
        self._fill_backlog()
        batch: list[Entry] = []
        size = 0
        while backlog and len(batch) < APPLY_BATCH_ENTRIES_MAX and size < APPLY_BATCH_BYTES_MAX:
            entry = backlog.popleft()
            size += len(entry.data)
            batch.append(entry)
        return batch

    def _fill_backlog(self) -> None:
        """Move queued entries to the backlog without waiting, until it has enough for a batch."""
        with suppress(Empty):
            while len(self._backlog) < APPLY_BATCH_ENTRIES_MAX:
                self._backlog.extend(self._queue.get_nowait())

    def _apply(self, batch: list[Entry]) -> None:
        started_at = time.monotonic()
        while batch:
            try:
                applied = self._applier.apply_batch(log_entries(batch))
            except EnvironmentFault as fault:
                count = len(fault.applied)
                if count:
                    self._post_batch(batch[:count], fault.applied)
                if not isinstance(fault, Locked):
                    raise
                if self.has_ended:
                    return
                self._note_locked()
                batch = batch[count:]
                continue
            # Time spent waiting for SQLite's lock counts, because the next batch may wait as long.
            self._pace.record(time.monotonic() - started_at)
            self._post_batch(batch, applied)
            return

    def _post_batch(self, batch: list[Entry], applied: list[Applied]) -> None:
        self.locked_since = 0.0
        self._done.append(self._summarize(batch, applied))
        if not self._is_delivery_posted:
            self._is_delivery_posted = True
            post_to_loop(self._loop, self._deliver)

    # -- on whichever has entries --------------------------------------------------------------

    def _summarize(self, batch: Sequence[Entry], applied: list[Applied]) -> AppliedBatch:
        self._done_bytes += data_bytes(batch)
        applier, last = self._applier, batch[-1]
        for entry, done in zip(batch, applied, strict=True):
            self.winners.record(entry.index, entry.data, done.result)
        state = applier.state
        cluster_id = state.cluster_id or b""
        members = self._members() if applier.members_changed else ()
        applier.members_changed = False
        hand_over_to, applier.hand_over_to = applier.hand_over_to, ""
        return AppliedBatch(
            applied,
            last.index,
            last.term,
            cluster_id,
            members,
            state.schema_version,
            state.format_version,
            hand_over_to,
        )


def apply_log(applier: Applier, log: LogStore, last: int) -> None:
    """Apply the log's entries up to `last` to a database that no running group uses."""
    try:
        while (index := applier.state.applied_index + 1) <= last:
            applier.apply_batch(log_entries(log.entries(index, last, APPLY_BATCH_BYTES_MAX)))
    finally:
        applier.finish_checkpoint()


def log_entries(entries: Iterable[Entry]) -> list[LogEntry]:
    """Convert entries of the Raft log to the applier's type."""
    command = EntryKind.COMMAND
    return [
        LogEntry(each.index, each.term, each.time_ms, each.data if each.kind is command else None)
        for each in entries
    ]
