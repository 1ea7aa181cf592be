"""Lets a task go to the pool only when a process is free, and its row says that it has begun.

Celery itself starts a task first, and tells the broker later or never. With the gate, a task that
is only prefetched is never blamed for a death, and never runs here after another worker has got it.
"""

from __future__ import annotations

import logging
import threading
import time
from functools import partial
from typing import TYPE_CHECKING, Any

from billiard.einfo import ExceptionInfo  # type: ignore[import-untyped]
from celery.exceptions import Reject, TaskRevokedError
from celery.worker import state

from raftdjango.celery.broker import probation
from raftdjango.celery.broker.holder import End
from raftdjango.celery.broker.queues import State

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

    from raftdjango.celery.broker.holder import Held, Holder

logger = logging.getLogger("raftdjango.celery")

SUSPECT_DEATHS = 2
"""Tasks with this many deaths run one at a time, so that a task that crashes its worker does not
get the others dead-lettered too.
"""
DROPPED_S = 1.0
"""A task that has left the pool of a closed channel is acknowledged within this time, or never."""


class Gate:
    """The gate of one holder. `choose` runs in the holder's thread, the rest in the worker's."""

    def __init__(
        self,
        holder: Holder,
        pool: Any,
        run: Callable[[Any], None],
        has_crashed: Callable[[], bool] = lambda: False,
    ) -> None:
        self._has_crashed = has_crashed
        """Returns whether the worker is exiting because of an error."""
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
            # A thread tells nobody of a result that it cannot store.
            if not future.cancelled() and (error := future.exception()):
                held.reason = held.reason or repr(error)
                state.task_ready(request)
                self._holder.end(held, End.REJECTED)

        def execute_and_watch(pool: Any) -> None:
            try:
                result = execute(pool)
            except TaskRevokedError:
                raise
            except BaseException as error:
                self._count_death(held, request, error)
                raise
            if future := getattr(result, "f", None):
                future.add_done_callback(note_crash)

        request.acknowledge = acknowledge_now
        request.on_failure = partial(self._handle_outcome, held, request, note_failure)
        request.on_success = partial(self._handle_outcome, held, request, request.on_success)
        request.execute_using_pool = execute_and_watch
        if request.chord:
            # Celery 5.7 takes a stored result for the end of a task, but the callback comes later.
            request._success_was_stored = lambda: False
        with self._lock:
            self._waiting[held] = request
        self._holder.hurry()

    def _handle_outcome(
        self, held: Held, request: Any, handler: Callable[..., Any], outcome: Any, **kwargs: Any
    ) -> None:
        """Call Celery's handler of a task's outcome, and count a death if the handler raises.

        It raises after a `MemoryError`, and after `sys.exit()` in a pool without child processes.
        Celery would then exit or forget the task, without acknowledging or rejecting it.
        """
        try:
            handler(outcome, **kwargs)
        except Exception as error:
            cause = outcome.exception if isinstance(outcome, ExceptionInfo) else error
            cause = getattr(cause, "exc", cause)
            logger.error("The task %s %s crashed: %r", request.name, request.id, cause)
            self._count_death(held, request, cause)
        except BaseException as error:
            self._count_death(held, request, error)
            raise

    def _count_death(self, held: Held, request: Any, error: BaseException) -> None:
        held.reason = held.reason or repr(error)
        state.task_ready(request)
        self._holder.end(held, End.RETURNED if _is_terminating() else End.DIED)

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
        if probation.is_under_way(self._holder.messages()):
            return
        # A pool of greenlets counts only those that are at work.
        size = max(self._pool.num_processes or 1, self._pool.limit if self._pool.is_green else 0)
        for held, request in waiting.items():
            if len(busy) >= size:
                break
            if held not in busy and not (_is_suspect(held) and any(map(_is_suspect, busy))):
                held.state = State.RUNNING if request.task.acks_late else State.STARTING
                busy.add(held)

    def revoked_ids(self) -> list[str]:
        """Return the task ids whose revocation this worker remembers."""
        return [str(task_id) for task_id in state.revoked]

    def _running(self) -> set[Held]:
        running = set()
        for held, request in self._passed.copy().items():
            if request in state.reserved_requests or request in state.active_requests:
                running.add(held)
            elif held.end:
                del self._passed[held]
                self._left_at.pop(held, None)
            elif self._holder.is_closed:
                now = time.monotonic()
                if now - self._left_at.setdefault(held, now) > DROPPED_S:
                    self._end_dropped(held)
        return running

    def _end_dropped(self, held: Held) -> None:
        """Decide on a task that an exiting worker has neither acknowledged nor rejected."""
        has_failed = bool(held.reason) and not held.was_refused
        if _is_terminating() or not (has_failed or self._has_crashed()):
            held.end = End.RETURNED  # For example, Celery cancels tasks at a cold shutdown.
        else:
            # The task may be the cause, and would then stop each worker in turn.
            held.reason = held.reason or "Its worker exited with an error"
            held.end = End.DIED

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
    return _is_set(state.should_stop) or _is_terminating()


def _is_terminating() -> bool:
    """Return whether the worker was told to shut down without waiting for its tasks."""
    return _is_set(state.should_terminate)


def _is_set(flag: int | None) -> bool:
    """Celery sets its shutdown flags to the exit code, which may be 0."""
    return flag is not None and flag is not False
