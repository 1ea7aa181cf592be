"""Keeps connections to the raftnode open for the next HTTP request of this process.

By default, and always under ASGI, Django closes its database connection after each request.
Reconnecting to the raftnode costs the worker and the node as much as a write does. Reusing the
connection gives about 30 % more rows per second when each request makes one write.
"""

from __future__ import annotations

import atexit
import os
import time
from collections import deque
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Hashable

    from raftdjango.client.stream import Stream

STREAMS_MAX = 8
"""The most idle connections that a process keeps for each database."""
IDLE_S_MAX = 60.0
"""A connection is dropped after this long, because its cluster time may have drifted."""


class IdleConnection(NamedTuple):
    """A connection that has completed the hello, with what the node last reported on it."""

    stream: Stream
    transaction_bytes_max: int
    level: int
    cluster_time_ms: int
    cluster_time_at: float
    time_may_lag: bool


_kept: dict[Hashable, deque[IdleConnection]] = {}
"""The idle connections by database. A lock could deadlock a signal handler or a forked child."""


def keep(key: Hashable, idle: IdleConnection) -> None:
    """Put a connection without pending requests into the pool, or close it if the pool is full."""
    kept = _kept.setdefault(key, deque())
    if len(kept) < STREAMS_MAX:
        kept.append(idle)
    else:
        idle.stream.close()


def take(key: Hashable) -> IdleConnection | None:
    """Remove and return the newest connection that is still usable, if there is one."""
    while True:
        try:
            idle = _kept[key].pop()
        except LookupError:
            return None
        is_recent = time.monotonic() - idle.cluster_time_at < IDLE_S_MAX
        if is_recent and idle.stream.is_ours and idle.stream.is_open:
            return idle
        idle.stream.close()


def close_all() -> None:
    """Close all idle connections. This runs at exit and in a forked child.

    While a child has a copy of a socket, the node cannot see the parent close it.
    """
    while _kept:
        for idle in _kept.popitem()[1]:
            idle.stream.close()


atexit.register(close_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=close_all)
