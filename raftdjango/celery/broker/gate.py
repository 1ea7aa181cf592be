"""Admission control between a Celery worker's consumer and its pool.

The gate submits a task to the pool only when a pool process is free and the task's row has been
marked as started. By default, Celery starts a task first and informs the broker later, if at all.
Reversing that order gives two guarantees: a task that was merely prefetched is never blamed for a
worker's death, and a prefetched task never starts here after another worker has taken it over.
"""

from __future__ import annotations

import logging
import threading
import time
from functools import partial
from typing import TYPE_CHECKING, Any

from billiard.einfo import ExceptionInfo  # type: ignore[import-untyped]
from billiard.pool import ApplyResult  # type: ignore[import-untyped]
from celery import Task
from celery.exceptions import Reject, TaskRevokedError
from celery.worker import state

from raftdjango.celery.broker import poison_check
from raftdjango.celery.broker.holder import Disposition
from raftdjango.celery.broker.queues import State

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from concurrent.futures import Future

    from raftdjango.celery.broker.holder import HeldMessage, Holder

logger = logging.getLogger("raftdjango.celery")

SUSPECT_DEATHS_MIN = 2
"""Number of worker crashes after which a task is suspected of causing them.

Suspected tasks run one at a time, so that the faulty task doesn't cause the others to be
dead-lettered as well.
"""
ACK_TIMEOUT_S = 1.0
"""Once the channel is closed, how long to wait for Celery to acknowledge a task that has ended.

If no acknowledgment arrives in this time, Celery is assumed to have dropped the task.
"""


