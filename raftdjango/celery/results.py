"""A result backend whose results and chords survive the loss of a leader or a Celery worker.

django-celery-results tracks a chord by decrementing a counter as each task finishes. A task that is
rerun after its worker dies is counted twice, and if a decrement is lost, the callback is never
sent. This backend instead checks the stored results to determine whether all tasks have finished.
"""

from __future__ import annotations

import json
import logging
import math
import sys
import time
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

from celery import exceptions, maybe_signature
from celery.result import GroupResult
from celery.states import READY_STATES
from django.db import IntegrityError, connections, router, transaction
from django_celery_results.backends.database import DatabaseBackend, trigger_callback
from django_celery_results.models import ChordCounter, TaskResult

from raftdjango.backends.sqlite3.tracing import untraced
from raftdjango.celery.broker.sending import current_batch
from raftdjango.celery.broker.worker import WorkerProcessState, defer_until_task_ends
from raftdjango.celery.own_reads import unchecked_outside_transaction
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    NotReplicable,
    ReplicationError,
    TransactionTooLarge,
)
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

__all__ = ["ResultBackend"]

logger = logging.getLogger("raftdjango.celery")

RETRY_DELAY_S = 0.5
POLL_INTERVAL_S_MIN = 0.005
CACHED_CHORDS_MAX = 256
"""Maximum number of chords whose progress is cached in each process."""
QUERY_IDS_MAX = 512

_may_retry_outage = ContextVar("raftdjango_may_retry_outage", default=True)


class ResultBackend(DatabaseBackend):  # type: ignore[misc]
    """A fault-tolerant database result backend, for use as `CELERY_RESULT_BACKEND`."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.always_retry = True

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Treat transient replication errors as retryable. Storing a result twice is harmless."""
        if isinstance(exc, TransactionTooLarge | NotReplicable):
            return False
        if isinstance(exc, ClusterUnavailable) and not _may_retry_outage.get():
            return False
        if isinstance(exc, ReplicationError):
            # Inside a transaction a retry can't succeed, because the whole transaction has failed.
            return not _is_in_transaction()
        return bool(super().exception_safe_to_retry(exc))

    def store_result(self, *args: Any, **kwargs: Any) -> Any:
        """Store a result. The write replaces any earlier state, so it needs no current read."""
        with unchecked_outside_transaction(router.db_for_write(TaskResult)):
            return super().store_result(*args, **kwargs)

    def get_task_meta(self, *args: Any, **kwargs: Any) -> Any:
        """Return a task's current state. In an outage, only a worker keeps trying."""
        with _reading():
            return super().get_task_meta(*args, **kwargs)

    def get_group_meta(self, *args: Any, **kwargs: Any) -> Any:
        """Return a saved group. In an outage, only a worker keeps trying."""
        with _reading():
            return super().get_group_meta(*args, **kwargs)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = 0.5,
        no_ack: bool = True,  # noqa: FBT001, FBT002 - Celery's signature
        on_interval: Callable[[], object] | None = None,
    ) -> Any:
        """Poll for a result, hiding all queries from tracers except those of the callback.

        Celery would sleep for the whole `interval` after its first poll, although most tasks end
        much sooner. Here, the pauses grow with the time that has passed, up to `interval`.

        Polling the local data is enough, because it can only show the result late.
        """
        context = copy_context()
        started_at = time.monotonic()
        with untraced(), unchecked_outside_transaction(router.db_for_read(TaskResult)):
            while (meta := self.get_task_meta(task_id))["status"] not in READY_STATES:
                polled_at = time.monotonic()
                if on_interval:
                    context.run(on_interval)
                # For a chain or a chord, Celery's callback looks up every unfinished earlier task.
                callback_s = time.monotonic() - polled_at
                waited_s = time.monotonic() - started_at
                remaining_s = math.inf if timeout is None else timeout - waited_s
                if remaining_s <= 0:
                    raise exceptions.TimeoutError("The operation timed out.")
                pause_s = max(POLL_INTERVAL_S_MIN, waited_s / 4, 4 * callback_s)
                time.sleep(min(pause_s, interval, remaining_s))
        return meta

    def chord_error_from_stack(self, *args: Any, **kwargs: Any) -> Any:
        """Mark a chord as failed, unless a replication error has occurred inside a transaction.

        Such an error is re-raised so that the transaction that sends the callback can be retried.
        """
        error = sys.exception()
        if isinstance(error, ReplicationError) and _is_in_transaction():
            raise error
        return super().chord_error_from_stack(*args, **kwargs)

    def apply_chord(self, header: Any, body: Any, **kwargs: Any) -> None:
        """Record a chord, unless it has already been recorded.

        The chord may already exist if a crash or broker outage interrupted an earlier attempt.
        """
        if not isinstance(header, GroupResult):
            header = self.app.GroupResult(*header)
        create = partial(super().apply_chord, header, body, **kwargs)

        def record() -> None:
            with suppress(IntegrityError), transaction.atomic(router.db_for_write(ChordCounter)):
                create()

        record_with_retry = partial(retry_until_available, record)
        if (batch := current_batch(router.db_for_write(ChordCounter))) is not None:
            # Computing the size also consumes any task generator now, before the write lock is
            # acquired. The generator must not run while the lock is held.
            size = len(json.dumps([result.as_tuple() for result in header.results]))
            batch.add_write(record, size)
        elif _is_in_transaction():
            if not defer_until_task_ends(body.options, record_with_retry):
                record()
        elif WorkerProcessState.is_worker:
            record_with_retry()
        else:
            record()

    def on_chord_part_return(self, request: Any, state: Any, result: Any, **kwargs: Any) -> None:
        """Send a chord's callback if all its tasks have finished.

        Celery calls this method after it has stored the result of the current task, unless the task
        ignores its result. The chord needs that result anyway, and gets it from Redis's backend.
        """

        @atomic_retry(using=router.db_for_write(ChordCounter))
        def send_callback() -> None:
            # If several tasks finish concurrently, only the first sends the callback. The others
            # wait for the lock and then find that the chord has been deleted.
            chords = ChordCounter.objects.select_for_update()
            if (chord := chords.filter(group_id=request.group).first()) is None:
                return
            callback = maybe_signature(request.chord, app=self.app)
            trigger_callback(self.app, callback, chord.group_result(app=self.app))
            # Delete the chord only after sending the callback. A duplicate callback has the same
            # task ID, whereas a lost callback would never run.
            chord.delete()

        def send_callback_if_complete() -> None:
            stored = TaskResult.objects.filter(task_id=request.id, status__in=READY_STATES)
            if request.id and not stored.exists():
                self.store_result(request.id, result, state, request=request)
            if _is_chord_complete(request.group):
                send_callback()

        if request.group:
            retry_until_available(send_callback_if_complete)


