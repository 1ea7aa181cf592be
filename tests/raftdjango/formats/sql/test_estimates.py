"""A signal interrupts a long statement, and the signal handler's exception propagates."""

from __future__ import annotations

import _thread
import signal
import sqlite3
from contextlib import closing

import pytest

from raftdjango.formats.sql.estimates import ProgressEstimator
from raftdjango.utils.files.progress import no_progress


def test_a_signal_that_comes_while_sqlite_works_raises_what_its_handler_raises() -> None:
    long = "WITH n(n) AS (SELECT send(?) UNION ALL SELECT n FROM n LIMIT 1e6) SELECT max(n) FROM n"
    former = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with closing(sqlite3.connect(":memory:")) as connection:
            # This function runs no Python code.
            connection.create_function("send", 1, _thread.interrupt_main)
            with (
                pytest.raises(KeyboardInterrupt),
                ProgressEstimator(connection, no_progress).counting(),
            ):
                connection.execute(long, [int(signal.SIGUSR1)])
    finally:
        signal.signal(signal.SIGUSR1, former)
