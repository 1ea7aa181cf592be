"""Patches Django to say which request, command or task it runs."""

from __future__ import annotations

import functools
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from raftdjango.client.callers import current_caller

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from django.core.handlers.base import BaseHandler
    from django.core.management.base import BaseCommand
    from django.http import HttpRequest


def in_request(get_response: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `BaseHandler.get_response`."""

    @functools.wraps(get_response)
    def named(self: BaseHandler, request: HttpRequest) -> Any:
        outer = current_caller.set(request)
        try:
            return get_response(self, request)
        finally:
            current_caller.reset(outer)

    return named


def in_async_request(get_response: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
    """Wrap `BaseHandler.get_response_async`."""

    @functools.wraps(get_response)
    async def named(self: BaseHandler, request: HttpRequest) -> Any:
        outer = current_caller.set(request)
        try:
            return await get_response(self, request)
        finally:
            current_caller.reset(outer)

    return named


def in_command(execute: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `BaseCommand.execute`."""

    @functools.wraps(execute)
    def named(self: BaseCommand, /, *args: Any, **options: Any) -> Any:
        outer = current_caller.set(f"command {type(self).__module__.rpartition('.')[2]}")
        try:
            return execute(self, *args, **options)
        finally:
            current_caller.reset(outer)

    return named


_around_tasks: ContextVar[tuple[HttpRequest | str | None, ...]] = ContextVar(
    "raftdjango_around_tasks", default=()
)
"""What was running when each unfinished task of Django's own framework began."""


def _on_task_started(task_result: Any, **kwargs: Any) -> None:
    _around_tasks.set((*_around_tasks.get(), current_caller.get()))
    current_caller.set(f"task {task_result.task.module_path}")


def _on_task_finished(**kwargs: Any) -> None:
    if around := _around_tasks.get():
        current_caller.set(around[-1])
        _around_tasks.set(around[:-1])


with suppress(ImportError):  # Django has tasks since 6.0.
    from django.tasks import signals  # type: ignore[import-not-found,import-untyped,unused-ignore]

    signals.task_started.connect(_on_task_started)
    signals.task_finished.connect(_on_task_finished)
