"""A result backend whose results and chords survive the loss of a leader or a Celery worker.

django-celery-results counts the tasks of a chord down. A task that runs again after its worker has
died counts twice, and if a count is lost, the callback is never sent. This backend instead reads
from the stored results whether all tasks are done.
"""

from __future__ import annotations

import logging
import sys
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from celery import maybe_signature
from celery.result import AsyncResult
from celery.states import READY_STATES
from django.db import IntegrityError, connections, router, transaction
from django_celery_results.backends.database import DatabaseBackend, trigger_callback
from django_celery_results.models import ChordCounter, TaskResult

from raftdjango.celery.broker.worker import ThisProcess, defers
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    NotReplicable,
    ReplicationError,
    TransactionTooLarge,
)
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = ["ResultBackend"]

logger = logging.getLogger("raftdjango.celery")

PAUSE_S = 0.5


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
        create = partial(super().apply_chord, header, body, **kwargs)

        def record() -> None:
            with suppress(IntegrityError), transaction.atomic(router.db_for_write(ChordCounter)):
                create()

        patiently = partial(_wait_for_majority, record)
        if not _is_in_transaction():
            (patiently if ThisProcess.is_worker else record)()
        elif not defers(body.options, patiently):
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
            _wait_for_majority(lambda: self._all_done(request.group) and call_back())

    def _all_done(self, group_id: str) -> bool:
        chord = ChordCounter.objects.filter(group_id=group_id).first()
        if chord is None:
            return False
        results = chord.group_result(app=self.app).results
        tasks = [each.id for each in results if isinstance(each, AsyncResult)]
        done = TaskResult.objects.filter(task_id__in=tasks, status__in=READY_STATES).count()
        return done == len(tasks) and all(
            each.ready() for each in results if not isinstance(each, AsyncResult)
        )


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
