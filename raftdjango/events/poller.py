"""Wakes up watchers when their tables change, using one polling thread per process."""

from __future__ import annotations

import os
import threading
import time
from concurrent.futures import Future
from contextlib import contextmanager
from typing import TYPE_CHECKING

from django.db import Error, connections

from raftdjango.events.sources import local_database
from raftdjango.system_tables.events import last_changed

if TYPE_CHECKING:
    from collections.abc import Iterator

POLL_INTERVAL_S = 0.02
IDLE_TIMEOUT_S = 1.0
"""The polling thread exits after this long without any waiting watchers."""


class Poller:
    """Manages the polling thread and the watchers that are waiting for changes."""

    def __init__(self) -> None:
        self._reset()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._waiters: dict[Future[None], tuple[str, str, int]] = {}
        self._is_running = False

    @contextmanager
    def waiting(self, alias: str, table: str, index: int) -> Iterator[Future[None]]:
        """Yield a future that completes when the table changes at or after log index `index`."""
        future: Future[None] = Future()
        with self._lock:
            if not self._is_running:
                threading.Thread(target=self._run, name="raftdjango-watch", daemon=True).start()
                self._is_running = True
            self._waiters[future] = alias, table, index
        try:
            yield future
        finally:
            with self._lock:
                self._waiters.pop(future, None)

    def _run(self) -> None:
        last_used_at = time.monotonic()
        try:
            while True:
                time.sleep(POLL_INTERVAL_S)
                with self._lock:
                    waiting = self._waiters.copy()
                    if waiting:
                        last_used_at = time.monotonic()
                    elif time.monotonic() - last_used_at > IDLE_TIMEOUT_S:
                        self._is_running = False
                        return
                self._poll(waiting)
        finally:
            connections.close_all()

    def _poll(self, waiting: dict[Future[None], tuple[str, str, int]]) -> None:
        tables = {(alias, table) for alias, table, _ in waiting.values()}
        last_indexes = {(alias, table): _last_changed(alias, table) for alias, table in tables}
        for future, (alias, table, index) in waiting.items():
            if last_indexes[alias, table] >= index:
                with self._lock:
                    self._waiters.pop(future, None)
                if future.set_running_or_notify_cancel():
                    future.set_result(None)


def _last_changed(alias: str, table: str) -> float:
    try:
        with local_database(alias) as database:
            return last_changed(database, table)
    except Error:
        # Wake up all watchers of the table, so that they encounter the error in their own reads.
        return float("inf")


poller = Poller()
