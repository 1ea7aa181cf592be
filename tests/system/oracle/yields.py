"""Calls `yield_lock()` at random points of a transaction, for the oracle and the workloads."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from random import Random
from typing import Any

from django.db import connection

from raftdjango import transaction

PAUSES_S = (0, 0, 0.005, 0.03)


def yield_and_pause(random: Random) -> bool:
    """Yield the write lock, and give other transactions time to commit.

    Return whether `yield_lock()` released the lock, which guarantees that the transaction's keys
    are reserved.
    """
    replication = connection.replication
    had_lock = replication.has_write_lock
    transaction.yield_lock(random.choice([None, "default"]))
    has_yielded = had_lock and replication.transaction.state.voluntary_yield is not None
    assert not (has_yielded and replication.has_write_lock)
    if had_lock:
        time.sleep(random.choice(PAUSES_S))
    return has_yielded


def before_each_query(callback: Callable[[], object]) -> AbstractContextManager[None]:
    """Call `callback` before each query or write, even within one call to the ORM."""

    def wrapper(execute: Callable[..., Any], sql: str, *arguments: Any) -> Any:
        if sql.startswith(("SELECT", "INSERT", "UPDATE", "DELETE")):
            callback()
        return execute(sql, *arguments)

    return connection.execute_wrapper(wrapper)
