"""Detects deadlocks and starvation among the threads of an application process.

Neither problem shows in a program's results, because raftdjango's time limits end every wait, often
without an error. The monitor therefore observes the write lock itself. Its findings are violations
only if there was no fault at the time.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from unittest import mock

from django.db import connections

from raftdjango.backends.sqlite3.modes import HOLD_LIMIT_S
from raftdjango.backends.sqlite3.write_lock import ACQUIRE_TIMEOUT_S, WriteLock

OVERTAKES_MAX = 20
"""The number of later requests that may be granted first, for example to threads that run sooner."""


@dataclass(eq=False)
class _Request:
    alias: str
    optional: bool
    thread_id: int
    overtakes: int = 0


class LockMonitor:
    """Reports requests that time out or are overtaken, and holders that reach their time limit.

    The order is checked only among the first lock requests of programs, because a thread that has
    held a lock may go ahead. Optional and mandatory requests are ordered separately.
    """

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._waiting: list[_Request] = []
        self._beginners: set[int] = set()
        """The threads whose current program has not requested any lock."""
        self._findings_by_thread: dict[int, list[str]] = {}
        self.has_findings = False

    def begin_program(self) -> list[str]:
        """Return a list that collects the findings about this thread's next program."""
        thread_id = threading.get_ident()
        self._beginners.add(thread_id)
        self._findings_by_thread[thread_id] = []
        return self._findings_by_thread[thread_id]

    @contextmanager
    def installed(self) -> Iterator[LockMonitor]:
        acquire = WriteLock.acquire
        acquire_rows = WriteLock.acquire_rows
        release = WriteLock.release_write_lock

        def monitored_acquire(lock: WriteLock, mode: Any, **options: bool) -> bool:
            alias = lock.alias if hasattr(lock, "alias") else lock._alias  # As in release 0.9.
            with self._waiting_for(alias, options.get("optional", False)) as request:
                if is_granted := acquire(lock, mode, **options):
                    self._count_overtakes(request)
                return is_granted

        def monitored_acquire_rows(*arguments: Any, **options: Any) -> Any:
            self._beginners.discard(threading.get_ident())
            return acquire_rows(*arguments, **options)

        def monitored_release(lock: WriteLock, **options: Any) -> None:
            hold = lock.hold
            if hold and time.monotonic() - hold.granted_at >= HOLD_LIMIT_S:
                self._report(hold.thread_id, f"Deadlock: the lock of {hold.alias!r} has expired.")
            release(lock, **options)

        with mock.patch.multiple(
            WriteLock,
            acquire=monitored_acquire,
            acquire_rows=monitored_acquire_rows,
            release_write_lock=monitored_release,
        ):
            yield self

    @contextmanager
    def _waiting_for(self, alias: str, optional: bool) -> Iterator[_Request]:
        request = _Request(alias, optional, threading.get_ident())
        deadline = time.monotonic() + ACQUIRE_TIMEOUT_S
        with self._mutex:
            if request.thread_id in self._beginners:
                self._beginners.remove(request.thread_id)
                self._waiting.append(request)
        try:
            yield request
        finally:
            with self._mutex:
                self._waiting = [other for other in self._waiting if other is not request]
            if time.monotonic() >= deadline:
                self._report(
                    request.thread_id, f"Timeout: a request for the lock of {alias!r} has expired."
                )

    def _count_overtakes(self, granted: _Request) -> None:
        with self._mutex:
            if granted not in self._waiting:
                return
            for earlier in self._waiting[: self._waiting.index(granted)]:
                if (earlier.alias, earlier.optional) != (granted.alias, granted.optional):
                    continue
                earlier.overtakes += 1
                if earlier.overtakes == OVERTAKES_MAX + 1:
                    self._report(
                        earlier.thread_id,
                        f"Starvation: {earlier.overtakes} later requests for the lock of "
                        f"{earlier.alias!r} were granted first.",
                    )

    def _report(self, thread_id: int, finding: str) -> None:
        self._findings_by_thread.setdefault(thread_id, []).append(finding)
        self.has_findings = True


def run_in_threads(
    run_program: Callable[[str], None], name: str, threads: int, until: float, programs_min: int = 1
) -> list[str]:
    """Call `run_program` with unique seeds in each thread, and return the monitor's findings.

    All threads continue past `until` while any thread has finished fewer than `programs_min`
    programs. A starved thread could otherwise finish as soon as its rivals stop.
    """
    counts = [0] * threads
    findings: list[str] = []
    monitor = LockMonitor()
    has_exited = threading.Event()

    def is_over() -> bool:
        is_decided = min(counts) >= programs_min or monitor.has_findings or has_exited.is_set()
        return is_decided and time.monotonic() > until

    def work(number: int) -> None:
        try:
            while not is_over():
                seed = f"{name}/{number}/{counts[number]}"
                found = monitor.begin_program()
                run_program(seed)
                findings.extend(f"Program {seed}: {finding}" for finding in found)
                counts[number] += 1
        finally:
            has_exited.set()
            connections.close_all()

    with monitor.installed(), ThreadPoolExecutor(threads) as pool:
        others = [pool.submit(work, number) for number in range(1, threads)]
        work(0)
        for future in others:
            future.result()
    return findings
