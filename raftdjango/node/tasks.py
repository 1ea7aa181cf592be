"""What the raftnode's coroutines are made of: threads for slow work, timers, waits and back-off.

The write path uses callbacks instead, since a task costs a write more than its bookkeeping does.
"""

from __future__ import annotations

import asyncio
import math
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterator

T = TypeVar("T")


class Stopped(Exception):
    """The work was given up, because the raftnode stops or its group is closed."""


class Tasks:
    """Tasks that end together. The event loop itself keeps only weak references to tasks."""

    def __init__(self) -> None:
        self._tasks: dict[asyncio.Task[Any], None] = {}  # Ordered, so a simulation repeats.
        self.is_closed = False
        """Threads look at this, to give up work whose result nobody awaits any more."""

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine until it ends or until `close`. The event loop logs its error."""
        task = asyncio.ensure_future(work)
        self._tasks[task] = None
        task.add_done_callback(self._on_done)
        if self.is_closed:
            task.cancel()
        return task

    def check(self) -> None:
        """Raise `Stopped` after `close`. Any thread may call this."""
        if self.is_closed:
            raise Stopped("this node is being stopped")

    async def close(self) -> None:
        """Cancel all tasks, and wait until they have ended."""
        self.is_closed = True
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled():
            task.result()


async def offload(work: Callable[..., T], *arguments: object) -> T:
    """Run blocking work in a thread of its own. If this is cancelled, the thread is left behind.

    The event loop's executor would not do: a silent name server or storage would fill it, and
    SQLite's integrity check would delay the end of the process.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def settle(how: Callable[[Any], None], outcome: object) -> None:
        if not future.cancelled():
            how(outcome)

    def run() -> None:
        try:
            post(loop, settle, future.set_result, work(*arguments))
        except Exception as error:
            post(loop, settle, future.set_exception, error)

    threading.Thread(target=run, name="raft-offload", daemon=True).start()
    return await future


def post(loop: asyncio.AbstractEventLoop, call: Callable[..., object], *arguments: object) -> None:
    """From another thread, have the event loop call a function."""
    with suppress(RuntimeError):  # The raftnode has ended without waiting for the thread.
        loop.call_soon_threadsafe(call, *arguments)


async def every(period_s: float, work: Callable[[], object]) -> None:
    """Call `work` now and then once in each period, also after an error, until cancelled."""
    loop = asyncio.get_running_loop()
    timer: asyncio.Handle

    def tick() -> None:
        nonlocal timer
        timer = loop.call_at(next_tick(loop, period_s), tick)
        work()

    timer = loop.call_soon(tick)
    try:
        await loop.create_future()
    finally:
        timer.cancel()


def next_tick(loop: asyncio.AbstractEventLoop, period_s: float) -> float:
    """Return the next multiple of a period. All timers use these, so an idle node wakes seldom."""
    # The extra tenth allows for a timer that fired early by the clock's resolution.
    return int(loop.time() / period_s + 1.1) * period_s


async def until(
    condition: Callable[[], object], timeout_s: float = math.inf, *, pause_s: float = 0.01
) -> bool:
    """Wait until the condition is true, and return False if the timeout comes first."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while not condition():
        if loop.time() >= deadline:
            return False
        await asyncio.sleep(pause_s)
    return True


async def wait_for(event: asyncio.Event, timeout_s: float) -> bool:
    """Wait until the event is set, and return False if the timeout comes first."""
    # Not `asyncio.wait_for`: in Python 3.11 it drops a cancellation that comes with the event.
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


async def unless(event: asyncio.Event, work: Awaitable[T]) -> T:
    """Return the result of `work`. If the event is set first, cancel it and raise `Stopped`."""
    task, waiting = asyncio.ensure_future(work), asyncio.ensure_future(event.wait())
    try:
        if not event.is_set():
            await asyncio.wait([task, waiting], return_when=asyncio.FIRST_COMPLETED)
    finally:
        waiting.cancel()
        if task.cancel():
            await asyncio.wait([task])
    if task.cancelled():
        raise Stopped
    return task.result()


def back_off(first_s: float, longest_s: float) -> Iterator[float]:
    """Yield pauses between attempts, each twice as long as the one before, up to a limit."""
    while True:
        yield min(first_s, longest_s)
        first_s = min(2 * first_s, longest_s)
