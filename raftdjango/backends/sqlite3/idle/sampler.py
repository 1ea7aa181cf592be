"""Measures the time that the holder of the write lock spends at each line between its statements.

The watchdog takes a sample at each heartbeat, so short transactions are never sampled. Time counts
toward a line only if two consecutive samples find that line, with no statement between them. A
single sample proves nothing: under gevent, for example, the watchdog cannot run during a long
computation, and would blame whichever line pauses next. The times are therefore lower bounds.
"""

from __future__ import annotations

import logging
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from django.db import connections

from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.backends.sqlite3.idle import lines, stacks
from raftdjango.formats.wire.application_pb2 import LockEvent
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.backends.node_client import NodeClient
    from raftdjango.backends.sqlite3.idle.interface import Hold

REPORT_THRESHOLD_S = 0.1
"""A line is reported once it has been idle for this long during a single hold of the lock."""
LINES_MAX = 100
"""Maximum number of lines that are timed during one hold."""
IGNORED_CALLERS = frozenset(
    {"command migrate", "command loaddata", "command shell", "command shell_plus"}
)
WARNED_CALLER_PREFIXES = ("view ", "middleware ", "task ")
"""The callers that get a warning. The lines of commands and programs appear only in the admin."""

logger = logging.getLogger("raftdjango.idle")

REPEAT_INTERVAL_S = 3600.0
"""Minimum time between a process's warnings about the same line."""
WARNINGS_MAX = 20
"""Maximum number of warnings in that time, and therefore of threads that a handler can block."""
RELEASE_TIMEOUT_S = 20.0
"""Maximum wait for the lock's release, so that a stuck worker logs its line before it is killed."""
POLL_INTERVAL_S = 0.025


class IdleSampler:
    """Samples one hold of the write lock.

    The transaction's thread must create this object. After that, only the watchdog uses it.
    """

    __slots__ = ("_greenlet", "_idle_s_by_line", "_previous_line", "_sampled_at")

    def __init__(self) -> None:
        self._greenlet = stacks.current_greenlet()
        self._idle_s_by_line: dict[str, float] = {}
        self._previous_line: str | None = None
        self._sampled_at = 0.0

    def sample(self, hold: Hold, client: NodeClient, idle_s: float) -> None:
        """Sample a holder whose last statement ended `idle_s` seconds ago, and report its line."""
        if not idle_s or not _is_worth_sampling(hold, client):
            return
        # A failure, such as reaching the limit on threads, must not stop the heartbeat. It cannot
        # be logged either, because a log handler could block the watchdog.
        with suppress(Exception):
            now = time.monotonic()
            line = lines.waiting_line(stacks.read_stack(hold.thread_id, self._greenlet))
            elapsed_s = now - self._sampled_at
            is_same_wait = line == self._previous_line and idle_s >= elapsed_s
            self._previous_line = line
            self._sampled_at = now
            if line is not None and is_same_wait:
                self._add_time(hold, client, line, elapsed_s)

    def _add_time(self, hold: Hold, client: NodeClient, line: str, elapsed_s: float) -> None:
        if line not in self._idle_s_by_line and len(self._idle_s_by_line) >= LINES_MAX:
            return
        earlier_s = self._idle_s_by_line.get(line, 0.0)
        total_s = earlier_s + elapsed_s
        self._idle_s_by_line[line] = total_s
        if total_s < REPORT_THRESHOLD_S:
            return
        is_first_report = earlier_s < REPORT_THRESHOLD_S
        unreported_s = total_s if is_first_report else elapsed_s
        client.queue_lock_event(
            LockEvent(caller=hold.caller, idle_line=line, idle_line_ms=round(1000 * unreported_s))
        )
        if is_first_report and _deserves_warning(hold.caller, line):
            _warn(hold, line, get_idle_s=lambda: self._idle_s_by_line[line])


def _deserves_warning(caller: str, line: str) -> bool:
    # This file is chosen only when one of Django's own views sets a password, as when the admin
    # adds a user. That happens in every project, and the developer has nothing to fix.
    if line.startswith("django/contrib/auth/hashers.py:"):
        return False
    return caller.startswith(WARNED_CALLER_PREFIXES)


def _is_worth_sampling(hold: Hold, client: NodeClient) -> bool:
    if not isinstance(client, SocketClient):
        return False  # The project is running its tests.
    # A transaction with a short timeout keeps the lock only for as long as nobody else needs it.
    return hold.idle_limit_s >= REPORT_THRESHOLD_S and hold.caller not in IGNORED_CALLERS


class _Warning(NamedTuple):
    created_at: float
    thread: threading.Thread


_recent_by_line: PerProcess[dict[str, _Warning]] = PerProcess(dict)


def _warn(hold: Hold, line: str, *, get_idle_s: Callable[[], float]) -> None:
    """Log a warning in the background, unless it would exceed the rate limits.

    Each warning is logged by a thread of its own, because the project's log handlers may block.
    That thread first waits for the lock to be released. Otherwise, a handler that writes to the
    database would compete for the lock with the transaction that it is reporting, and could make it
    yield.
    """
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
