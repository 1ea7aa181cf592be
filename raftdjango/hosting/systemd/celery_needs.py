"""Find the project's Celery app, and any of its tasks that the units would leave undone.

Such a gap stops a deploy. The deploy does not fill it with another scheduler or worker, because the
operator may already run one. Two schedulers would send every periodic task twice, and a queue may
rely on having a single consumer. `DEPLOY["EXTERNAL"]` lists what the operator takes care of.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings

from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

MISSING_WORKER = (
    "CELERY_BROKER_URL is set, but no worker would run the tasks, because the project's Celery app "
    "was not found. Set RAFTDJANGO['DEPLOY']['CELERY'] to the value that you pass to 'celery -A'. "
    "If you run the workers yourself, add 'worker' to the list DEPLOY['EXTERNAL']."
)
MISSING_SCHEDULER = (
    "No scheduler would send the project's periodic tasks, because only raftdjango's scheduler can "
    "run on several machines. Set CELERY_BEAT_SCHEDULER to 'raftdjango.celery.Scheduler', which "
    "works with any broker, and add 'raftdjango.celery' and 'django_celery_beat' to "
    "INSTALLED_APPS. If you run 'celery beat' yourself or don't need it, add 'beat' to the list "
    "DEPLOY['EXTERNAL']."
)
DUPLICATE_SCHEDULER = (
    "DEPLOY['PROCESSES'] runs Celery's scheduler, so every machine would send each periodic task. "
    "Remove the 'beat' command or the worker's --beat option, and set CELERY_BEAT_SCHEDULER to "
    "'raftdjango.celery.Scheduler', which gets a unit of its own."
)
MISSING_CONSUMER = (
    "The task {task} is routed to the queue {queue!r}, which no worker would consume. Add the "
    "command 'celery -A {app} worker -Q {queue} -n {queue}@%h' to DEPLOY['PROCESSES']. If you run "
    "that worker yourself, add 'queue:{queue}' to the list DEPLOY['EXTERNAL']."
)
SKIP_CHECKS_VARIABLE = "CELERY_SKIP_CHECKS"
SERVICE_MODULE = "raftdjango.celery.service"


def sends_tasks() -> bool:
    """Return whether the settings make Celery send tasks to a broker."""
    is_eager = getattr(settings, "CELERY_TASK_ALWAYS_EAGER", False)
    return bool(getattr(settings, "CELERY_BROKER_URL", "")) and not is_eager


def is_worker_command(command: Sequence[str]) -> bool:
    """Return whether a command's own process is a Celery worker."""
    return _is_celery_command(command) and "worker" in command


def _is_celery_command(command: Sequence[str]) -> bool:
    runs_module = tuple(command[1:3]) in {("-m", "celery"), ("-m", SERVICE_MODULE)}
    return runs_module or Path(command[0]).name == "celery"


