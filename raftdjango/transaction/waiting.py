"""Waits until the local database shows the log up to an index."""

from __future__ import annotations

import sqlite3
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from django.db.backends.base.base import BaseDatabaseWrapper


def wait_applied(connection: BaseDatabaseWrapper, log_index: int, timeout_s: float) -> bool:
    """Wait until the local database has applied `log_index`. Return False after the timeout."""
    deadline = time.monotonic() + timeout_s
    pause = 0.000_5
    while applied_index(connection) < log_index:
        if time.monotonic() >= deadline:
            return False
        time.sleep(pause)
        pause = min(pause * 2, 0.02)
    return True


def applied_index(connection: BaseDatabaseWrapper) -> float:
    """Return the last log index that the local database shows, or infinity if it has no log."""
    # The driver's connection keeps this query out of query logs and execute wrappers.
    connection.ensure_connection()
    replication = getattr(connection, "replication", None)
    driver = replication.capture.connection if replication else connection.connection
    try:
        rows = driver.execute("SELECT applied_index FROM raftdjango_state").fetchall()
    except sqlite3.Error:
        return float("inf")  # The database is not replicated, so there is nothing to wait for.
    return rows[0][0] if rows else float("inf")
