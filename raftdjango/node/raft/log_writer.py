"""Writes the Raft log, on the event loop or in a thread.

The event loop writes a small batch itself, because waking a thread and being woken by it costs
about as much as syncing a fast disk. The thread writes if the batch is large, the log must begin a
new file, the disk has been slow lately, or the thread is still busy. It writes all that is pending
with one sync. Only one of the two writes at a time, which keeps the order.

If only threads wrote the log and applied entries, one writer would get 10 % fewer rows per second,
and eight writers 4 % fewer.

A failure is final. Nobody can know what a failed sync has left on the disk, so nothing more is
written until the log is reopened.
"""

from __future__ import annotations

import threading
import time
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING

from raftcore.types import data_bytes
from raftdjango.node.limits import LOG_INLINE_BYTES_MAX, LOG_INLINE_ENTRIES_MAX, LOG_INLINE_S
from raftdjango.node.pace import Pace
from raftdjango.node.tasks import post_to_loop

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence

    from raftcore.effects import Persist
    from raftcore.storage.protocol import LogStore


class LogWriter:
    """The only writer of one group's `LogStore`."""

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
        """`on_persisted(ticket)` and `on_failure(error)` are called on the event loop.

        `after_sync` is called in the thread that has written, before the write is reported.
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
        """The last ticket whose completion the event loop has received from the thread."""
        self._persisted = 0
        """The last ticket that the thread made durable."""
        self._is_delivery_posted = False
        self._ended = False
        self._pace = Pace(LOG_INLINE_S)
        self._busy_since = 0.0
        self._put_bytes = 0
        self._done_bytes = 0
        self.syncs = 0

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def put(self, effect: Persist) -> None:
        """Write entries now, or queue them for the thread. Call this on the event loop."""
        if self._ended:
            return
        size = data_bytes(effect.entries)
        self._put_bytes += size
        if not (
            self._reported_ticket == self._queued_ticket  # The thread is idle.
            and self._pace.is_fast
            and len(effect.entries) <= LOG_INLINE_ENTRIES_MAX
            and size <= LOG_INLINE_BYTES_MAX
            and self._store.has_room(size)
        ):
            self._busy_since = self._busy_since or time.monotonic()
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
        """The size of the entries that were put and are not durable yet."""
        return self._put_bytes - self._done_bytes

    @property
    def stalled_s(self) -> float:
        """How long the current write has been waiting for the disk, or 0 if there is none."""
        since = self._busy_since
        return time.monotonic() - since if since else 0.0

    def stop(self) -> None:
        """Accept no more entries, and let the thread finish its queue. Call this on the loop."""
        self._ended = True
        self._queue.put(None)

    def join(self, timeout_s: float) -> bool:
        """Wait for the thread to end after `stop`. Return False if it did not end in time."""
        if self._thread.ident is not None:
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    # -- on the loop ---------------------------------------------------------------------------

    def _deliver(self) -> None:
        # Clear the flag before reading the ticket, so that a later ticket is posted again.
        self._is_delivery_posted = False
        self._reported_ticket = self._persisted
        self._on_persisted(self._reported_ticket)

    def _fail(self, error: BaseException) -> None:
        self._ended = True
        self._on_failure(error)

    # -- on the thread -------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while (batch := self._next_batch()) is not None:
                self._write(batch, sum(data_bytes(effect.entries) for effect in batch))
                self._busy_since = 0.0 if self._queue.empty() else time.monotonic()
                self._persisted = batch[-1].ticket
                if not self._is_delivery_posted:
                    self._is_delivery_posted = True
                    post_to_loop(self._loop, self._deliver)
        except BaseException as error:
            post_to_loop(self._loop, self._fail, error)

    def _next_batch(self) -> list[Persist] | None:
        """Wait for a write, and return all that are queued. Return None after `stop`."""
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

    # -- on whichever has work -----------------------------------------------------------------

    def _write(self, batch: Sequence[Persist], size: int) -> None:
        self._busy_since = started_at = time.monotonic()
        for effect in batch:
            self._store.append(effect.hard_state, effect.entries)
        self._store.sync()
        self._after_sync()
        self.syncs += 1
        self._done_bytes += size
        # A large batch is slow on any disk, so it says nothing about this one.
        if size <= LOG_INLINE_BYTES_MAX:
            self._pace.record(time.monotonic() - started_at)