class TaskGate:
    """Decides when the tasks prefetched by a `Holder` may start.

    `select_tasks()`, `predict_start()` and `revoked_ids()` run in the holder's thread. The other
    public methods run in the worker's main thread.
    """

    def __init__(
        self,
        holder: Holder,
        pool: Any,
        tasks: Mapping[str, Any],
        submit: Callable[[Any], None],
        has_crashed: Callable[[], bool] = lambda: False,
    ) -> None:
        self._has_crashed = has_crashed
        """A callable that returns whether the worker is exiting because of an error."""
        self._holder = holder
        self._pool = pool
        self._tasks = tasks
        """The worker's registered tasks, by name."""
        self._submit = submit
        self._waiting: dict[HeldMessage, Any] = {}
        """Celery requests that have not been submitted to the pool yet."""
        self._submitted: dict[HeldMessage, Any] = {}
        """Celery requests that have been submitted to the pool."""
        self._left_pool_at: dict[HeldMessage, float] = {}
        self._lock = threading.Lock()

    def add(self, held: HeldMessage, request: Any) -> None:
        """Queue a Celery request until it may start, and install hooks to observe its outcome."""
        acknowledge = request.acknowledge
        on_failure = request.on_failure
        execute = request.execute_using_pool

        def acknowledge_now() -> None:
            # Celery defers acknowledgments to the main thread, which may be busy running a task
            # or shutting down, so notify the holder directly.
            self._holder.settle(held, Disposition.FINISHED)
            acknowledge()

        def record_failure(info: Any, *args: Any, **kwargs: Any) -> Any:
            error = getattr(info.exception, "exc", info.exception)
            held.error_text = repr(error)
            held.raised_reject = isinstance(error, Reject)
            return on_failure(info, *args, **kwargs)

        def reject_on_error(future: Future[None]) -> None:
            # If the thread pool fails to store a result, the error is only visible on the future.
            if not future.cancelled() and (error := future.exception()):
                held.error_text = held.error_text or repr(error)
                state.task_ready(request)
                self._holder.settle(held, Disposition.REJECTED)

        def execute_and_watch(pool: Any) -> None:
            try:
                result = execute(pool)
            except TaskRevokedError:
                raise
            except BaseException as error:
                self._record_crash(held, request, error)
                raise
            held.pool_result = result
            if future := getattr(result, "f", None):
                future.add_done_callback(reject_on_error)

        request.acknowledge = acknowledge_now
        request.on_failure = partial(self._handle_outcome, held, request, record_failure)
        record_result = partial(_route_result, request.on_success, record_failure)
        request.on_success = partial(self._handle_outcome, held, request, record_result)
        request.execute_using_pool = execute_and_watch
        if request.chord:
            # Celery 5.7 considers a task finished once its result is stored, but at that point
            # the chord's callback has not been sent yet.
            request._success_was_stored = lambda: False
        with self._lock:
            self._waiting[held] = request
        self._holder.notify()

    def _handle_outcome(
        self,
        held: HeldMessage,
        request: Any,
        handler: Callable[..., Any],
        outcome: Any,
        **kwargs: Any,
    ) -> None:
        """Call Celery's success or failure handler, and record a crash if the handler raises.

        The handler raises after a `MemoryError`, for example. Celery would then exit or forget the
        task without acknowledging or rejecting it.
        """
        try:
            handler(outcome, **kwargs)
        except Exception as error:
            cause = outcome.exception if isinstance(outcome, ExceptionInfo) else error
            cause = getattr(cause, "exc", cause)
            logger.error("Task %s[%s] crashed: %r", request.name, request.id, cause)
            self._record_crash(held, request, cause)
        except BaseException as error:
            self._record_crash(held, request, error)
            raise
        # A pool process is free now. Without `acks_late`, no acknowledgment would announce that.
        self._holder.notify()

    def _record_crash(self, held: HeldMessage, request: Any, error: BaseException) -> None:
        held.error_text = held.error_text or repr(error)
        state.task_ready(request)
        self._holder.settle(held, Disposition.RETURNED if _is_terminating() else Disposition.DIED)

    def select_tasks(self) -> None:
        """Select a waiting task for each free pool process.

        If the worker is shutting down, return the waiting tasks to their queues instead.
        """
        if _is_stopping():
            self._holder.queues = []
        with self._lock:
            waiting = self._startable_requests()
            busy = self._busy_messages(waiting)
        if not waiting:
            return  # Don't query the pool size, which is unavailable once the pool has stopped.
        if not poison_check.is_in_progress(self._holder.messages()):
            self._fill_pool(waiting, busy)

    def predict_start(self, task_name: str) -> int | None:
        """Return the state in which a new task would start at once, or None if it may have to wait.

        Celery holds back a task that has a rate limit, and a custom strategy may do the same.
        """
        task = self._tasks.get(task_name)
        if task is None or task.rate_limit or task.Strategy != Task.Strategy:
            return None
        if _is_stopping() or self._holder.is_closed:
            return None
        with self._lock:
            busy = self._busy_messages(self._startable_requests())
        return _started_state(task) if len(busy) < self._pool_size() else None

    def _busy_messages(self, waiting: dict[HeldMessage, Any]) -> set[HeldMessage]:
        """Return the messages whose tasks are running or have been selected to run."""
        return {held for held in waiting if held.state != State.TAKEN} | self._reap_finished()

    def _startable_requests(self) -> dict[HeldMessage, Any]:
        """Release tasks from queues that are no longer consumed. Return the other waiting tasks."""
        for held in self._waiting:
            if held.queue not in self._holder.queues:
                held.set_disposition(Disposition.RETURNED)
        return {
            held: request for held, request in self._waiting.items() if held.disposition is None
        }

    def _fill_pool(self, waiting: dict[HeldMessage, Any], busy: set[HeldMessage]) -> None:
        """Select waiting tasks to start, up to the capacity of the pool."""
        pool_size = self._pool_size()
        for held, request in waiting.items():
            if len(busy) >= pool_size:
                break
            if held in busy:
                continue
            if _is_suspect(held) and any(map(_is_suspect, busy)):
                continue
            held.state = _started_state(request.task)
            busy.add(held)

    def _pool_size(self) -> int:
        size: int = self._pool.num_processes or 1
        if self._pool.is_green:
            # In a greenlet pool, `num_processes` counts only the active greenlets.
            size = max(size, self._pool.limit)
        return size

    def revoked_ids(self) -> list[str]:
        """Return the ids in this worker's in-memory set of revoked tasks."""
        return [str(task_id) for task_id in state.revoked]

    def _reap_finished(self) -> set[HeldMessage]:
        """Clean up after finished tasks, and return the messages whose tasks are still running."""
        running = set()
        for held, request in self._submitted.copy().items():
            if request in state.reserved_requests or request in state.active_requests:
                running.add(held)
            elif held.disposition is not None:
                del self._submitted[held]
                self._left_pool_at.pop(held, None)
            elif self._holder.is_closed:
                now = time.monotonic()
                if now - self._left_pool_at.setdefault(held, now) > ACK_TIMEOUT_S:
                    self._settle_dropped(held)
        return running

    def _settle_dropped(self, held: HeldMessage) -> None:
        """Settle a task that an exiting worker has neither acknowledged nor rejected."""
        has_failed = bool(held.error_text) and not held.raised_reject
        if held.state == State.STARTING and _may_have_begun(held.pool_result):
            held.error_text = held.error_text or "The worker was shut down."
            held.disposition = Disposition.DIED
        elif _is_terminating() or not (has_failed or self._has_crashed()):
            # The task is not at fault. For example, Celery cancels tasks during a cold shutdown.
            held.disposition = Disposition.RETURNED
        else:
            # The task may have caused the exit. Record a crash so that the task cannot keep
            # bringing down one worker after another.
            held.error_text = held.error_text or "The worker exited with an error."
            held.disposition = Disposition.DIED

    def dispatch(self) -> None:
        """Submit tasks to the pool once they are marked as started, and discard settled tasks."""
        for held, request in list(self._waiting.items()):
            with self._lock:
                may_run = held.has_started and held.disposition is None and not _is_stopping()
                if may_run:
                    self._submitted[held] = request
                if may_run or held.disposition is not None:
                    del self._waiting[held]
            if may_run:
                self._submit(request)
            elif held not in self._waiting:
                _forget_request(request)


