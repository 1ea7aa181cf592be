"""Lets one thread of a process at a time ask for the write lock, while the others sleep in order.

A request in the leader's queue is polled four times a second, through the application process, its
raftnode and the leader. Hundreds of such requests would leave no CPU time for the lock's holder.

A thread leaves this queue as soon as it has a response. The thread at the front therefore waits
only for the leader, and the holder always learns that the lock is wanted. A thread that others may
be waiting for must not join the queue at all (see `WriteLock._may_block_others`).

The queue has no mutex, because a signal handler could deadlock on it. Each list operation is
atomic, and waking a thread twice is harmless.
"""

from __future__ import annotations

import math
import threading
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Iterator

REQUESTERS_MAX = 1
"""Number of threads that may ask at once. The next one asks while the first holds the lock."""
LONG_SLEEP_S = 3.0
LATE_REQUESTERS_MAX = 4
"""The same limit for threads that have slept for `LONG_SLEEP_S`.

If transactions are slow, newer requests of other processes would keep overtaking those threads. The
first thread may also be stuck, for example in a signal handler.
"""


class _Waiter:
    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self.requesters_max = REQUESTERS_MAX
        self._alarm = threading.Lock()
        self._alarm.acquire()

    def sleep(self, timeout_s: float) -> None:
        self._alarm.acquire(timeout=min(max(self.deadline - time.monotonic(), 0), timeout_s))

    def wake(self) -> None:
        with suppress(RuntimeError):  # The thread has already been woken.
            self._alarm.release()


class LockQueue:
    """The threads of this process that are waiting for one database's write lock."""

    def __init__(self) -> None:
        self._waiters: list[_Waiter] = []
        self._outage = -math.inf, ""

    @property
    def sleeper_count(self) -> int:
        """The number of waiting threads that the raftnode does not know about."""
        front = self._waiters[:LATE_REQUESTERS_MAX]
        requesters = sum(position < waiter.requesters_max for position, waiter in enumerate(front))
        return max(len(self._waiters) - requesters, 0)

    @contextmanager
    def turn(self, deadline: float) -> Iterator[None]:
        """Sleep until this thread may ask for the lock, or until the deadline."""
        # An exception from a signal handler can keep a thread from leaving the queue.
        for earlier in self._waiters[:REQUESTERS_MAX]:
            if earlier.deadline < time.monotonic():
                self._remove(earlier)
        waiter = _Waiter(deadline)
        try:
            self._waiters.append(waiter)
            if waiter not in self._waiters[:REQUESTERS_MAX]:
                waiter.sleep(LONG_SLEEP_S)
                waiter.requesters_max = LATE_REQUESTERS_MAX
                if waiter not in self._waiters[:LATE_REQUESTERS_MAX]:
                    waiter.sleep(threading.TIMEOUT_MAX)
            yield
        finally:
            self._remove(waiter)

    def _remove(self, waiter: _Waiter) -> None:
        with suppress(ValueError):
            self._waiters.remove(waiter)
        for position, successor in enumerate(self._waiters[:LATE_REQUESTERS_MAX]):
            if position < successor.requesters_max:
                successor.wake()

    def record_outage(self, message: str) -> None:
        """Record that a request has failed because the raftnode or the leader is unavailable."""
        self._outage = time.monotonic(), message

    def clear_outage(self) -> None:
        """Record that the leader is granting the lock."""
        self._outage = -math.inf, ""

    def outage_since(self, joined_at: float) -> str | None:
        """Return the error message of an outage that another thread has seen since that time."""
        seen_at, message = self._outage
        return message if seen_at > joined_at else None


_queues: PerProcess[dict[tuple[str, bool], LockQueue]] = PerProcess(dict)


def queue_for(alias: str, *, gives_up_soon: bool) -> LockQueue:
    """Return the queue for a database.

    Requests that give up soon during an outage must not sleep behind those that keep waiting.
    """
    return _queues.get().setdefault((alias, gives_up_soon), LockQueue())


def sleeper_count(alias: str) -> int:
    """Return the number of threads that are sleeping in either queue of a database."""
    return sum(queue_for(alias, gives_up_soon=soon).sleeper_count for soon in (False, True))
