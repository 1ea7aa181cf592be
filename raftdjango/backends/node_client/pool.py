"""A per-process pool of raftnode connections, which are reused across HTTP requests.

By default, and always under ASGI, Django closes its database connection after each request.
Reconnecting to the raftnode is as expensive as a write, for both the client and the node. Reusing
the connection increases throughput by about 30% when each request makes one write.
"""

from __future__ import annotations

import atexit
import os
import time
from collections import deque
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Hashable

    from raftdjango.backends.node_client.stream import Stream

STREAMS_MAX = 8
"""Maximum number of idle connections per database in each process."""
IDLE_S_MAX = 60.0
"""Maximum time that a pooled connection may be idle.

After a longer time, the connection's estimate of the cluster time may have drifted.
"""


class IdleConnection(NamedTuple):
    """A connection that has completed the handshake, and the node's last reported state."""

    stream: Stream
    transaction_bytes_max: int
    format_version: int
    cluster_time_ms: int
    cluster_time_at: float
    time_may_lag: bool


_pools: dict[Hashable, deque[IdleConnection]] = {}
"""The idle connections of each database.

No lock is used, because a lock could deadlock a signal handler or a forked child.
"""


def put(key: Hashable, idle: IdleConnection) -> None:
    """Return an idle connection to the pool, or close it if the pool is full."""
    connections = _pools.setdefault(key, deque())
    if len(connections) < STREAMS_MAX:
        connections.append(idle)
    else:
        idle.stream.close()


def take(key: Hashable) -> IdleConnection | None:
    """Remove and return the newest usable connection, or None if there is none."""
    while True:
        try:
            idle = _pools[key].pop()
        except LookupError:
            return None
        is_recent = time.monotonic() - idle.cluster_time_at < IDLE_S_MAX
        if is_recent and idle.stream.belongs_to_this_process and idle.stream.is_open:
            return idle
        idle.stream.close()


def close_all() -> None:
    """Close all idle connections. This is called at exit, and in the child process after a fork.

    The node cannot detect that the parent closed a socket while a child still has it open.
    """
    while _pools:
        for idle in _pools.popitem()[1]:
            idle.stream.close()


atexit.register(close_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=close_all)
