"""Changes how soon a transaction yields the write lock."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from django.db import connection

from raftdjango.backends.sqlite3 import lock_hold, write_lock
from tests.support.waiting import wait_until


@contextmanager
def slow_to_yield(seconds: float = 60) -> Iterator[None]:
    """Keep transactions in all threads from yielding merely because the machine is busy."""
    with (
        mock.patch.object(write_lock, "YIELD_TIMEOUT_S", seconds),
        mock.patch.object(write_lock, "READER_HOLD_LIMIT_S", seconds),
        mock.patch.object(lock_hold, "READER_HOLD_LIMIT_S", seconds),
    ):
        yield


def age_hold(seconds: float) -> None:
    """Pretend that the open transaction has held the write lock, and been idle, for longer."""
    own = connection.replication.transaction
    own.state.idle_since -= seconds
    own.lock.hold.granted_at -= seconds


def await_watchdog() -> None:
    """Wait until the watchdog has made a whole check of the open transaction, or made it yield."""
    hold = connection.replication.transaction.lock.hold
    for _ in range(3):
        checked_s = hold.last_check_s
        wait_until(lambda s=checked_s: hold.has_ended or hold.last_check_s > s, "the watchdog")
