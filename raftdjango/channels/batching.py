"""A background thread that handles concurrent requests in batches."""

from __future__ import annotations

import threading
from collections import deque
from concurrent.futures import Future
from typing import TYPE_CHECKING, Generic, TypeVar

from django.db import connections

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.sqlite3.tracing import untraced
from raftdjango.events.broadcasts import BATCH_SIZE

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

BATCH_BYTES_MAX = 1024 * 1024
"""A batch is complete once its requests have reached this total size."""
IDLE_TIMEOUT_S = 60.0
"""The thread closes its database connections and exits after this long without a request."""


class BatchThread(Generic[T]):
    """Passes requests to a handler in order. Those that arrive while it runs form the next batch.

    The thread is started on demand, and isn't tied to an event loop. It doesn't wait for current
    data, because the layer catches up explicitly where the order of messages requires that.
    """

    def __init__(self, name: str, handler: Callable[[list[T]], None]) -> None:
        self.handler = handler
        self._name = name
        self._condition = threading.Condition()
        self._pending: deque[tuple[T, int, Future[None]]] = deque()
        self._thread: threading.Thread | None = None
        self._idle_timeout_s = IDLE_TIMEOUT_S

    def submit(self, request: T, size: int = 0) -> Future[None]:
        """Queue a request, and return a future that completes when it has been handled."""
        future: Future[None] = Future()
        with self._condition:
            if self._thread is None:
                thread = threading.Thread(target=self._run, name=self._name, daemon=True)
                thread.start()
                self._thread = thread
            self._pending.append((request, size, future))
            self._condition.notify()
        return future

    def stop(self) -> threading.Thread | None:
        """Make the thread exit as soon as it is idle. Return the thread if it is running."""
        with self._condition:
            self._idle_timeout_s = 0
            self._condition.notify()
            return self._thread

    @untraced()
    @unchecked()
    def _run(self) -> None:
        try:
            while self._wait_for_requests():
                if batch := self._take_batch():
                    self._handle(batch)
        finally:
            connections.close_all()

    def _wait_for_requests(self) -> bool:
        with self._condition:
            if not self._pending:
                self._condition.wait(self._idle_timeout_s)
            if not self._pending:
                self._thread = None
            return bool(self._pending)

    def _take_batch(self) -> dict[Future[None], T]:
        batch: dict[Future[None], T] = {}
        total_size = 0
        with self._condition:
            while self._pending and len(batch) < BATCH_SIZE and total_size < BATCH_BYTES_MAX:
                request, size, future = self._pending.popleft()
                if future.set_running_or_notify_cancel():
                    batch[future] = request
                    total_size += size
        return batch

    def _handle(self, batch: dict[Future[None], T]) -> None:
        try:
            self.handler(list(batch.values()))
        except Exception as error:
            for future in batch:
                future.set_exception(error)
        else:
            for future in batch:
                future.set_result(None)
