"""Keeps a forked child from waiting for a thread that exists only in its parent.

`fork()` copies every lock in its current state, but copies only the calling thread. A lock that
another thread was holding therefore stays locked in the child forever. Applications may fork at any
time, so every lock that a child can reach needs one of these protections:

* `PerProcess` gives the child a new lock, or a new object that contains locks. Prefer this class.
* `fork_barrier()` delays the fork until a background thread has finished a step.
* `backends/sqlite3/forking.py` discards the child's database connections, including their locks.

`tests/raftdjango/utils/test_forks.py` requires an explanation for each lock that uses neither
of the first two protections.
"""

from __future__ import annotations

import os
import threading
from contextlib import ExitStack
from typing import TYPE_CHECKING, Generic, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

_fork_depth = 0
_barriers: list[threading.RLock] = []


class PerProcess(Generic[T]):
    """A value that each process creates for itself on first use.

    A child keeps a reference to its parent's value, because a finalizer could wait for an inherited
    lock, or could flush a buffer into a pipe that the parent still uses.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[tuple[int, int], T] = {}

    def get(self) -> T:
        """Return this process's value. All threads get the same value, even if they race."""
        # The process id reveals a fork by C code that skips Python's fork hooks. The depth
        # distinguishes a process that has been given the id of an ancestor that has exited.
        process = (os.getpid(), _fork_depth)
        if process not in self._values:
            self._values.setdefault(process, self._create())
        return self._values[process]


def fork_barrier() -> threading.RLock:
    """Return a new lock that prevents other threads from forking while it is held.

    Call this function only at import time, because a barrier is never removed. To avoid a deadlock,
    a thread must not acquire one barrier while it holds another, except for `innermost_barrier`.
    """
    barrier = threading.RLock()
    _barriers.append(barrier)
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(
            before=barrier.acquire, after_in_parent=barrier.release, after_in_child=barrier.release
        )
    return barrier


innermost_barrier = fork_barrier()
"""A fork acquires this barrier last, because it was created first. A thread may therefore acquire
it while holding another barrier, but must acquire no other lock while holding this one."""


def acquire_barriers() -> ExitStack:
    """Acquire all barriers, and return a stack that releases them.

    A fork hook must call this function before it acquires a lock that a barrier's holder may need.
    """
    with ExitStack() as stack:
        for barrier in reversed(_barriers):  # Python runs the `before` hooks in this order too.
            stack.enter_context(barrier)
        return stack.pop_all()


def _count_fork() -> None:
    global _fork_depth
    _fork_depth += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)
