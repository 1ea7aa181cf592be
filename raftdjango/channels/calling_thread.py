"""Reaches the thread that called `async_to_sync()`, which may be inside a transaction.

asgiref has no documented way to tell whether there is such a thread, so this module reads two of
its undocumented attributes. A system check calls `supports_asgiref()` to verify that they work.
"""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from typing import TYPE_CHECKING

from asgiref.sync import AsyncToSync, async_to_sync, sync_to_async

if TYPE_CHECKING:
    from collections.abc import Callable


def has_calling_thread() -> bool:
    """Return whether the running coroutine was started through `async_to_sync()`."""
    return (
        getattr(AsyncToSync.executors, "current", None) is not None
        or asyncio.get_running_loop() in AsyncToSync.loop_thread_executors
    )


async def in_calling_thread(function: Callable[[], bool]) -> bool:
    """Call a function in the thread that is waiting in `async_to_sync()`, or else return False.

    Without such a thread, `sync_to_async()` would use the thread that all synchronous consumers
    share, and one slow consumer would delay every message.
    """
    if not has_calling_thread():
        return False
    has_started = False

    def call() -> bool:
        nonlocal has_started
        has_started = True
        return function()

    try:
        return await sync_to_async(call)()
    except RuntimeError:
        if has_started:
            raise
        return False  # This task has outlived the `async_to_sync()` call that created it.


def supports_asgiref() -> bool:
    """Return whether `in_calling_thread()` works with the installed version of asgiref."""

    def is_reachable() -> bool:
        caller = threading.current_thread()
        return async_to_sync(in_calling_thread)(lambda: threading.current_thread() is caller)

    async def probe_asgi_server() -> bool:
        if await in_calling_thread(lambda: True):
            return False  # No thread is waiting for this coroutine.
        return await sync_to_async(is_reachable, thread_sensitive=False)()

    def probe() -> bool:
        return is_reachable() and asyncio.run(probe_asgi_server())

    # Use a new thread and context, because the caller may already be inside an event loop.
    with ThreadPoolExecutor(1) as executor:
        try:
            return executor.submit(Context().run, probe).result()
        except AttributeError:
            return False
