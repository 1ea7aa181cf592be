"""Changes how soon a transaction that has only read yields the write lock."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from raftdjango.backends.sqlite3 import lock_hold, write_lock


@contextmanager
def slow_to_yield(seconds: float = 60) -> Iterator[None]:
    """Keep transactions in all threads from yielding merely because the machine is busy."""
    with (
        mock.patch.object(write_lock, "YIELD_TIMEOUT_S", seconds),
        mock.patch.object(write_lock, "READER_HOLD_LIMIT_S", seconds),
        mock.patch.object(lock_hold, "READER_HOLD_LIMIT_S", seconds),
    ):
        yield
