"""Stops a periodic task when the settings no longer define it.

The scheduler copies the entries of `beat_schedule` to `PeriodicTask` rows, which look the same as
the rows that an operator or the project's code has created. To tell them apart, a note is added to
the description of each copied row. Rows without a note are never changed.

* The description is the only field that earlier releases and django-celery-beat's own scheduler
  leave alone, and the admin shows it to the operator.
* The note contains the task's name, so it does not apply to a copy that "Save as new" has made.
* A removed task is disabled rather than deleted, because its entry can return: after a rollback,
  or when a scheduler with the old code takes over during a deploy. The task is then enabled again,
  but only if it was disabled for this reason. A task that an operator has paused, or that is
  disabled in a staging copy, stays disabled.
* The nightly tasks of releases up to 0.9 are disabled even without a note, which the rows in an
  older backup don't have. No worker could run those tasks.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db import transaction
from django.db.models import Q
from django.utils import timezone
from django_celery_beat.models import PeriodicTask, PeriodicTasks

from raftdjango.formats.system_tables.former_tasks import FORMER_BACKUP_TASK, FORMER_NIGHTLY_TASKS

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftdjango.locks import HeldLock

logger = logging.getLogger("raftdjango.celery")

# These texts are stored in the database, so they must never be reworded or translated.
NOTE_PREFIX = "raftdjango: The settings "
DEFINED = NOTE_PREFIX + 'define "{}". If you remove it there, it is disabled here.'
REMOVED = NOTE_PREFIX + 'no longer define "{}", so it was disabled.'


def own_description(task: PeriodicTask) -> str:
    """Return a task's description without the note."""
    description: str = task.description
    for note in (DEFINED, REMOVED):
        description = description.replace(note.format(task.name), "")
    return description.strip()


def follow_settings(names: Collection[str], lock: HeldLock) -> None:
    """Update the notes and `enabled`, given the names of the tasks that the settings define."""
    if not _find_changes(names):
        return
    with transaction.atomic(using=lock.using):
        for task, fields in _find_changes(names):
            # Unlike `save()`, this keeps `date_changed`, from which the first run is calculated.
            PeriodicTask.objects.filter(pk=task.pk).update(**fields)
            if "enabled" in fields:
                PeriodicTasks.update_changed()
                log = partial(_log, task, is_enabled=fields["enabled"])
                transaction.on_commit(log, using=lock.using)
        # A scheduler with older code may have been replaced in the meantime.
        lock.confirm()


def _find_changes(names: Collection[str]) -> list[tuple[PeriodicTask, dict[str, Any]]]:
    tasks = PeriodicTask.objects.filter(
        Q(name__in=names) | Q(description__contains=NOTE_PREFIX) | Q(task__in=FORMER_NIGHTLY_TASKS)
    )
    changes = [
        (task, _changes_if_defined(task) if task.name in names else _changes_if_undefined(task))
        for task in tasks
    ]
    return [(task, fields) for task, fields in changes if fields]


def _changes_if_defined(task: PeriodicTask) -> dict[str, Any]:
    if _has_note(task, DEFINED):
        return {}
    fields: dict[str, Any] = {"description": _with_note(task, DEFINED)}
    if _has_note(task, REMOVED) and not task.enabled:
        fields |= {"enabled": True, "date_changed": timezone.now()}
    return fields


def _changes_if_undefined(task: PeriodicTask) -> dict[str, Any]:
    if task.enabled and (_has_note(task, DEFINED) or task.task in FORMER_NIGHTLY_TASKS):
        # Without `last_run_at`, a task does not catch up on its missed runs when it is enabled.
        return {"description": _with_note(task, REMOVED), "enabled": False, "last_run_at": None}
    if _has_note(task, REMOVED if task.enabled else DEFINED):
        # The operator has enabled or disabled this task, and manages it from now on.
        return {"description": own_description(task)}
    return {}


def _has_note(task: PeriodicTask, note: str) -> bool:
    return note.format(task.name) in task.description


def _with_note(task: PeriodicTask, note: str) -> str:
    return f"{own_description(task)}\n\n{note.format(task.name)}".strip()


def _log(task: PeriodicTask, *, is_enabled: bool) -> None:
    if is_enabled:
        logger.info("The periodic task %s is in the settings again, so it was enabled.", task.name)
    elif task.task == FORMER_BACKUP_TASK:
        logger.error(
            "The periodic task %s was disabled, because Celery no longer makes backups. Set "
            "RAFTDJANGO['BACKUPS'] to keep making daily backups.",
            task.name,
        )
    elif task.task not in FORMER_NIGHTLY_TASKS:
        logger.warning(
            "The periodic task %s is no longer in the settings, so it was disabled. To keep "
            "running it, enable it in the admin.",
            task.name,
        )