class CeleryApp:
    """The app that `celery -A NAME` loads."""

    def __init__(self, name: str) -> None:
        self._name = name
        try:
            from celery.app.utils import find_app
            from celery.utils.imports import symbol_by_name

            self._app = find_app(name)
            self._scheduler = symbol_by_name(self._app.conf.beat_scheduler)
        except (ImportError, AttributeError, ValueError) as error:
            raise OperationAborted(
                f"The Celery app {name!r} or its scheduler cannot be loaded: {error}. Specify the "
                "app with DEPLOY['CELERY'] or --celery, using the same value as for celery -A."
            ) from None

    def worker_command(self, concurrency: int | str) -> list[str]:
        """Return the worker's command line for the given `DEPLOY["CELERY_CONCURRENCY"]`."""
        command = [*self._program(), "worker", "--loglevel", "INFO"]
        if isinstance(concurrency, int):
            command += ["--concurrency", str(concurrency)]
        return command

    def beat_command(self) -> list[str]:
        """Return the scheduler's command line."""
        # --skip-checks would save memory, but the modules that the checks import may declare tasks.
        return [*self._program(), "beat", "--loglevel", "INFO"]

    def _program(self) -> list[str]:
        return [sys.executable, "-m", SERVICE_MODULE, "-A", self._name]

    def has_raftdjango_scheduler(self) -> bool:
        """Return whether `celery beat` can run on every machine."""
        return any(base.__module__.startswith("raftdjango.") for base in self._scheduler.__mro__)

    def find_problems(
        self, commands: Collection[Sequence[str]], external: Collection[str]
    ) -> Iterator[str]:
        """Yield a message for each kind of task that the given commands would omit or repeat."""
        self._import_tasks()
        if any(map(self._runs_scheduler_without_lock, commands)):
            yield DUPLICATE_SCHEDULER
        if "beat" not in external and self._needs_other_scheduler():
            yield MISSING_SCHEDULER
        if "worker" in external or self._app.conf.task_always_eager:
            return
        # This must precede the routing, which adds unknown queues to those of the app.
        consumed = set(self._app.amqp.queues)
        consumed.update(*map(_selected_queues, commands))
        for queue, task in self._routed_queues().items():
            if queue not in consumed and f"queue:{queue}" not in external:
                yield MISSING_CONSUMER.format(task=task, queue=queue, app=self._name)

    def _import_tasks(self) -> None:
        """Import the task modules, which may choose queues and add periodic tasks."""
        was_set = SKIP_CHECKS_VARIABLE in os.environ
        os.environ.setdefault(SKIP_CHECKS_VARIABLE, "1")
        # A module may need the database, which does not exist before the first deploy. If it is
        # really broken, the worker fails to start and shows the error.
        with suppress(Exception):
            self._app.loader.import_default_modules()
        if not was_set:
            del os.environ[SKIP_CHECKS_VARIABLE]
        with suppress(Exception):
            self._app.finalize()

    def _runs_scheduler_without_lock(self, command: Sequence[str]) -> bool:
        beat_words = {"-B", "--beat"} if "worker" in command else {"beat"}
        if not _is_celery_command(command) or beat_words.isdisjoint(command):
            return False
        option = re.search(r" (?:-S ?|--scheduler[ =])(\S+)", " ".join(command))
        scheduler = option[1] if option else self._scheduler.__module__
        # Another scheduler may have a lock. "django" is django-celery-beat's alias.
        return scheduler.partition(".")[0] in {"celery", "django", "django_celery_beat"}

    def _needs_other_scheduler(self) -> bool:
        return not self.has_raftdjango_scheduler() and (
            self._scheduler.__module__ != "celery.beat"
            or bool(self._app.conf.beat_schedule)
            or apps.is_installed("django_celery_beat")
        )

    def _routed_queues(self) -> dict[str, str]:
        """Return the name of one task for each queue that the configuration sends tasks to."""
        calls: list[tuple[str, Any]] = [
            (name, getattr(task, "queue", None))
            for name, task in self._app.tasks.items()
            # Every app has Celery's built-in tasks, even if it never sends them.
            if not name.startswith("celery.")
        ]
        for entry in self._app.conf.beat_schedule.values():
            options = entry.get("options") or {}
            if queue := options.get("queue"):
                calls.append((entry.get("task"), queue))
        tasks = {}
        for name, queue in calls:
            with suppress(Exception):  # A router may need the arguments of a real call.
                route = self._app.amqp.router.route({"queue": queue} if queue else {}, name)
                # A broadcast queue has a random name, and is configured under its alias.
                if not route["queue"].alias:
                    tasks[route["queue"].name] = name
        return tasks


def _selected_queues(command: Sequence[str]) -> list[str]:
    values = re.findall(r" (?:-Q ?|--queues[ =])(\S+)", " ".join(command))
    return [queue for value in values for queue in value.split(",")]


def find_celery_app(package: str, directory: Path) -> str:
    """Return the value for `celery -A`, or an empty string unless there is exactly one app.

    `package` is the package that contains the settings, and `directory` contains manage.py.
    """
    # Celery finds PACKAGE/celery.py by itself, even if the project never imports that module.
    for path in getattr(sys.modules.get(package), "__path__", ()):
        if Path(path, "celery.py").exists():
            return package
    names = _loaded_apps(package, directory)
    return names[0] if len(names) == 1 else ""


def _loaded_apps(package: str, directory: Path) -> list[str]:
    """Return one name of the form MODULE:ATTRIBUTE for each app in the project's modules."""
    if "celery" not in sys.modules:
        return []
    from celery import Celery

    names: dict[int, str] = {}
    # A module moves to the end of `sys.modules` when its import completes. So the module that
    # defines an app precedes those that import it, which may need Django to be set up.
    for module_name, module in list(sys.modules.items()):
        attributes = dict(getattr(module, "__dict__", {}))
        if module_name.partition(".")[0] == package or _is_inside(attributes, directory):
            for name, value in attributes.items():
                # Unlike `isinstance()`, this does not evaluate lazy objects such as `current_app`.
                if issubclass(type(value), Celery):
                    names.setdefault(id(value), f"{module_name}:{name}")
    return list(names.values())


def _is_inside(module_attributes: dict[str, Any], directory: Path) -> bool:
    file = Path(module_attributes.get("__file__") or "")
    return file.is_relative_to(directory) and "site-packages" not in file.parts
