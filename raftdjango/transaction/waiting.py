"""Helpers for waiting until a log entry has been applied to the local database."""

from __future__ import annotations

import sqlite3
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from django.db.backends.base.base import BaseDatabaseWrapper


def wait_applied(connection: BaseDatabaseWrapper, log_index: int, timeout_s: float) -> bool:
    """Wait until the local database has applied `log_index`. Return False on timeout."""
    deadline = time.monotonic() + timeout_s
    delay_s = 0.000_5
    while applied_index(connection) < log_index:
        if time.monotonic() >= deadline:
            return False
        time.sleep(delay_s)
        delay_s = min(delay_s * 2, 0.02)
    return True


def applied_index(connection: BaseDatabaseWrapper) -> float:
    """Return the local database's applied index, or infinity if the database is not replicated."""
    connection.ensure_connection()
    replication = getattr(connection, "replication", None)
    # Use the raw connection to bypass Django's query log and execute wrappers.
    raw_connection = replication.capture.connection if replication else connection.connection
    try:
        rows = raw_connection.execute("SELECT applied_index FROM raftdjango_state").fetchall()
    except sqlite3.Error:
        return float("inf")  # The database is not replicated, so there is nothing to wait for.
    return rows[0][0] if rows else float("inf")
