"""Applies committed entries in batches, and tells the verdicts.

A few light entries are applied on the event loop: waking a thread and being woken by it costs about
as much as they do.  What is more than that, or would have to wait (another process has the
database's write lock), the thread applies.  Only one of the two has entries at a time: so the
connection is used by one thread at a time, and the order of the log is kept.

It never skips an entry.  What is not a verdict (a full disk, a damaged file) is the environment's
fault: applying stops, the node says so, and only a group opened anew goes on: after a restart, or by
itself once a full disk has room.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING

from raftcore.types import EntryKind, data_bytes
from raftdjango.applier import EnvironmentFault, Locked, LogEntry
from raftdjango.applier.winners import Winners
from raftdjango.entries.immutable import immutable
from raftdjango.node.limits import (
    APPLY_BATCH_BYTES_MAX,
    APPLY_BATCH_ENTRIES_MAX,
    APPLY_HERE_BYTES_MAX,
    APPLY_HERE_ENTRIES_MAX,
    APPLY_HERE_IN_A_ROW,
    APPLY_HERE_S,
)
from raftdjango.node.pace import Pace

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterable, Sequence

    from raftcore.storage.protocol import LogStore
    from raftcore.types import Entry
    from raftdjango.applier import Applied, Applier
    from raftdjango.node.startup_checks import MemberRow

logger = logging.getLogger("raftdjango.node")

THREAD_IN_A_ROW = 2
"""Batches for the thread in between: with the first the checkpoint, with the second the sync by
which SQLite begins its write-ahead log anew."""


@immutable
class AppliedBatch:
    """What one call of the applier came to."""

    applied: list[Applied]
    last_index: int
    last_term: int
    cluster_id: bytes
    """As the database has it now; empty before the cluster has formed."""
    members: tuple[MemberRow, ...]
    """As the database has them now; empty where the batch has not changed them."""
    schema_version: int = 0
    """After it: the index of the last entry with statements."""
    level: int = 1
    """The cluster's, after it."""
    hand_over_to: str = ""
    """See `Applier.hand_over_to`."""


