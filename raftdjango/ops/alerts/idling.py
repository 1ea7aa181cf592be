"""Keep the alert service's database connections between its polls, while the raftnode runs.

The service does not stop with the raftnode, because it must report the raftnode's failure. But a
repair such as `set-aside` may follow at once, and needs databases that no process has open.
"""

from __future__ import annotations

import selectors
import time
from contextlib import closing, nullcontext
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.node_client import kept_connections
from raftdjango.backends.node_client.stream import ConnectionLost
from raftdjango.backends.node_client.wakeups import WakeupConnection
from raftdjango.backends.sqlite3.reuse import idle_connections
from raftdjango.conf import database_path, get_settings, group_of

if TYPE_CHECKING:
    from raftdjango.ops.health.site_view import SiteView


def release_connections(site: SiteView) -> None:
    """Leave this thread's connections in the pool for the next poll, as a request does.

    Close them instead if the raftnode is not ready, because it may need to replace a database file.
    """
    is_ready = all(item.is_local and item.status.get("ready") for item in site.databases)
    may_keep = is_ready and kept_connections.is_keeping()
    for connection in connections.all(initialized_only=True):
        pooling = getattr(connection, "between_requests", nullcontext) if may_keep else nullcontext
        with pooling():
            connection.close()
    if not may_keep:
        _close_idle_connections()


def sleep(alias: str, seconds: float) -> None:
    """Wait for the next poll. Meanwhile, close the databases as soon as the raftnode exits."""
    deadline = time.monotonic() + seconds
    group = group_of(alias)
    try:
        raftnode = WakeupConnection(get_settings().socket_path(group), group, database_path(alias))
        with closing(raftnode), selectors.DefaultSelector() as selector:
            selector.register(raftnode, selectors.EVENT_READ)
            while selector.select(deadline - time.monotonic()):
                raftnode.receive()
    except (ConnectionLost, OSError):
        _close_idle_connections()
        time.sleep(max(deadline - time.monotonic(), 0))


def _close_idle_connections() -> None:
    # A read-only connection must not be the last one, because it cannot remove the write-ahead log.
    kept_connections.close_idle()
    idle_connections.close()
