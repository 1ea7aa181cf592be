"""Calls back when a commit to this machine's database may have changed a table."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

from django.db import Error, connections

from raftdjango.events.sources import local_database

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

POLL_INTERVAL_S = 0.02


@contextmanager
def on_table_change(
    alias: str, tables: Collection[str], callback: Callable[[], None]
) -> Iterator[None]:
    """Call `callback` from a background thread after a commit may have changed one of the tables.

    No change that is committed after the block was entered is missed, but spurious calls are
    possible. The callback must be quick. Entering and leaving the block never wait for I/O.
    """
    has_left = threading.Event()

    def poll() -> None:
        last_version = None
        try:
            while not has_left.wait(POLL_INTERVAL_S):
                try:
                    with local_database(alias) as database:
                        version = database.execute("PRAGMA data_version").fetchone()
                except Error:
                    version = None
                if version is None or version != last_version:
                    callback()
                last_version = version
        finally:
            connections.close_all()

    threading.Thread(target=poll, name="raftdjango-wakeups", daemon=True).start()
    try:
        yield
    finally:
        has_left.set()