class ApplierRunner:
    """Owns the applier of one group and its connection."""

    def __init__(
        self,
        applier: Applier,
        loop: asyncio.AbstractEventLoop,
        *,
        members: Callable[[], tuple[MemberRow, ...]],
        on_applied: Callable[[AppliedBatch], None],
        on_fault: Callable[[BaseException], None],
        name: str,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        """`members` is called in the thread that applies, the others on the loop."""
        self._applier = applier
        self._loop = loop
        self._members = members
        self._on_applied = on_applied
        self._on_fault = on_fault
        self._now = now
        self._batches = THREAD_IN_A_ROW
        self._pace = Pace(APPLY_HERE_S)
        self._queue: SimpleQueue[Sequence[Entry]] = SimpleQueue()
        self._rest: deque[Entry] = deque()
        """Taken from the queue and not yet applied; the thread's own."""
        self._done: deque[AppliedBatch] = deque()
        """Applied by the thread and not yet told; as long as the loop is behind, short of a batch or two."""
        self._posted = False
        self._given = 0
        """The last index that the thread was given."""
        self._heard = 0
        """The last index of which the thread has told the loop."""
        self._ended = False
        """Stopped or failed: nothing more is begun."""
        self.winners = Winners()
        self._put_bytes = 0
        self._done_bytes = 0
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self.locked_since = 0.0
        """Monotonic seconds since when another process keeps the write lock; 0: none does."""

    def start(self) -> None:
        """Begin to apply."""
        self._thread.start()

    def put(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries now, or have the thread apply them; called on the loop."""
        if self._ended:
            return
        size = data_bytes(entries)
        self._put_bytes += size
        if self._heard == self._given:  # The thread is idle, so the applier is the loop's.
            number, self._batches = self._batches % APPLY_HERE_IN_A_ROW, self._batches + 1
            if (
                number >= THREAD_IN_A_ROW
                and self._pace.is_fast
                and len(entries) <= APPLY_HERE_ENTRIES_MAX
                and size <= APPLY_HERE_BYTES_MAX
                and self._apply_here(entries)
            ):
                return
        self._given = entries[-1].index
        self._queue.put(entries)

    @property
    def pending_bytes(self) -> int:
        """Bytes of entries put and not yet applied."""
        return self._put_bytes - self._done_bytes

    def stop(self) -> None:
        """End after the batch under way; the rest stays in the log and is applied at start.

        Called on the loop.
        """
        self._ended = True
        self._queue.put(())

    def join(self, timeout_s: float) -> bool:
        """Wait for the end of a stop; False when the batch did not end in time."""
        if self._thread.ident is not None:
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    # -- on the loop ---------------------------------------------------------------------------

    def _apply_here(self, batch: Sequence[Entry]) -> bool:
        """False: it cannot be done at once, and nothing of it was."""
        begun = self._now()
        try:
            applied = self._applier.apply_at_once(log_entries(batch))
            if applied is None:
                return False
            done = self._account(batch, applied)
        except BaseException as error:
            self._fail(error)
            return True
        self._pace.took(self._now() - begun)
        self._hand_out(done)
        return True

    def _deliver(self) -> None:
        # Cleared first: a batch done from here on posts anew, and none is lost.
        self._posted = False
        while self._done:
            done = self._done.popleft()
            self._heard = done.last_index
            self._hand_out(done)

    def _hand_out(self, done: AppliedBatch) -> None:
        try:
            self._on_applied(done)
        except Exception as error:
            # A worker that was not told of it waits for it in vain, and so does the core.
            logger.exception("What was applied could not be told.")
            self._done.clear()
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        self._ended = True
        # Not pending any more: a leader that cannot apply goes on appending for the others.
        self._put_bytes = self._done_bytes
        self._on_fault(error)

    # -- on the thread -------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while not self._ended:
                if batch := self._take():
                    self._apply(batch)
        except BaseException as error:
            self._post(self._fail, error)

    def _take(self) -> list[Entry]:
        """Everything pending up to the bounds of a batch; waits while there is nothing."""
        rest = self._rest
        if not rest:
            rest.extend(self._queue.get())
        self._take_more()
        batch: list[Entry] = []
        size = 0
        while rest and len(batch) < APPLY_BATCH_ENTRIES_MAX and size < APPLY_BATCH_BYTES_MAX:
            entry = rest.popleft()
            size += len(entry.data)
            batch.append(entry)
        return batch

    def _take_more(self) -> None:
        """What is queued already, up to a batch."""
        with suppress(Empty):
            while len(self._rest) < APPLY_BATCH_ENTRIES_MAX:
                self._rest.extend(self._queue.get_nowait())

    def _apply(self, batch: list[Entry]) -> None:
        begun = self._now()
        while batch:
            try:
                applied = self._applier.apply_batch(log_entries(batch))
            except EnvironmentFault as fault:
                count = len(fault.applied)
                if count:
                    self._tell(batch[:count], fault.applied)
                if not isinstance(fault, Locked):
                    raise
                if self._ended:
                    return
                self.locked_since = self.locked_since or time.monotonic()
                batch = batch[count:]
                continue
            # The wait for a lock counts: the next may be as long.
            self._pace.took(self._now() - begun)
            self._tell(batch, applied)
            return

    def _tell(self, batch: list[Entry], applied: list[Applied]) -> None:
        self.locked_since = 0.0
        self._done.append(self._account(batch, applied))
        if not self._posted:
            self._posted = True
            self._post(self._deliver)

    def _post(self, callback: Callable[..., None], *arguments: object) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:  # the loop is closed: the node has stopped without waiting for us
            return

    # -- on whichever has entries --------------------------------------------------------------

    def _account(self, batch: Sequence[Entry], applied: list[Applied]) -> AppliedBatch:
        self._done_bytes += data_bytes(batch)
        applier, last = self._applier, batch[-1]
        for entry, done in zip(batch, applied, strict=True):
            self.winners.note(entry.index, entry.data, done.verdict)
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
            state.level,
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
    """As the applier takes them."""
    command = EntryKind.COMMAND
    return [
        LogEntry(each.index, each.term, each.time_ms, each.data if each.kind is command else None)
        for each in entries
    ]
