"""Decides when a change to a group can do without its own round trip to the leader.

Before a channel joins or leaves a group, its machine catches up with the cluster, so that the
change takes effect after all earlier messages. Asynchronous consumers wait concurrently and share
that round trip. Synchronous consumers all run in one thread, so the last client in a burst would
wait for hundreds of round trips, and its handshake would time out. Two rules prevent this:

* A synchronous consumer may join a group on the strength of a recent catch-up, if that catch-up
  began after the consumer's channel was created. The consumer misses nothing. At worst, it also
  receives a message that was sent after it connected, but just before it joined.
* After a failed catch-up, the next attempt is postponed, because it would probably time out too.
"""

from __future__ import annotations

import math
import os
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

REUSE_S = 1.0
"""How long the outcome of a catch-up is reused."""


class CatchUps:
    """Tracks the catch-ups of one endpoint. Only one thread at a time may call `run()`."""

    def __init__(self, catch_up: Callable[[], bool]) -> None:
        self._catch_up = catch_up
        self._started_count = 0
        self._finished_count = 0
        self._finished_at = -math.inf
        self._has_failed = False

    def run(self) -> None:
        """Catch up with the cluster, unless an attempt has just failed."""
        if self._has_failed and self._is_recent():
            return
        self._started_count += 1
        self._has_failed = not self._catch_up()
        self._finished_count = self._started_count
        self._finished_at = time.monotonic()

    def new_channel_suffix(self) -> str:
        """Return the unique end of a channel's name, which records the catch-ups so far.

        Channels are never deleted explicitly, so a dictionary of their ages would leak memory.
        """
        return f"{os.urandom(10).hex()}-{self._started_count}"

    def covers(self, channel: str) -> bool:
        """Return whether a recent catch-up began after the channel was created."""
        count = channel.rpartition("-")[2]
        return count.isdecimal() and int(count) < self._finished_count and self._is_recent()

    def _is_recent(self) -> bool:
        return time.monotonic() - self._finished_at < REUSE_S
