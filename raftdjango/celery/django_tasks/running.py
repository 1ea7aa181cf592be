"""Runs the tasks of `django.tasks` in a Celery worker.

A single Celery task runs them all, so a task can be defined in any module, even in a module that
the worker has not imported yet.
"""

from __future__ import annotations

from traceback import format_exc, walk_tb
from typing import Any

from celery import shared_task
from celery.exceptions import Reject, WorkerShutdown, WorkerTerminate
from django.tasks import TaskContext, TaskResultStatus
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from raftdjango.celery.broker.queues import DEATHS_MAX
from raftdjango.celery.django_tasks import records
from raftdjango.exceptions import ClusterUnavailable, is_caused_by_outage


@shared_task(
    bind=True,
    # Queued messages contain this name, so it must not follow the module if that is moved.
    name="raftdjango.django_task",
    acks_late=True,
    reject_on_worker_lost=True,
    # Celery would overwrite the record, which is in the same row as its own result.
    ignore_result=True,
    store_errors_even_if_ignored=False,
)
def run_django_task(self: Any) -> None:
    """Make one attempt to run the task that the current message describes."""
    request = self.request
    try:
        result = records.decode(records.load(request.id) or request.headers[records.KEY])
    except ClusterUnavailable as error:
        raise Reject(repr(error), requeue=True) from error
    except Exception as error:
        # The task may belong to another release. A dead-lettered task can be sent again later.
        raise Reject(repr(error), requeue=False) from error
    if result.status == TaskResultStatus.SUCCESSFUL:
        return  # The previous worker died between storing the result and acknowledging the message.
    _start(result, request.hostname)
    try:
        task_started.send(type(result.task.get_backend()), task_result=result)
        _succeed(result, _call(result))
    except BaseException as error:
        if _is_interruption(error):
            raise
        # If only the raftnode dies, or the machine is partitioned, the task sees an exception.
        if is_caused_by_outage(error) and result.attempts < DEATHS_MAX:
            raise Reject(repr(error), requeue=True) from error
        records.add_error(result, type(error), format_exc())
        _finish(result, TaskResultStatus.FAILED)
        _announce_end(result)
        if _looks_like_crash(error):
            raise RuntimeError(f"The task has ended with {error!r}.") from error
        raise
    _announce_end(result)


def _looks_like_crash(error: BaseException) -> bool:
    """Return whether Celery would treat an exception as a crash, and deliver the task again."""
    return isinstance(error, MemoryError) or not isinstance(error, Exception)


def _is_interruption(error: BaseException) -> bool:
    """Return whether the worker has raised an exception in order to stop, or to stop the task."""
    modules = {frame.f_globals.get("__name__") for frame, _ in walk_tb(error.__traceback__)}
    return (
        # The signal handler of a pool process calls `sys.exit()`, just as a task might.
        (isinstance(error, SystemExit) and "billiard.common" in modules)
        or isinstance(error, WorkerShutdown | WorkerTerminate)
        or type(error).__name__ == "GreenletExit"
    )


def _start(result: records.Result, worker: str) -> None:
    now = timezone.now()
    records.update(
        result,
        status=TaskResultStatus.RUNNING,
        started_at=result.started_at or now,
        last_attempted_at=now,
        finished_at=None,
        worker_ids=[*result.worker_ids, worker],
    )
    records.save(result)


def _call(result: records.Result) -> Any:
    if result.task.takes_context:
        return result.task.call(TaskContext(task_result=result), *result.args, **result.kwargs)
    return result.task.call(*result.args, **result.kwargs)


def _succeed(result: records.Result, return_value: Any) -> None:
    records.update(result, _return_value=normalize_json(return_value))
    _finish(result, TaskResultStatus.SUCCESSFUL)


def _finish(result: records.Result, status: TaskResultStatus) -> None:
    records.update(result, status=status, finished_at=timezone.now())
    records.save(result)


def _announce_end(result: records.Result) -> None:
    task_finished.send(type(result.task.get_backend()), task_result=result)