class ChordProgress:
    """Determines whether all tasks of a chord have finished, in amortized constant time per task.

    Finding a single unfinished task is enough to show that the chord is incomplete. The search runs
    backward from the last task, which usually finishes last, and resumes where the previous search
    stopped.
    """

    def __init__(self, task_ids: list[str]) -> None:
        self._task_ids = task_ids
        self._search_end = len(task_ids)
        """A search hint. All tasks from this position onward had finished when last checked."""

    def is_complete(self) -> bool:
        """Return whether every task has a final result."""
        end = self._skip_finished(self._search_end)
        self._search_end = end
        if end == 0:
            # Recheck every task, since a finished task may run again, for example after a restore.
            end = self._skip_finished(len(self._task_ids))
            self._search_end = end
        return end == 0

    def _skip_finished(self, end: int) -> int:
        """Return the position just after the last unfinished task before `end`.

        Return 0 if all tasks before `end` have finished.
        """
        batch_size = 1
        while end:
            task_ids = self._task_ids[max(0, end - batch_size) : end]
            results = TaskResult.objects.filter(task_id__in=task_ids).order_by()
            states = dict(results.values_list("task_id", "status"))
            for task_id in reversed(task_ids):
                if states.get(task_id) not in READY_STATES:
                    return end
                end -= 1
            batch_size = min(8 * batch_size, QUERY_IDS_MAX)
        return 0


def _is_chord_complete(group_id: str) -> bool:
    key = ChordCounter.objects.filter(group_id=group_id).values_list("pk", flat=True).first()
    try:
        return key is not None and _chord_progress(group_id, key).is_complete()
    except ChordCounter.DoesNotExist:  # Another worker has just sent the callback.
        return False


@lru_cache(maxsize=CACHED_CHORDS_MAX)
def _chord_progress(group_id: str, key: int) -> ChordProgress:
    """Return the cached progress of a chord.

    The primary key `key` distinguishes chords that were given the same group ID.
    """
    chord = ChordCounter.objects.get(pk=key, group_id=group_id)
    return ChordProgress(list(_task_ids(json.loads(chord.sub_tasks))))


def _task_ids(results: list[Any]) -> Iterator[str]:
    """Yield the task IDs from the output of Celery's `as_tuple()`, including nested groups."""
    for (task_id, _parent), children in results:
        if children is None:
            yield task_id
        else:
            yield from _task_ids(children)


def retry_until_available(operation: Callable[[], object]) -> None:
    """Call `operation`, retrying indefinitely while the cluster is unavailable."""
    while True:
        try:
            operation()
        except (ClusterUnavailable, CommitUncertain) as error:
            logger.warning("Waiting for the cluster before storing a task's outcome: %s", error)
            time.sleep(RETRY_DELAY_S)
        else:
            return


@contextmanager
def _reading() -> Iterator[None]:
    """Keep Celery from retrying a read, which would make a request hang throughout an outage."""
    token = _may_retry_outage.set(WorkerProcessState.is_worker)
    try:
        yield
    finally:
        _may_retry_outage.reset(token)


def _is_in_transaction() -> bool:
    return connections[router.db_for_write(ChordCounter)].in_atomic_block
