"""A pool of threads that grows and shrinks with the number of open connections.

Each thread may keep its own database connections. `ThreadPoolExecutor` would keep all of them open
after a burst of slow visitors, because its threads take turns and never exit. This pool prefers
the most recently used thread, so that surplus threads time out.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from queue import Empty, SimpleQueue

from django.db import connections

IDLE_THREAD_S = 60.0
CROWD_SIZE = 8
"""With more jobs than this, a thread shares its database connections, despite `CONN_MAX_AGE`."""

Job = Callable[[], None]
Inbox = SimpleQueue[Job | None]


class ThreadPool:
    """Runs each job immediately, in an idle thread or in a new thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._idle: list[Inbox] = []
        self._started_at: dict[Inbox, float] = {}

    @property
    def job_count(self) -> int:
        """The number of unfinished jobs."""
        return len(self._started_at)

    @property
    def is_crowded(self) -> bool:
        """Whether there are far more jobs than a calm site causes."""
        return self.job_count > CROWD_SIZE

    def count_older_than(self, age_s: float) -> int:
        """Return the number of unfinished jobs that started more than `age_s` ago."""
        cutoff = time.monotonic() - age_s
        with self._lock:
            return sum(start < cutoff for start in self._started_at.values())

    def submit(self, job: Job) -> None:
        """Start a job. Raise `RuntimeError` if the system cannot start another thread."""
        with self._lock:
            if self._idle:
                inbox = self._idle.pop()
            else:
                inbox = Inbox()
                # This is not a daemon thread, because threads that views start would inherit that.
                threading.Thread(target=self._work, args=[inbox], name="web request").start()
            self._started_at[inbox] = time.monotonic()
        inbox.put(job)

    def stop_idle_threads(self) -> None:
        """Make the threads that have no job exit."""
        with self._lock:
            while self._idle:
                self._idle.pop().put(None)

    def _work(self, inbox: Inbox) -> None:
        try:
            while job := self._next_job(inbox):
                job()
                if self.is_crowded:
                    _share_connections()
                with self._lock:
                    self._idle.append(inbox)
                    del self._started_at[inbox]
        finally:
            with self._lock:
                self._started_at.pop(inbox, None)
            connections.close_all()

    def _next_job(self, inbox: Inbox) -> Job | None:
        try:
            return inbox.get(timeout=IDLE_THREAD_S)
        except Empty:
            with self._lock:
                if inbox in self._idle:
                    self._idle.remove(inbox)
                    return None
            return inbox.get()  # `submit()` chose this thread just as it timed out.


def _share_connections() -> None:
    """Return this thread's replicated connections to their pool.

    In a rush, hundreds of threads take turns, and each would keep a connection with its caches.
    """
    for connection in connections.all(initialized_only=True):
        if hasattr(connection, "between_requests"):
            with connection.between_requests():
                connection.close()
