"""Marks each task and each message of a consumer as one unit of work.

This applies to Celery with any broker, to huey, to `django.tasks` with any backend, and to Channels
with any channel layer. Each task and message is also the origin of its commits (see
`work.py` and `origins.py` in `backends/node_client/`).
"""

from __future__ import annotations

import functools
import sys
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from importlib import import_module
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings

from raftdjango.backends.node_client import work
from raftdjango.backends.node_client.origins import Source
from raftdjango.backends.node_client.worker_waits import outlasting_outages
from raftdjango.formats.entries.origins import OriginKind

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping

HUEY_APP = "huey.contrib.djhuey"
TASKS_BACKPORT_APP = "django_tasks"

_celery_tasks: dict[int, ExitStack] = {}
"""The context of each running Celery task, keyed by the `id()` of its request."""
_django_task: ContextVar[tuple[str, ExitStack] | None] = ContextVar(
    "raftdjango_django_task", default=None
)
"""The id and the context of the running task of `django.tasks`, if it is a unit of its own."""


def mark_tasks_and_messages() -> None:
    """Hook into those of the libraries that the project uses."""
    if sys.modules.get("celery"):  # A worker imports Celery before it sets up Django.
        signals = import_module("celery.signals")
        signals.task_prerun.connect(_on_task_prerun)
        signals.task_postrun.connect(_on_task_postrun)
    if apps.is_installed(HUEY_APP):
        _mark_huey_tasks(import_module(HUEY_APP).HUEY)
    _mark_django_tasks("django.tasks")
    if apps.is_installed(TASKS_BACKPORT_APP):
        _mark_django_tasks(TASKS_BACKPORT_APP)
    if _may_use_channels():
        with suppress(ImportError, AttributeError, KeyError):
            consumers = import_module("channels.consumer")
            for consumer in (consumers.AsyncConsumer, consumers.SyncConsumer):
                consumer.dispatch = _as_message(vars(consumer)["dispatch"])


@contextmanager
def _unit(name: str, scope: Mapping[str, Any] | None = None) -> Iterator[None]:
    with work.recognized(), Source(OriginKind.TASK, name, user_holder=scope):
        yield


# -- Celery ---------------------------------------------------------------------------------------


def _on_task_prerun(task: Any, **kwargs: Any) -> None:
    if not task.request.is_eager:  # An eager task is part of the code that has called it.
        stack = _celery_tasks[id(task.request)] = ExitStack()
        stack.enter_context(_unit(task.name))
        stack.enter_context(outlasting_outages())


def _on_task_postrun(task: Any, **kwargs: Any) -> None:
    if stack := _celery_tasks.pop(id(task.request), None):
        stack.close()


# -- huey -----------------------------------------------------------------------------------------


def _mark_huey_tasks(huey: Any) -> None:
    """Wrap `execute()`, because no hook reports the end of a cancelled or interrupted task."""
    execute = huey.execute

    @functools.wraps(execute)
    def wrapper(task: Any, *args: Any, **kwargs: Any) -> Any:
        if huey.immediate:  # The task is part of the code that has called it.
            return execute(task, *args, **kwargs)
        with _unit(f"{task.__module__}.{task.name}"), outlasting_outages():
            return execute(task, *args, **kwargs)

    huey.execute = wrapper


# -- django.tasks ---------------------------------------------------------------------------------


def _mark_django_tasks(package: str) -> None:
    with suppress(ImportError, AttributeError):  # Django 5.2 has no tasks framework.
        signals = import_module(f"{package}.signals")
        signals.task_started.connect(_on_task_started)
        signals.task_finished.connect(_on_task_finished)


def _on_task_started(task_result: Any, **kwargs: Any) -> None:
    # The task may run inside a task of Celery or huey, or immediately inside a request.
    outer = work.current()
    if outer is None or outer.has_ended:
        stack = ExitStack()
        stack.enter_context(_unit(task_result.task.module_path))
        _django_task.set((task_result.id, stack))


def _on_task_finished(task_result: Any, **kwargs: Any) -> None:
    running = _django_task.get()
    if running is not None and running[0] == task_result.id:
        _django_task.set(None)
        # An asynchronous worker sends each signal in another context, which rejects the tokens.
        with suppress(ValueError):
            running[1].close()


# -- Channels -------------------------------------------------------------------------------------


def _may_use_channels() -> bool:
    return (
        "channels" in sys.modules
        or apps.is_installed("daphne")
        or bool(getattr(settings, "CHANNEL_LAYERS", None))
    )


def _as_message(dispatch: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    """Wrap a consumer's `dispatch()`."""

    @functools.wraps(dispatch, updated=())
    async def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        with _unit(f"{type(self).__module__}.{type(self).__name__}", getattr(self, "scope", None)):
            return await dispatch(self, *args, **kwargs)

    return wrapper
