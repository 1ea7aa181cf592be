"""Event loops that run only under a test's control."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from tests.support.waiting import TIMEOUT_S


def finish(work):
    """Run the `loop` fixture until a coroutine or task finishes, and return its result."""
    task = asyncio.ensure_future(work)
    assert task.get_loop().run(task.done, TIMEOUT_S), "it does not end"
    return task.result()


class Loop:
    """A fake event loop that queues callbacks from any thread until the test calls `run()`."""

    def __init__(self) -> None:
        self.posted: list[tuple[Callable[..., Any], tuple[Any, ...]]] = []
        self.closed = False

    def call_soon(self, callback: Callable[..., Any], *arguments: Any) -> None:
        self.posted.append((callback, arguments))

    def call_soon_threadsafe(self, callback: Callable[..., Any], *arguments: Any) -> None:
        if self.closed:
            raise RuntimeError("closed")
        self.posted.append((callback, arguments))

    def run(self) -> None:
        """Run one iteration. Callbacks scheduled during it wait for the next iteration."""
        posted, self.posted = self.posted, []
        for callback, arguments in posted:
            callback(*arguments)


class Clock:
    """Replaces the `time` module with a clock that the test advances."""

    def __init__(self) -> None:
        self.time = 100.0

    def monotonic(self) -> float:
        return self.time
