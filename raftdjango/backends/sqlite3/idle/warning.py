"""Logs a warning about a line that waits while its transaction holds the write lock.

Each warning is logged by a thread of its own, because the project's log handlers may block. That
thread first waits for the lock to be released. Otherwise, a handler that writes to the database
would compete for the lock with the transaction that it is reporting, and could make it yield.
"""

from __future__ import annotations

import logging
import threading
import time
from typing import TYPE_CHECKING, NamedTuple

from django.db import connections

from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.backends.sqlite3.idle.interface import Hold

logger = logging.getLogger("raftdjango.idle")

REPEAT_INTERVAL_S = 3600.0
"""Minimum time between a process's warnings about the same line."""
WARNINGS_MAX = 20
"""Maximum number of warnings in that time, and therefore of threads that a handler can block."""
RELEASE_TIMEOUT_S = 20.0
"""Maximum wait for the lock's release, so that a stuck worker logs its line before it is killed."""
POLL_INTERVAL_S = 0.025


class _Warning(NamedTuple):
    created_at: float
    thread: threading.Thread


_recent_by_line: PerProcess[dict[str, _Warning]] = PerProcess(dict)


def warn(hold: Hold, line: str, *, get_idle_s: Callable[[], float]) -> None:
    """Log a warning in the background, unless it would exceed the rate limits."""
    recent = _recent_by_line.get()
    now = time.monotonic()
    # The watchdogs of other databases may be changing the dictionary at the same time.
    for earlier_line, earlier in recent.copy().items():
        if now - earlier.created_at >= REPEAT_INTERVAL_S and not earlier.thread.is_alive():
            recent.pop(earlier_line, None)
    if len(recent) >= WARNINGS_MAX:
        return
    thread = threading.Thread(
        target=_log, args=(hold, line, get_idle_s), name="raftdjango-idle-warning", daemon=True
    )
    if recent.setdefault(line, _Warning(now, thread)).thread is thread:
        thread.start()


def _log(hold: Hold, line: str, get_idle_s: Callable[[], float]) -> None:
    deadline = time.monotonic() + RELEASE_TIMEOUT_S
    while not hold.has_ended and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
    try:
        logger.warning(
            "The %s spent at least %d ms at %s while it held the write lock of the database %r, "
            "which blocks other writes. Move this work out of the transaction, or call "
            "raftdjango.transaction.yield_lock() before it. If the work has side effects, or if "
            'you cannot edit the code, read "Wait inside a transaction" in the raftdjango manual.',
            hold.caller,
            1000 * get_idle_s(),
            line,
            hold.alias,
        )
    finally:
        connections.close_all()  # A handler may have opened a connection in this thread.
