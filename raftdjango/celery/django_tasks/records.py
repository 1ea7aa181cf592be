"""Converts the results of `django.tasks` to JSON, and stores them.

A record has everything that is needed to run a task and to report on it. The first version travels
in a header of the task's message, so enqueuing costs a single write. From the first attempt, the
record is also kept in the table of django-celery-results, which Celery cleans up every night.
"""

from __future__ import annotations

import json
from dataclasses import asdict
from datetime import datetime
from typing import Any, TypeAlias

from celery import states
from django.db import router
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask
from django.utils import timezone
from django.utils.module_loading import import_string
from django_celery_results.models import TaskResult as ResultRow

from raftdjango.celery.results import retry_until_available
from raftdjango.transaction import atomic_retry

Result: TypeAlias = "TaskResult[Any, Any]"

KEY = "raft_django_task"
"""The record's name in the headers of a message, and in the `meta` column of a result."""
TIMES = ("enqueued_at", "started_at", "last_attempted_at", "finished_at")
CELERY_STATES = {
    TaskResultStatus.RUNNING: states.STARTED,
    TaskResultStatus.FAILED: states.FAILURE,
    TaskResultStatus.SUCCESSFUL: states.SUCCESS,
}


def update(result: Result, **values: Any) -> None:
    """Change a result in place, as Django's own backends do although the class is frozen.

    A backend can provide the return value only through the private field `_return_value`. That
    field is not in `integration/patches/table.py`, because Django 5.2 doesn't have the class.
    """
    for name, value in values.items():
        object.__setattr__(result, name, value)


def add_error(result: Result, error_class: type[BaseException], text: str) -> None:
    """Append an error to a result."""
    path = f"{error_class.__module__}.{error_class.__qualname__}"
    result.errors.append(TaskError(exception_class_path=path, traceback=text))


def encode(result: Result) -> str:
    """Return the record of a result."""
    task = result.task
    is_successful = result.status == TaskResultStatus.SUCCESSFUL
    return json.dumps(
        {
            "task": task.module_path,
            "id": result.id,
            "args": result.args,
            "kwargs": result.kwargs,
            "backend": result.backend,
            "queue_name": task.queue_name,
            "priority": task.priority,
            "run_after": _format_time(task.run_after),
            "status": result.status,
            "worker_ids": result.worker_ids,
            "errors": [asdict(error) for error in result.errors],
            "return_value": result.return_value if is_successful else None,
            **{name: _format_time(getattr(result, name)) for name in TIMES},
        }
    )


def decode(record: str) -> Result:
    """Return the result that a record describes. This imports the task's module."""
    values = json.loads(record)
    task = import_string(values["task"])
    if not isinstance(task, Task):
        raise InvalidTask(f"{values['task']} is not a task. Decorate it with django.tasks.task.")
    result: Result = TaskResult(
        task=task.using(
            backend=values["backend"],
            queue_name=values["queue_name"],
            priority=values["priority"],
            run_after=_parse_time(values["run_after"]),
        ),
        status=TaskResultStatus(values["status"]),
        errors=[TaskError(**error) for error in values["errors"]],
        **{name: values[name] for name in ("id", "args", "kwargs", "backend", "worker_ids")},
        **{name: _parse_time(values[name]) for name in TIMES},
    )
    update(result, _return_value=values["return_value"])
    return result


def _format_time(time: datetime | None) -> str | None:
    return time.isoformat() if time else None


def _parse_time(text: str | None) -> Any:
    return datetime.fromisoformat(text) if text else None


def load(result_id: str) -> str | None:
    """Return the stored record of a task, or None if it has not started or has expired."""
    meta = ResultRow.objects.filter(task_id=result_id).values_list("meta", flat=True).first()
    # The id may belong to an ordinary Celery task.
    return json.loads(meta).get(KEY) if meta and KEY in meta else None


def save(result: Result) -> None:
    """Store a result, and wait for the cluster if necessary.

    A success is final. A worker that was considered dead may return after another worker has
    finished its task, and must not replace that outcome.
    """
    values = {
        "status": CELERY_STATES[result.status],
        "task_name": result.task.module_path,
        "worker": result.worker_ids[-1],
        "traceback": result.errors[-1].traceback if result.errors else None,
        "content_type": "application/json",
        "content_encoding": "utf-8",
        "meta": json.dumps({KEY: encode(result)}),
    }

    @atomic_retry(using=router.db_for_write(ResultRow), durable=False)
    def write() -> None:
        rows = ResultRow.objects.filter(task_id=result.id)
        status = rows.select_for_update().values_list("status", flat=True).first()
        if status is None:
            ResultRow.objects.create(task_id=result.id, **values)
        elif status != states.SUCCESS:
            rows.update(date_done=timezone.now(), **values)

    retry_until_available(write)
