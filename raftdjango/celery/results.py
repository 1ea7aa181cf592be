"""A result backend whose results and chords survive the loss of a leader or a Celery worker.

django-celery-results counts the tasks of a chord down. A task that runs again after its worker has
died counts twice, and if a count is lost, the callback is never sent. This backend instead reads
from the stored results whether all tasks are done.
"""

from __future__ import annotations

import json
import logging
import sys
import time
from contextlib import suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

from celery import maybe_signature
from celery.result import GroupResult
from celery.states import READY_STATES
from django.db import IntegrityError, connections, router, transaction
from django_celery_results.backends.database import DatabaseBackend, trigger_callback
from django_celery_results.models import ChordCounter, TaskResult

from raftdjango.celery.broker.sending import current_batch
from raftdjango.celery.broker.worker import ThisProcess, defer_until_task_ends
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

PAUSE_S = 0.5
CHORDS_CACHED = 256
"""For this many chords, a process remembers which tasks it has seen finished."""
QUERY_IDS_MAX = 512


class ResultBackend(DatabaseBackend):  # type: ignore[misc]
    """The backend to name in `CELERY_RESULT_BACKEND`."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.always_retry = True

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Also retry after a `ReplicationError` that can pass. Storing twice is harmless."""
        if isinstance(exc, TransactionTooLarge | NotReplicable):
            return False
        if isinstance(exc, ReplicationError):
            return not _is_in_transaction()  # That has failed as a whole.
        return bool(super().exception_safe_to_retry(exc))

    def chord_error_from_stack(self, *args: Any, **kwargs: Any) -> Any:
        """Fail a chord, but not because the transaction that sends its callback has to run again."""
        if isinstance(error := sys.exception(), ReplicationError) and _is_in_transaction():
            raise error
        return super().chord_error_from_stack(*args, **kwargs)

    def apply_chord(self, header: Any, body: Any, **kwargs: Any) -> None:
        """Record a chord, unless its sender has done so before it died or found the broker down."""
        if not isinstance(header, GroupResult):
            header = self.app.GroupResult(*header)
        create = partial(super().apply_chord, header, body, **kwargs)

        def record() -> None:
            with suppress(IntegrityError), transaction.atomic(router.db_for_write(ChordCounter)):
                create()

        patiently = partial(_wait_for_majority, record)
        if (batch := current_batch(router.db_for_write(ChordCounter))) is not None:
            # This also exhausts a generator of tasks, which must not run under the write lock.
            size = len(json.dumps([result.as_tuple() for result in header.results]))
            batch.add_write(record, size)
        elif not _is_in_transaction():
            (patiently if ThisProcess.is_worker else record)()
        elif not defer_until_task_ends(body.options, patiently):
            record()

    def on_chord_part_return(self, request: Any, state: Any, result: Any, **kwargs: Any) -> None:
        """Send a chord's callback if all its tasks are done. This task's result is stored."""

        @atomic_retry(using=router.db_for_write(ChordCounter))
        def call_back() -> None:
            # If several tasks finish together, all but one wait here and then find no chord.
            chords = ChordCounter.objects.select_for_update()
            if (chord := chords.filter(group_id=request.group).first()) is None:
                return
            callback = maybe_signature(request.chord, app=self.app)
            trigger_callback(self.app, callback, chord.group_result(app=self.app))
            # Delete only after sending: a callback that is sent twice keeps its task id, but a lost
            # one would never run.
            chord.delete()

        if request.group:
            _wait_for_majority(lambda: _all_done(request.group) and call_back())


class ChordProgress:
    """Tells whether all tasks of a chord are done, at a constant average cost per task.

    One unfinished task is enough to answer no. The search for it starts at the end of the chord,
    which usually runs last, and resumes where the previous search stopped.
    """

    def __init__(self, task_ids: list[str]) -> None:
        self._task_ids = task_ids
        self._unchecked = len(task_ids)
        """The tasks from this position on have been seen finished. It is only a hint."""

    def is_complete(self) -> bool:
        """Return whether every task has a final result."""
        self._unchecked = unchecked = self._skip_finished(self._unchecked)
        if not unchecked:
            # A task that was seen finished may be running again, for example after a restore.
            self._unchecked = unchecked = self._skip_finished(len(self._task_ids))
        return not unchecked

    def _skip_finished(self, end: int) -> int:
        """Return the position after the last unfinished task before `end`, or 0 if there is none."""
        count = 1
        while end:
            task_ids = self._task_ids[max(0, end - count) : end]
            states = TaskResult.objects.filter(task_id__in=task_ids).order_by()
            found = dict(states.values_list("task_id", "status"))
            for task_id in reversed(task_ids):
                if found.get(task_id) not in READY_STATES:
                    return end
                end -= 1
            count = min(8 * count, QUERY_IDS_MAX)
        return 0


def _all_done(group_id: str) -> bool:
    key = ChordCounter.objects.filter(group_id=group_id).values_list("pk", flat=True).first()
    try:
        return key is not None and _progress_of(group_id, key).is_complete()
    except ChordCounter.DoesNotExist:  # Another worker has just sent the callback.
        return False


@lru_cache(maxsize=CHORDS_CACHED)
def _progress_of(group_id: str, key: int) -> ChordProgress:
    """The primary key tells apart two chords that were given the same group id."""
    chord = ChordCounter.objects.get(pk=key, group_id=group_id)
    return ChordProgress(list(_task_ids(json.loads(chord.sub_tasks))))


def _task_ids(results: list[Any]) -> Iterator[str]:
    """Yield the ids in the output of Celery's `as_tuple()`, including those of nested groups."""
    for (task_id, _parent), children in results:
        if children is None:
            yield task_id
        else:
            yield from _task_ids(children)


def _wait_for_majority(work: Callable[[], object]) -> None:
    while True:
        try:
            work()
        except (ClusterUnavailable, CommitUncertain) as error:
            logger.warning("A chord waits for the cluster: %s", error)
            time.sleep(PAUSE_S)
        else:
            return


def _is_in_transaction() -> bool:
    return connections[router.db_for_write(ChordCounter)].in_atomic_block
