"""Prevents a re-enabled periodic task from catching up on the runs it missed while disabled.

A task's due times are calculated from `last_run_at`, falling back to `start_time` or
`date_changed`. Neither the admin actions nor `update(enabled=...)` record when a task is
re-enabled, so the scheduler detects the change and records the time itself.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django_celery_beat.models import PeriodicTask

if TYPE_CHECKING:
    from datetime import datetime


class PauseTracker:
    """Tracks which periodic tasks are disabled and re-enabled while a scheduler is active."""

    def __init__(self) -> None:
        self._enabled_tasks_by_pk: dict[int, PeriodicTask] = {}
        self._disabled_pks: set[int] = set()

    def enabled_tasks(self, changed_at: datetime) -> list[PeriodicTask]:
        """Update the rows of tasks that were disabled or re-enabled, and return the enabled tasks.

        `changed_at` is the time of the most recent change to the schedule.
        """
        # Load only the primary keys of disabled tasks, since old one-off tasks can accumulate.
        paused = PeriodicTask.objects.filter(enabled=False)
        disabled = set(paused.values_list("pk", flat=True))
        # Clearing `last_run_at` lets a later scheduler detect that the task was disabled. Most ways
        # of disabling a task have already cleared it.
        with_last_run = paused.exclude(last_run_at=None)
        if with_last_run.exists():
            with_last_run.update(last_run_at=None)
        tasks = PeriodicTask.objects.filter(enabled=True)
        enabled = tasks.select_related("interval", "crontab", "solar", "clocked").in_bulk()
        # A task may have been enabled or disabled between the two queries.
        disabled |= self._enabled_tasks_by_pk.keys() - enabled.keys()
        for key, task in enabled.items():
            last_known_run = self._enabled_tasks_by_pk.get(key, task).last_run_at
            has_run = task.total_run_count > 0 or last_known_run is not None
            if key in self._disabled_pks or (has_run and task.last_run_at is None):
                # Use the latest timestamp, because `changed_at` may have been set by a machine with
                # a slow clock.
                _resume(task, max(changed_at, task.date_changed, last_known_run or changed_at))
        self._enabled_tasks_by_pk = enabled
        self._disabled_pks = disabled - enabled.keys()
        return list(enabled.values())


def _resume(task: PeriodicTask, since: datetime) -> None:
    """Restart a task's schedule from `since`, updating both the row and the `task` instance."""
    fields: dict[str, object]
    if (task.total_run_count or task.start_time) and not task.one_off:
        fields = {"last_run_at": since}
    else:
        # django-celery-beat also resets the run count of a one-off task.
        fields = {"last_run_at": None, "date_changed": since, "total_run_count": 0}
    # Don't overwrite a concurrent edit. Such an edit makes the scheduler reload the schedule.
    PeriodicTask.objects.filter(
        pk=task.pk, enabled=True, date_changed=task.date_changed, last_run_at=task.last_run_at
    ).update(**fields)
    for name, value in fields.items():
        setattr(task, name, value)
