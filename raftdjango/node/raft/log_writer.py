"""Writes the Raft log, either directly on the event loop or in a background thread.

The event loop writes small batches itself, because a round trip to another thread costs about as
much as syncing a fast disk. The thread is used if the batch is large, the log needs a new segment,
the disk has recently been slow, or the thread is still busy. The thread writes all pending batches
with a single sync. The event loop and the thread never write concurrently, which preserves order.

Writing the log and applying entries only in threads would reduce throughput by 10% with one writer
and by 4% with eight writers.

Any failure is permanent. The state of the disk is unknown after a failed sync, so nothing more is
written until the log is reopened.
"""

from __future__ import annotations

import threading
import time
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING

from raftcore.types import data_bytes
from raftdjango.node.duration_average import DurationAverage
from raftdjango.node.limits import (
    LOG_INLINE_AVERAGE_S_MAX,
    LOG_INLINE_BYTES_MAX,
    LOG_INLINE_ENTRIES_MAX,
)
from raftdjango.node.tasks import post_to_loop

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence

    from raftcore.effects import Persist
    from raftcore.storage.protocol import LogStore


class LogWriter:
    """Appends to a group's `LogStore`. No other object may append to the store."""

    def __init__(
        self,
        store: LogStore,
        loop: asyncio.AbstractEventLoop,
        *,
        on_persisted: Callable[[int], None],
        on_failure: Callable[[BaseException], None],
        name: str,
        after_sync: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the writer without starting its thread.

        `on_persisted(ticket)` and `on_failure(error)` are called on the event loop. `after_sync` is
        called on whichever thread performed the write, before the write is reported.
        """
        self._store = store
        self._loop = loop
        self._on_persisted = on_persisted
        self._on_failure = on_failure
        self._after_sync = after_sync
        self._queue: SimpleQueue[Persist | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._queued_ticket = 0
        """The last ticket that was queued for the thread."""
        self._reported_ticket = 0
        """The last ticket that the thread has reported to the event loop as durable."""
        self._persisted_ticket = 0
        """The last ticket that the thread made durable."""
        self._is_delivery_posted = False
        self._is_stopped = False
        self._write_duration = DurationAverage(LOG_INLINE_AVERAGE_S_MAX)
        self._busy_since = 0.0
        """The monotonic time at which the current write began, or 0 if the writer is idle."""
        self._accepted_bytes = 0
        self._written_bytes = 0
        self.syncs = 0

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def put(self, effect: Persist) -> None:
        """Write entries immediately or queue them for the thread. Call this on the event loop."""
        if self._is_stopped:
            return
        size = data_bytes(effect.entries)
        self._accepted_bytes += size
        can_write_inline = (
            self._reported_ticket == self._queued_ticket  # The thread is idle.
            and self._write_duration.is_fast
            and len(effect.entries) <= LOG_INLINE_ENTRIES_MAX
            and size <= LOG_INLINE_BYTES_MAX
            and self._store.has_room(size)
        )
        if not can_write_inline:
            if not self._busy_since:
                self._busy_since = time.monotonic()
            self._queued_ticket = effect.ticket
            self._queue.put(effect)
            return
        try:
            self._write((effect,), size)
        except BaseException as error:
            self._fail(error)
            return
        self._busy_since = 0.0
        self._on_persisted(effect.ticket)

    @property
    def pending_bytes(self) -> int:
        """The total size of the entries that were passed to `put` and are not yet durable."""
        return self._accepted_bytes - self._written_bytes

    @property
    def stalled_s(self) -> float:
        """How long the current write has been waiting for the disk, or 0 if the writer is idle."""
        since = self._busy_since
        return time.monotonic() - since if since else 0.0

    def stop(self) -> None:
        """Stop accepting entries and let the thread drain its queue.

        Call this on the event loop.
        """
        self._is_stopped = True
        self._queue.put(None)

    def join(self, timeout_s: float) -> bool:
        """Wait for the thread to exit after `stop`. Return False on timeout."""
        if self._thread.ident is not None:
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    # -- Methods that run on the event loop ----------------------------------------------------

    def _deliver(self) -> None:
        # Clear the flag before reading the ticket. Otherwise, a write that finished between the two
        # statements would never be reported.
        self._is_delivery_posted = False
        self._reported_ticket = self._persisted_ticket
        self._on_persisted(self._reported_ticket)

    def _fail(self, error: BaseException) -> None:
        self._is_stopped = True
        self._on_failure(error)

    # -- Methods that run on the writer thread -------------------------------------------------

    def _run(self) -> None:
        try:
            while (batch := self._next_batch()) is not None:
                self._write(batch, sum(data_bytes(effect.entries) for effect in batch))
                self._busy_since = 0.0 if self._queue.empty() else time.monotonic()
                self._persisted_ticket = batch[-1].ticket
                if not self._is_delivery_posted:
                    self._is_delivery_posted = True
                    post_to_loop(self._loop, self._deliver)
        except BaseException as error:
            post_to_loop(self._loop, self._fail, error)

    def _next_batch(self) -> list[Persist] | None:
        """Block until a write is queued, and return all queued writes, or None after `stop`."""
        first = self._queue.get()
        if first is None:
            return None
        batch = [first]
        try:
            while True:
                effect = self._queue.get_nowait()
                if effect is None:
                    self._queue.put(None)
                    break
                batch.append(effect)
        except Empty:
            pass
        return batch

    # -- Methods that run on either thread -----------------------------------------------------

    def _write(self, batch: Sequence[Persist], size: int) -> None:
        started_at = time.monotonic()
        self._busy_since = started_at
        for effect in batch:
            self._store.append(effect.hard_state, effect.entries)
        self._store.sync()
        self._after_sync()
        self.syncs += 1
        self._written_bytes += size
        # Exclude large batches from the speed measurement, because they are slow on any disk.
        if size <= LOG_INLINE_BYTES_MAX:
            self._write_duration.record(time.monotonic() - started_at)
