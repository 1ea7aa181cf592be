"""Finds the runs of periodic tasks that a restore would repeat.

A restore also returns each task's `last_run_at` to its earlier value, so the scheduler would catch
up on runs that have already taken place. The current database says how far each task has run. If
it doesn't, as after a disaster, any run that has become due by now may have taken place.

Import this module only if django-celery-beat is installed.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Any, NamedTuple

from django.core.exceptions import ValidationError
from django.db import connections, router
from django.utils import timezone
from django_celery_beat.models import PeriodicTask

from raftdjango.celery.due_times import DueEntry
from raftdjango.formats.sql.schema import names
from raftdjango.formats.system_tables.former_tasks import FORMER_BACKUP_TASK
from raftdjango.ops.inert import HOUSEKEEPING_TASKS, PERIODIC_TASK_TABLE

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Container, Iterable, Iterator

    from django.db.models import Model

SCHEDULE_FIELDS = ("interval", "crontab", "solar", "clocked")


class RepeatedRun(NamedTuple):
    """The last run of a periodic task that may have taken place since the backup."""

    name: str
    due: datetime
    is_one_off: bool


def find_repeated_runs(
    connection: sqlite3.Connection, waiting_ids: Container[str]
) -> list[RepeatedRun]:
    """Compare the restored tasks in the schema `main` with the current tasks in `old`.

    `waiting_ids` has the ids of the tasks that are queued now, and so have not run.
    """
    now = datetime.now(UTC)
    current = {task.name: task for task in _read(connection, "old", PeriodicTask, "enabled")}
    runs = []
    for task in _restored_tasks(connection):
        # The scheduler cannot send a task whose schedule is invalid.
        with suppress(Exception):
            ran_until = _ran_until(task, current.get(task.name), now)
            if ran_until and (run := _last_run(DueEntry(task), ran_until, waiting_ids)):
                runs.append(run)
    return runs


def skip_runs(copy: sqlite3.Connection, runs: Iterable[RepeatedRun]) -> None:
    """Record the runs as sent, so that each task continues with its next run."""
    for run in runs:
        due = str(timezone.make_naive(run.due, _stored_zone()))
        copy.execute(
            f"UPDATE {PERIODIC_TASK_TABLE} SET enabled = ?, last_run_at = ?,"
            " total_run_count = total_run_count + 1 WHERE name = ?",
            (not run.is_one_off, None if run.is_one_off else due, run.name),
        )


def _ran_until(task: PeriodicTask, current: PeriodicTask | None, now: datetime) -> datetime | None:
    """Return the time up to which a task may have run, or None if it has not run since."""
    if current is None:  # Disabling a task erases its last run, so that counts as missing too.
        return now
    if current.last_run_at is None and current.total_run_count != task.total_run_count:
        return now
    last_run_at: datetime | None = current.last_run_at
    return last_run_at


def _last_run(entry: DueEntry, until: datetime, waiting_ids: Container[str]) -> RepeatedRun | None:
    first_due = entry.next_due
    while first_due is not None and first_due <= until:
        due = first_due if entry.is_one_off else entry.last_due_until(until) or first_due
        if entry.task_id(due) not in waiting_ids:
            return RepeatedRun(entry.name, due, entry.is_one_off)
        until = due - timedelta(microseconds=1)
    return None


def _restored_tasks(connection: sqlite3.Connection) -> Iterator[PeriodicTask]:
    """Yield the enabled tasks, in a form from which `DueEntry` needs no query."""
    schedules = {}
    for field in SCHEDULE_FIELDS:
        model = PeriodicTask._meta.get_field(field).related_model
        schedules[field] = {row.pk: row for row in _read(connection, "main", model)}
    for task in _read(connection, "main", PeriodicTask, "enabled"):
        for field, rows in schedules.items():
            setattr(task, field, rows.get(task.serializable_value(field)))
        # An entry with invalid arguments would save its task, which would reach the live database.
        task.args = task.kwargs = task.headers = ""
        # The backups of releases up to 0.9 may contain their backup task.
        if task.task not in {*HOUSEKEEPING_TASKS, FORMER_BACKUP_TASK}:
            yield task


def _read(
    connection: sqlite3.Connection, schema: str, model: type[Model], condition: str = "1"
) -> Iterator[Any]:
    """Yield a table's rows as instances. The table may predate some of the model's fields."""
    table = model._meta.db_table
    if table not in names(connection, "table", database=schema):
        return
    fields = {field.column: field for field in model._meta.concrete_fields}
    cursor = connection.execute(f"SELECT * FROM {schema}.{table} WHERE {condition}")
    columns = [description[0] for description in cursor.description]
    for row in cursor:
        with suppress(ValidationError):  # The scheduler could not load this row either.
            yield model(
                **{
                    fields[column].attname: _make_aware(fields[column].to_python(value))
                    for column, value in zip(columns, row, strict=True)
                    if column in fields
                }
            )


def _make_aware(value: object) -> object:
    if isinstance(value, datetime) and timezone.is_naive(value):
        return timezone.make_aware(value, _stored_zone())
    return value


def _stored_zone() -> tzinfo:
    """Return the time zone of the stored times. Without `USE_TZ`, django-celery-beat uses UTC."""
    return connections[router.db_for_write(PeriodicTask)].timezone or UTC
