"""Connections to the raftnode that outlive Django's connections, for the next request of this process.

By default, and always under ASGI, Django closes its connection after each request.  To connect to the raftnode
again would take the worker and the node as long as a write does.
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
"""For each database, in each process."""
IDLE_S_MAX = 60.0
"""After so long the estimate of cluster time may have drifted."""


class Idle(NamedTuple):
    """A connection that the node has welcomed, and what the node has said on it last."""

    stream: Stream
    transaction_bytes_max: int
    level: int
    cluster_time_ms: int
    cluster_time_at: float
    time_may_lag: bool


_kept: dict[Hashable, deque[Idle]] = {}
"""Without a lock, for which a signal handler or a forked child could wait for ever."""


def keep(key: Hashable, idle: Idle) -> None:
    """Keep a connection on which nothing is under way, or close it if there are enough."""
    kept = _kept.setdefault(key, deque())
    if len(kept) < STREAMS_MAX:
        kept.append(idle)
    else:
        idle.stream.close()


def take(key: Hashable) -> Idle | None:
    """The connection that was kept last and can still be used."""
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
    """At the process' end, and in a forked child: while it has a copy, the node cannot see the parent close one."""
    while _kept:
        for idle in _kept.popitem()[1]:
            idle.stream.close()


atexit.register(close_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=close_all)
