"""Detects code whose waits would block an asyncio event loop.

When async code sends a task or calls the cache, the loop waits for a helper thread, which may need
the write lock. If the lock's holder is waiting for that loop, the three are deadlocked.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, NamedTuple

from asgiref.sync import AsyncToSync, SyncToAsync

if TYPE_CHECKING:
    from collections.abc import Iterator

DEADLOCK_S = 1.0
"""How long a loop must be blocked to count as deadlocked. A call that needs no lock ends sooner."""


class _BlockedLoop(NamedTuple):
    since: float
    owner_id: int | None
    """The thread for which `async_to_sync()` has made the loop, or None for a server's loop."""


_is_blocking = ContextVar("raftdjango_is_blocking_event_loop", default=False)
_blocked_loop_by_thread_id: dict[int, _BlockedLoop] = {}


def in_event_loop() -> bool:
    """Return whether this thread is running an event loop."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


@contextmanager
def blocking_event_loop() -> Iterator[None]:
    """Mark a block in which an event loop waits for a thread that has a copy of its context."""
    executor = AsyncToSync.loop_thread_executors.get(asyncio.get_running_loop())
    owner = getattr(executor, "_work_thread", None)
    thread_id = threading.get_ident()
    token = _is_blocking.set(True)
    try:
        _blocked_loop_by_thread_id[thread_id] = _BlockedLoop(
            time.monotonic(), owner and owner.ident
        )
        yield
    finally:
        _blocked_loop_by_thread_id.pop(thread_id, None)
        _is_blocking.reset(token)


def is_blocking_event_loop() -> bool:
    """Return whether an event loop cannot continue until the caller has finished."""
    return _is_blocking.get() or in_event_loop()


def waits_for_blocked_loop(thread_id: int) -> bool:
    """Return whether a thread cannot continue until a loop's helper thread has finished."""
    for loop_thread_id, loop in _blocked_loop_by_thread_id.copy().items():
        if time.monotonic() - loop.since < DEADLOCK_S:
            continue
        if loop_thread_id == thread_id:
            return True  # The thread has called `asyncio.run()`.
        if loop.owner_id in {None, thread_id} and _waits_in_async_to_sync(thread_id):
            return True
    return False


def _waits_in_async_to_sync(thread_id: int) -> bool:
    # A thread in `async_to_sync()` also runs the coroutine's `sync_to_async()` calls, such as a
    # whole view. It is not waiting for the loop then.
    frame = sys._current_frames().get(thread_id)
    while frame is not None and frame.f_code is not SyncToAsync.thread_handler.__code__:
        if frame.f_code is AsyncToSync.__call__.__code__:
            return True
        frame = frame.f_back
    return False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_blocked_loop_by_thread_id.clear)
