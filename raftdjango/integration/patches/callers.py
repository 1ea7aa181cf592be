"""Patches that track which request, management command or task is currently running."""

from __future__ import annotations

import functools
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from raftdjango.backends.node_client.callers import current_caller
from raftdjango.backends.node_client.worker_waits import outlasting_outages

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from django.core.handlers.base import BaseHandler
    from django.core.management.base import BaseCommand
    from django.http import HttpRequest

WORKER_COMMANDS = ("db_worker", "run_huey", "runworker")
"""The workers of django-tasks-db, huey and Channels, which import the project's tasks or poll."""


def track_request(get_response: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `BaseHandler.get_response()` to record the request as the current caller."""

    @functools.wraps(get_response)
    def wrapper(self: BaseHandler, request: HttpRequest) -> Any:
        token = current_caller.set(request)
        try:
            return get_response(self, request)
        finally:
            current_caller.reset(token)

    return wrapper


def track_async_request(get_response: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
    """Wrap `BaseHandler.get_response_async()` to record the request as the current caller."""

    @functools.wraps(get_response)
    async def wrapper(self: BaseHandler, request: HttpRequest) -> Any:
        token = current_caller.set(request)
        try:
            return await get_response(self, request)
        finally:
            current_caller.reset(token)

    return wrapper


def track_command(execute: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `BaseCommand.execute()` to record the command as the current caller.

    A failed read would end a worker, so a worker's command also waits through an outage.
    """

    @functools.wraps(execute)
    def wrapper(self: BaseCommand, /, *args: Any, **options: Any) -> Any:
        name = type(self).__module__.rpartition(".")[2]
        token = current_caller.set(f"command {name}")
        try:
            with outlasting_outages() if name in WORKER_COMMANDS else nullcontext():
                return execute(self, *args, **options)
        finally:
            current_caller.reset(token)

    return wrapper


_outer_callers: ContextVar[tuple[HttpRequest | str | None, ...]] = ContextVar(
    "raftdjango_around_tasks", default=()
)
"""Stack of previous callers. The last item is restored when a `django.tasks` task finishes."""


def _on_task_started(task_result: Any, **kwargs: Any) -> None:
    _outer_callers.set((*_outer_callers.get(), current_caller.get()))
    current_caller.set(f"task {task_result.task.module_path}")


def _on_task_finished(**kwargs: Any) -> None:
    if outer_callers := _outer_callers.get():
        current_caller.set(outer_callers[-1])
        _outer_callers.set(outer_callers[:-1])


with suppress(ImportError):  # The tasks framework was added in Django 6.0.
    from django.tasks import signals  # type: ignore[import-not-found,import-untyped,unused-ignore]

    signals.task_started.connect(_on_task_started)
    signals.task_finished.connect(_on_task_finished)
