"""System checks for Celery and other task queues. They don't need the app `raftdjango.celery`."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Tags
from django.utils.module_loading import import_string

from raftdjango.conf import SERVER_CHECKS
from raftdjango.integration.checks.backend_classes import extends
from raftdjango.integration.checks.lenient_settings import has_several_machines
from raftdjango.integration.checks.messages import configure_hint, error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.integration.checks.servers import find_server
from raftdjango.settings import queue_workers
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.manual import help_command, see_help

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.settings.namespace import Namespace

CONNECTIONS = ("broker_url", "broker_read_url", "broker_write_url", "result_backend")
OPTIONS = (*CONNECTIONS, "beat_schedule", "beat_scheduler", "task_always_eager")
LOCAL_SCHEMES = ("memory", "file", "filesystem", "sqlite")
DEFAULT_SCHEDULER = "celery.beat:PersistentScheduler"
HINT = f"{configure_hint('celery=True')} {see_help('guides/celery')}"

HUEY = f"{queue_workers.HUEY_APP}.HUEY"
LOCAL_HUEY_STORAGES = ("huey.storage.Sqlite", "huey.storage.CySqlite", "huey.storage.File")


@register_by_level(Tags.compatibility, SERVER_CHECKS)
def check_task_queues(**kwargs: Any) -> list[CheckMessage]:
    """Report tasks that depend on one machine (W107, W109, W110)."""
    if not has_several_machines():
        return []
    options = _celery_options()
    return [*_check_connections(options), *_check_scheduler(options)]


def _celery_options() -> dict[str, Any]:
    """Return the options of the project's Celery app, or the settings if no app is loaded."""
    # Don't import Celery into a project that doesn't use it.
    if celery := sys.modules.get("celery"):
        with suppress(Exception):  # Celery reports an invalid configuration when it starts.
            if celery.current_app.main != "default":  # Celery's placeholder for a missing app.
                options = {name: getattr(celery.current_app.conf, name) for name in OPTIONS}
                options["broker_url"] = (
                    options["broker_url"] or options["broker_write_url"] or "amqp://"
                )
                return options
    options = {name: getattr(settings, f"CELERY_{name.upper()}", None) for name in OPTIONS}
    for name in CONNECTIONS:
        options[name] = os.environ.get(f"CELERY_{name.upper()}", options[name])
    return options


def _check_connections(options: dict[str, Any]) -> Iterator[CheckMessage]:
    if options["task_always_eager"]:
        return
    for name in CONNECTIONS:
        url = options[name]
        if name in ("broker_read_url", "broker_write_url") and url == options["broker_url"]:
            continue
        scheme = str(url).partition("://")[0]
        if server := find_server(f"Celery's {name}", [scheme], url, HINT):
            yield from server.check()
        elif scheme.rpartition("+")[2] in LOCAL_SCHEMES:
            yield error(
                "W109",
                f"Celery's {name} stores its data in memory or in local files, which the other "
                "machines cannot read.",
                HINT,
            )


def _check_scheduler(options: dict[str, Any]) -> Iterator[CheckMessage]:
    scheduler = options["beat_scheduler"] or DEFAULT_SCHEDULER
    is_used = (
        scheduler != DEFAULT_SCHEDULER
        or options["beat_schedule"]
        or apps.is_installed("django_celery_beat")
    )
    if is_used and not extends(scheduler, "raftdjango.celery."):
        yield warning(
            "W110",
            "Celery's beat_scheduler is not raftdjango's scheduler. If it runs on one machine, "
            "periodic tasks stop when that machine fails. If it runs on several, each task may "
            "be sent several times.",
            f"{HINT} To keep your broker, set its URL after that call.",
        )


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
