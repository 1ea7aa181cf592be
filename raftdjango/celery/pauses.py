"""Keeps a periodic task that is enabled again from catching up on the time of its pause.

A task's due times count from `last_run_at`, or else from `start_time` or `date_changed`. The
admin's actions, like any `update(enabled=...)`, do not note when a pause ends. So the scheduler
does.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django_celery_beat.models import PeriodicTask

if TYPE_CHECKING:
    from datetime import datetime


class Pauses:
    """What one scheduler has seen of the tasks since it became active."""

    def __init__(self) -> None:
        self._enabled: dict[int, PeriodicTask] = {}
        self._disabled: set[int] = set()

    def enabled_tasks(self, changed_at: datetime) -> list[PeriodicTask]:
        """Return the enabled tasks, after noting in their rows which pauses have begun or ended.

        `changed_at` is the time of the latest change to the schedule.
        """
        # Only their keys are read, since a site may keep every one-off task that it ever had.
        paused = PeriodicTask.objects.filter(enabled=False)
        disabled = set(paused.values_list("pk", flat=True))
        # Most ways to disable a task do this themselves. It shows the pause to any later scheduler.
        if (unmarked := paused.exclude(last_run_at=None)).exists():
            unmarked.update(last_run_at=None)
        tasks = PeriodicTask.objects.filter(enabled=True)
        enabled = tasks.select_related("interval", "crontab", "solar", "clocked").in_bulk()
        # A task may have been switched between the two queries, in either direction.
        disabled |= self._enabled.keys() - enabled.keys()
        for key, task in enabled.items():
            last_known = self._enabled.get(key, task).last_run_at
            has_run = task.total_run_count > 0 or last_known is not None
            if key in self._disabled or (has_run and task.last_run_at is None):
                # The time of the change may come from a machine whose clock is behind.
                _resume(task, max(changed_at, task.date_changed, last_known or changed_at))
        self._enabled, self._disabled = enabled, disabled - enabled.keys()
        return list(enabled.values())


def _resume(task: PeriodicTask, since: datetime) -> None:
    """Let a task's due times count from `since`, in its row and in `task`."""
    fields: dict[str, object]
    if (task.total_run_count or task.start_time) and not task.one_off:
        fields = {"last_run_at": since}
    else:
        # django-celery-beat, too, counts the runs of a one-off task anew.
        fields = {"last_run_at": None, "date_changed": since, "total_run_count": 0}
    # An edit that has come meanwhile wins, and makes the scheduler look again.
    PeriodicTask.objects.filter(
        pk=task.pk, enabled=True, date_changed=task.date_changed, last_run_at=task.last_run_at
    ).update(**fields)
    for name, value in fields.items():
        setattr(task, name, value)
