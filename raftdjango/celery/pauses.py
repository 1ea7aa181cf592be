"""Keeps a periodic task that is enabled again from catching up on the time of its pause.

A task's due times count from `last_run_at`, or else from `start_time` or `date_changed`. The admin's
actions, like any `update(enabled=...)`, do not note when a pause ends. So the scheduler does.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django_celery_beat.models import PeriodicTask

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime


def note_pause(task: PeriodicTask, seen: Mapping[int, PeriodicTask], changed_at: datetime) -> None:
    """Write to a task's row that its pause has begun or ended, if the row does not show that yet.

    `seen` has the rows as this scheduler last knew them, by key. `changed_at` is the time of the
    latest change to the schedule.
    """
    before = seen.get(task.pk)
    fields: dict[str, object]
    if not task.enabled and task.last_run_at is not None:
        # Most ways to disable a task do this themselves. It shows the pause to any later scheduler.
        fields = {"last_run_at": None}
    elif task.enabled and _was_paused(task, before):
        # The time of the change may come from a machine whose clock is behind.
        since = max(changed_at, task.date_changed, (before and before.last_run_at) or changed_at)
        if (task.total_run_count or task.start_time) and not task.one_off:
            fields = {"last_run_at": since}
        else:
            # django-celery-beat, too, counts the runs of a one-off task anew.
            fields = {"last_run_at": None, "date_changed": since, "total_run_count": 0}
    else:
        return
    # An edit that has come meanwhile wins, and makes the scheduler look again.
    row = PeriodicTask.objects.filter(
        pk=task.pk,
        enabled=task.enabled,
        date_changed=task.date_changed,
        last_run_at=task.last_run_at,
    )
    row.update(**fields)
    for name, value in fields.items():
        setattr(task, name, value)


def _was_paused(task: PeriodicTask, before: PeriodicTask | None) -> bool:
    if before is not None and not before.enabled:
        return True
    has_run = task.total_run_count > 0 or (before is not None and before.last_run_at is not None)
    return has_run and task.last_run_at is None
