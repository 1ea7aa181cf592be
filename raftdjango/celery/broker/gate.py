"""Lets a task go to the pool only when a process is free, and its row says that it has begun.

Celery itself starts a task first, and tells the broker later or never. With the gate, a task that
is only prefetched is never blamed for a death, and never runs here after another worker has got it.
"""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING, Any

from celery.exceptions import Reject
from celery.worker import state

from raftdjango.celery.broker.holder import End
from raftdjango.celery.broker.queues import State

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

    from raftdjango.celery.broker.holder import Held, Holder

SUSPECT_DEATHS = 2
"""Such tasks run one at a time, so that a killer does not take its neighbours aside with it."""
DROPPED_S = 1.0
"""A task that has left the pool of a closed channel is acknowledged within this time, or never."""


class Gate:
    """The gate of one holder. `choose` runs in the holder's thread, the rest in the worker's."""

    def __init__(self, holder: Holder, pool: Any, run: Callable[[Any], None]) -> None:
        self._holder, self._pool, self._run = holder, pool, run
        self._waiting: dict[Held, Any] = {}
        self._passed: dict[Held, Any] = {}
        """Celery's requests, until they go to the pool, and from then on."""
        self._left_at: dict[Held, float] = {}
        self._lock = threading.Lock()

    def add(self, held: Held, request: Any) -> None:
        """Take a request that Celery wants to run."""
        acknowledge, on_failure = request.acknowledge, request.on_failure
        execute = request.execute_using_pool

        def acknowledge_now() -> None:
            # Celery's own waits for the main thread, which may be busy with a task or the shutdown.
            self._holder.end(held, End.FINISHED)
            acknowledge()

        def note_failure(info: Any, *args: Any, **kwargs: Any) -> Any:
            error = getattr(info.exception, "exc", info.exception)
            held.reason, held.was_refused = repr(error), isinstance(error, Reject)
            return on_failure(info, *args, **kwargs)

        def note_crash(future: Future[None]) -> None:
            # A thread tells nobody of `sys.exit()`, or of a result that it cannot store.
            if not future.cancelled() and (error := future.exception()):
                held.reason = held.reason or repr(error)
                state.task_ready(request)
                self._holder.end(held, End.REJECTED)

        def execute_and_watch(pool: Any) -> None:
            if future := getattr(execute(pool), "f", None):
                future.add_done_callback(note_crash)

        request.acknowledge, request.on_failure = acknowledge_now, note_failure
        request.execute_using_pool = execute_and_watch
        if request.chord:
            # Celery 5.7 takes a stored result for the end of a task, but the callback comes later.
            request._success_was_stored = lambda: False
        with self._lock:
            self._waiting[held] = request
        self._holder.hurry()

    def choose(self) -> None:
        """Choose a task for each free process. A worker that stops gives back those that wait."""
        if _is_stopping():
            self._holder.queues = []
        with self._lock:
            for held in self._waiting:
                if held.queue not in self._holder.queues:
                    held.end = held.end or End.RETURNED
            waiting = {held: each for held, each in self._waiting.items() if not held.end}
            busy = {held for held in waiting if held.state != State.TAKEN} | self._running()
        if not waiting:
            return  # A pool that has stopped cannot tell its size.
        # A pool of greenlets counts only those that are at work.
        size = max(self._pool.num_processes or 1, self._pool.limit if self._pool.is_green else 0)
        for held, request in waiting.items():
            if len(busy) >= size:
                break
            if held not in busy and not (_is_suspect(held) and any(map(_is_suspect, busy))):
                held.state = State.RUNNING if request.task.acks_late else State.STARTING
                busy.add(held)

    def _running(self) -> set[Held]:
        running = set()
        for held, request in self._passed.copy().items():
            if request in state.reserved_requests or request in state.active_requests:
                running.add(held)
            elif held.end:
                del self._passed[held]
                self._left_at.pop(held, None)
            elif self._holder.is_closed:
                # Celery cancels tasks at a cold shutdown.
                now = time.monotonic()
                if now - self._left_at.setdefault(held, now) > DROPPED_S:
                    held.end = End.RETURNED
        return running

    def open(self) -> None:
        """Send the tasks to the pool that may begin, and forget those that are gone."""
        for held, request in list(self._waiting.items()):
            with self._lock:
                if may_run := held.has_begun and not held.end and not _is_stopping():
                    self._passed[held] = request
                if may_run or held.end:
                    del self._waiting[held]
            if may_run:
                self._run(request)
            elif held not in self._waiting:
                state.reserved_requests.discard(request)
                if state.requests.get(request.id) is request:
                    del state.requests[request.id]


def _is_suspect(held: Held) -> bool:
    return held.deaths >= SUSPECT_DEATHS


def _is_stopping() -> bool:
    """Celery sets these to the exit code, which may be 0."""
    flags = state.should_stop, state.should_terminate
    return any(flag is not None and flag is not False for flag in flags)
