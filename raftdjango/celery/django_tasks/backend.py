"""The class that the setting `TASKS` names.

Django creates the backend as soon as a module defines a task, which can be before the apps are
loaded. The methods therefore import the modules that use models only when they need them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from uuid import uuid4

from celery import current_app
from celery.signals import celeryd_init
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.tasks import DEFAULT_TASK_QUEUE_NAME, TaskResult, TaskResultStatus, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.signals import task_enqueued
from django.utils import timezone

from raftdjango.celery.broker import broker_alias
from raftdjango.utils.manual import see_help

if TYPE_CHECKING:
    from django.core.checks import CheckMessage
    from django.tasks import Task

REQUIRED_APPS = ("raftdjango.celery", "django_celery_results")
SETUP_HINT = (
    "Create the project's Celery app, import it in the project's __init__.py, and pass celery=True "
    f"to configure(). {see_help('guides/task-queues')}"
)


class TaskBackend(BaseTaskBackend):
    """Runs each task at least once, in the Celery workers of the cluster."""

    supports_async_task = True
    supports_defer = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        # To Django, an empty list allows every name. No worker would consume such a queue.
        self.queues = self.queues or {DEFAULT_TASK_QUEUE_NAME}

    def enqueue(self, task: Task[Any, Any], args: Any, kwargs: Any) -> TaskResult[Any, Any]:
        """Queue a task. Inside `atomic()`, the task is queued only if the transaction commits."""
        self.validate_task(task)
        self._require_setup()
        from raftdjango.celery.django_tasks import messages

        result: TaskResult[Any, Any] = TaskResult(
            task=task,
            id=str(uuid4()),
            status=TaskResultStatus.READY,
            enqueued_at=timezone.now(),
            started_at=None,
            last_attempted_at=None,
            finished_at=None,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )
        messages.send(result)
        task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult[Any, Any]:
        """Return a task's result, or raise `TaskResultDoesNotExist`."""
        self._require_setup()
        from raftdjango.celery.django_tasks import messages

        return messages.look_up(result_id)

    def check(self, **kwargs: Any) -> list[CheckMessage]:
        """Warn if Celery does not use the cluster as its broker (W087)."""
        from raftdjango.integration.checks.messages import warning

        problem = self._find_setup_problem()
        return [warning("W087", problem, SETUP_HINT)] if problem else []

    def _require_setup(self) -> None:
        if problem := self._find_setup_problem():
            raise ImproperlyConfigured(f"{problem} {SETUP_HINT}")

    def _find_setup_problem(self) -> str | None:
        has_broker = broker_alias() is not None or current_app.conf.task_always_eager
        if has_broker and all(map(apps.is_installed, REQUIRED_APPS)):
            return None
        return (
            f"TASKS[{self.alias!r}] cannot queue tasks, because the project has no Celery app that "
            "uses the cluster as its broker and for its results."
        )


@celeryd_init.connect
def prepare_worker(instance: Any, **kwargs: Any) -> None:
    """Make a worker run Django's tasks, from all queues unless its command line selects some."""
    backends = [backend for backend in task_backends.all() if isinstance(backend, TaskBackend)]
    if not backends:
        return
    import raftdjango.celery.django_tasks.running  # noqa: F401

    # Celery applies --queues and --exclude-queues after this signal, so they take precedence.
    queues = instance.app.amqp.queues
    for backend in backends:
        for name in sorted(backend.queues - queues.keys()):
            queues.select_add(queues.new_missing(name))
