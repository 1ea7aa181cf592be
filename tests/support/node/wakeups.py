"""Helpers for tests of pushed wake-ups."""

from __future__ import annotations

import select
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from raftdjango.backends.node_client.wakeups import WakeupConnection
from raftdjango.events import wakeups
from tests.support.waiting import TIMEOUT_S

NEVER_S = 10 * TIMEOUT_S


def next_changes(connection: WakeupConnection, *tables: str) -> set[str]:
    """Wait until the raftnode reports changes to some of these tables, and return their names."""
    while True:
        connection.wait_for(frozenset(tables))
        assert select.select([connection], [], [], TIMEOUT_S)[0], "The raftnode did not respond."
        if changed := connection.receive():
            return changed


@contextmanager
def own_dispatcher() -> Iterator[None]:
    """Give the block a new background thread, which tracks no tables from earlier tests."""
    with patch.object(wakeups, "_registry", wakeups._Registry()) as registry:
        try:
            yield
        finally:
            with registry._lock:
                registry._tables.clear()
                if registry.dispatcher is not None:
                    registry.dispatcher.interrupt()
