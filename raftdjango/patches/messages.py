"""Marks each task and each message of a consumer as one unit of work (see `client/work.py`).

This applies to Celery with any broker, to huey, and to Channels with any channel layer. Each task
and message is also numbered like a request, so that `history` keeps their writes apart.
"""

from __future__ import annotations

import functools
import sys
from contextlib import ExitStack, suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings

from raftdjango.client import work
from raftdjango.client.ids import numbering_request

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

HUEY_APP = "huey.contrib.djhuey"

_running_tasks: dict[int, ExitStack] = {}
"""The context of each running task, keyed by the `id()` of an object for that execution."""


def mark_tasks_and_messages() -> None:
    """Hook into those of the libraries that the project uses."""
    if sys.modules.get("celery"):  # A worker imports Celery before it sets up Django.
        signals = import_module("celery.signals")
        signals.task_prerun.connect(_on_task_prerun)
        signals.task_postrun.connect(_on_task_postrun)
    if apps.is_installed(HUEY_APP):
        import_module(HUEY_APP).pre_execute(__name__)(_before_huey_task)
        import_module(HUEY_APP).post_execute(__name__)(_after_huey_task)
    if _may_use_channels():
        with suppress(ImportError, AttributeError):
            consumer = import_module("channels.consumer").AsyncConsumer
            consumer.dispatch = _as_message(consumer.dispatch)


def _may_use_channels() -> bool:
    return (
        "channels" in sys.modules
        or apps.is_installed("daphne")
        or bool(getattr(settings, "CHANNEL_LAYERS", None))
    )


def _on_task_prerun(task: Any, **kwargs: Any) -> None:
    if not task.request.is_eager:  # An eager task is part of the code that has called it.
        _begin_task(task.request)


def _on_task_postrun(task: Any, **kwargs: Any) -> None:
    _end_task(task.request)


def _before_huey_task(task: Any) -> None:
    if not import_module(HUEY_APP).HUEY.immediate:
        _begin_task(task)


def _after_huey_task(task: Any, *args: Any) -> None:
    _end_task(task)


def _begin_task(execution: object) -> None:
    stack = _running_tasks[id(execution)] = ExitStack()
    stack.enter_context(work.recognized())
    stack.enter_context(numbering_request())


def _end_task(execution: object) -> None:
    if stack := _running_tasks.pop(id(execution), None):
        stack.close()


def _as_message(dispatch: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    """Wrap `AsyncConsumer.dispatch()`. A `SyncConsumer` handles each message in a single call."""

    @functools.wraps(dispatch)
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        with work.recognized(), numbering_request():
            return await dispatch(*args, **kwargs)

    return wrapper
