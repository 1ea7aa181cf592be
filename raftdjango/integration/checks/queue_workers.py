"""System checks for django-tasks-db, django-q2 and huey."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.checks import CheckMessage, Tags
from django.utils.module_loading import import_string

from raftdjango.integration.checks.backend_classes import extends
from raftdjango.integration.checks.lenient_settings import has_several_machines
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.settings import queue_workers
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.settings.namespace import Namespace

HUEY = f"{queue_workers.HUEY_APP}.HUEY"
LOCAL_HUEY_STORAGES = ("huey.storage.Sqlite", "huey.storage.CySqlite", "huey.storage.File")


@register_by_level(Tags.compatibility)
def check_queue_workers(**kwargs: Any) -> list[CheckMessage]:
    """Report tasks that would never run (W114), or that would be lost (W115, W125)."""
    values = {name: getattr(settings, name, {}) for name in queue_workers.SETTINGS}
    messages: list[CheckMessage] = []
    for check in (_check_workers, _check_database_backends, _check_huey_storage):
        # The deploy or the worker reports invalid settings. huey does so by exiting.
        with suppress(Exception, SystemExit):
            messages += check(values)
    return messages


def _check_workers(values: Namespace) -> Iterator[CheckMessage]:
    if not deploy_settings().is_set:
        return
    for worker in queue_workers.missing_workers(values):
        yield error(
            "W114",
            f"{worker.setting} has a queue without a worker, so its tasks would never run.",
            f"Add {worker.name!r}: {worker.command!r} to the argument 'processes' of "
            "configure_production(), or to DEPLOY['PROCESSES']. If you run the workers in another "
            "way, add 'worker' to the list DEPLOY['EXTERNAL'].",
        )


def _check_database_backends(values: Namespace) -> Iterator[CheckMessage]:
    for alias in queue_workers.database_backends(values):
        yield warning(
            "W125",
            f"TASKS[{alias!r}] does not recover from a crash. If a worker or its machine dies "
            "during a task, the task keeps the status RUNNING, never runs again, and causes no "
            "alert.",
            "With Django 6.0 or newer, raftdjango's own backend runs such a task again (see "
            f"'{help_command('guides/task-queues')}'). If you accept the risk, you can silence "
            "this check.",
        )


def _check_huey_storage(values: Namespace) -> Iterator[CheckMessage]:
    if not (has_several_machines() and queue_workers.queues_huey_tasks(values)):
        return
    if extends(type(import_string(HUEY).storage), *LOCAL_HUEY_STORAGES):
        yield error(
            "W115",
            "huey keeps its queue in a local file, which is neither replicated nor backed up. "
            "Tasks, results and locks exist only on the machine that created them, and are lost "
            "with that machine.",
            "Use RedisHuey with a server that all machines share, or queue tasks in the cluster "
            f"with django.tasks or Celery (see '{help_command('guides/task-queues')}'). If you use "
            "neither results nor locks, and may lose a waiting task, you can silence this check.",
        )
