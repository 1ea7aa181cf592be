"""Keeps an outage from delaying every safe request, and counts the requests that read stale data.

After a request's wait for current data has failed, the safe requests of the process stop waiting.
A background thread repeats the wait, and lets them wait again as soon as it succeeds.

A failure usually affects all databases, and each of them would otherwise delay another visitor.
The first failure therefore suspends the waits for every database. The thread tries the other
databases first, so the healthy ones are suspended only for a round trip each.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from contextlib import closing, suppress

from django.db import DatabaseError

from raftdjango.client.socket import SocketClient
from raftdjango.conf import replicated_aliases
from raftdjango.fileio.forks import PerProcess
from raftdjango.wire.advice import MANAGE
from raftdjango.wire.application_pb2 import LockEvent

logger = logging.getLogger("raftdjango.requests")

SAFE_WAIT_S = 1.9
"""The total time that a safe request waits. Rounded up by the socket, this is two seconds."""
RETRY_INTERVAL_S = 0.1


class ReadOutages:
    """The databases for which one process's safe requests do not wait."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._suspended: list[str] = []
        """The aliases of those databases, in the order in which the thread tries them."""
        self._unreported: Counter[str] = Counter()
        """The number of stale requests that the raftnode has not been told about, by alias."""
        self._is_running = False

    def is_suspended(self, alias: str) -> bool:
        """Return whether safe requests read a database without waiting."""
        return alias in self._suspended

    def on_failed_wait(self, alias: str, reason: str) -> None:
        """Count a request whose wait has failed, and suspend the waits of later safe requests."""
        with self._mutex:
            is_new = alias not in self._suspended
            if is_new:
                others = [other for other in replicated_aliases() if other != alias]
                self._suspended = list(dict.fromkeys([*others, alias, *self._suspended]))
            self._count(alias)
        if is_new:
            logger.warning(
                "Requests may read stale data from the database %r until this machine has caught "
                "up with the cluster. %s To find the cause, run '%s raftctl status'.",
                alias,
                reason,
                MANAGE,
            )

    def on_skipped_wait(self, alias: str) -> None:
        """Count a request that has read a database without waiting."""
        with self._mutex:
            self._count(alias)

    def _count(self, alias: str) -> None:
        self._unreported[alias] += 1
        if not self._is_running:
            try:
                threading.Thread(target=self._run, name="raftdjango-reads", daemon=True).start()
            except RuntimeError:  # Without the thread, nothing would ever end the suspension.
                self._suspended = []
            else:
                self._is_running = True

    def _run(self) -> None:
        try:
            while aliases := self._pending_aliases():
                for alias in aliases:
                    self._retry(alias)
                time.sleep(RETRY_INTERVAL_S)
        except BaseException:
            with self._mutex:
                self._suspended = []
                self._is_running = False
            raise

    def _pending_aliases(self) -> list[str]:
        with self._mutex:
            aliases = list(dict.fromkeys([*self._suspended, *self._unreported]))
            self._is_running = bool(aliases)
            return aliases

    def _retry(self, alias: str) -> None:
        with suppress(DatabaseError), closing(SocketClient(alias, pooled=True)) as client:
            with suppress(DatabaseError):
                client.refresh(timeout_s=SAFE_WAIT_S)
                with self._mutex:
                    self._suspended = [other for other in self._suspended if other != alias]
            if count := self._unreported[alias]:
                client.report(LockEvent(stale_requests=count))
                with self._mutex:
                    self._unreported -= Counter({alias: count})


read_outages = PerProcess(ReadOutages)
