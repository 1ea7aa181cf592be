"""Named locks."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from django.core.cache import cache
from django.db import connection

from benchmarks.sweep.case import POSTGRESQL, REPLICATED_REDIS, case, timed

CONTENDERS = 4
WORK_S = 0.005


@contextmanager
def named_lock() -> Iterator[None]:
    """Hold the lock that a user of this system would choose."""
    if connection.vendor == "postgresql":
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_advisory_lock(1)")
            yield
            cursor.execute("SELECT pg_advisory_unlock(1)")
    elif hasattr(connection, "replication"):
        from raftdjango.locks import lock

        with lock("report"):
            yield
    else:
        with cache.lock("report"):
            yield


@case(
    "Locks", "Acquiring and releasing a free lock {size} times", size=10, baseline=REPLICATED_REDIS
)
def free(size):
    with timed():
        for _ in range(size):
            with named_lock():
                pass
    return size


@case(
    "Locks", "Four threads that each hold a lock {size} times for 5 ms", size=2, baseline=POSTGRESQL
)
def contended(size):
    total = 0

    def take_turns(_: int) -> None:
        nonlocal total
        for _ in range(size):
            with named_lock():
                previous = total
                time.sleep(WORK_S)
                total = previous + 1
        connection.close()

    with timed(), ThreadPoolExecutor(CONTENDERS) as executor:
        list(executor.map(take_turns, range(CONTENDERS)))
    return total