def _route_result(
    on_success: Callable[..., Any], on_failure: Callable[..., Any], outcome: Any, **kwargs: Any
) -> Any:
    """Treat `sys.exit()` as the prefork pool does, so that the task's own options decide.

    A pool without child processes passes that exception to `on_success`, which cannot unpack it.
    """
    handler = on_failure if isinstance(outcome, ExceptionInfo) else on_success
    return handler(outcome, **kwargs)


def _forget_request(request: Any) -> None:
    """Remove a request that will not run from Celery's worker state."""
    state.reserved_requests.discard(request)
    if state.requests.get(request.id) is request:
        del state.requests[request.id]


def _may_have_begun(pool_result: Any) -> bool:
    """Return whether a task without `acks_late` may have begun although it is not acknowledged.

    A prefork child reports that it has accepted a task, and runs the task without waiting for the
    parent to read that report. The other pools acknowledge a task before they call it.
    """
    if not isinstance(pool_result, ApplyResult):
        return False
    # Celery's asynchronous pool sets `_payload` when it buffers a task, and `_write_to` when it
    # begins to send the task to a child.
    is_buffered = hasattr(pool_result, "_payload") and pool_result._write_to is None
    return not is_buffered


def _started_state(task: Any) -> int:
    return State.RUNNING if task.acks_late else State.STARTING


def _is_suspect(held: HeldMessage) -> bool:
    return held.deaths >= SUSPECT_DEATHS_MIN


def _is_stopping() -> bool:
    return _is_set(state.should_stop) or _is_terminating()


def _is_terminating() -> bool:
    """Return whether the worker is in a cold shutdown, which does not wait for running tasks."""
    return _is_set(state.should_terminate)


def _is_set(flag: int | None) -> bool:
    """Return whether a Celery shutdown flag is set. A set flag holds an exit code, possibly 0."""
    return flag is not None and flag is not False
