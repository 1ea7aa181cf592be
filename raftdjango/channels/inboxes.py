"""The messages, waiting receivers and group memberships that one process keeps in memory."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections import defaultdict, deque
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

logger = logging.getLogger("raftdjango.channels")

SWEEP_INTERVAL_S = 10.0
"""Minimum interval between scans for the expired messages and memberships of all channels."""


class Envelope(NamedTuple):
    """An encoded message. All members of a group share one instance."""

    payload: bytes
    expires_at: float
    """The expiry time, on the monotonic clock."""


class Inboxes:
    """Holds a bounded queue for each channel. Any thread or event loop may call any method.

    A channel uses memory only while it has messages, receivers or memberships. All of these end by
    themselves, so a consumer that exits without cleaning up causes no leak.
    """

    def __init__(self, capacity_of: Callable[[str], int]) -> None:
        self._capacity_of = capacity_of
        self._lock = threading.RLock()
        self._queues: dict[str, deque[Envelope]] = {}
        self._waiters: dict[str, set[asyncio.Future[None]]] = {}
        self._groups: dict[str, dict[str, float]] = {}
        """For each group, the time at which each channel's membership expires."""
        self._next_sweep_at = 0.0

    # -- Receiving ------------------------------------------------------------------------------

    def pop(self, channel: str) -> bytes | None:
        """Remove and return the channel's oldest message, or return None if there is none."""
        with self._lock:
            if not self.count(channel):
                return None
            queue = self._queues[channel]
            payload = queue.popleft().payload
            if not queue:
                del self._queues[channel]
            return payload

    def count(self, channel: str) -> int:
        """Discard the channel's expired messages, and return the number that remain."""
        with self._lock:
            queue = self._queues.get(channel)
            if queue is None:
                return 0
            now = time.monotonic()
            while queue and queue[0].expires_at <= now:
                queue.popleft()
            if not queue:
                del self._queues[channel]
            return len(queue)

    @contextmanager
    def waiting(self, channel: str) -> Iterator[asyncio.Future[None]]:
        """Yield a future that completes when the channel has a message.

        The future doesn't carry the message, so cancelling it loses nothing.
        """
        future = asyncio.get_running_loop().create_future()
        with self._lock:
            if self.count(channel):
                future.set_result(None)
            else:
                self._waiters.setdefault(channel, set()).add(future)
        try:
            yield future
        finally:
            with self._lock:
                waiters = self._waiters.get(channel, set())
                waiters.discard(future)
                if not waiters:
                    self._waiters.pop(channel, None)

    def is_awaited(self, channel: str) -> bool:
        """Return whether a receiver is waiting for a message on the channel."""
        return channel in self._waiters

    # -- Delivering -----------------------------------------------------------------------------

    def deliver(self, channels: Iterable[str], envelope: Envelope) -> None:
        """Add a message to each channel that isn't full, and wake the channel's receivers."""
        waiters: list[asyncio.Future[None]] = []
        full_count = 0
        with self._lock:
            for channel in channels:
                if self.count(channel) >= self._capacity_of(channel):
                    full_count += 1
                    continue
                self._queues.setdefault(channel, deque()).append(envelope)
                waiters.extend(self._waiters.pop(channel, ()))
        _wake(waiters)
        if full_count:
            logger.info("A message was dropped for %d channels that are full.", full_count)

    def members(self, group: str) -> list[str]:
        """Discard the group's expired memberships, and return the channels that remain."""
        now = time.monotonic()
        with self._lock:
            memberships = self._groups.get(group, {})
            for channel in [name for name, expires_at in memberships.items() if expires_at <= now]:
                self.discard(group, channel)
            return list(memberships)

    def is_member(self, group: str, channel: str) -> bool:
        """Return whether a channel has a membership in a group, even if it has expired."""
        with self._lock:
            return channel in self._groups.get(group, ())

    def add(self, group: str, channel: str, expires_at: float) -> None:
        """Add a channel to a group, or renew its membership."""
        with self._lock:
            self._groups.setdefault(group, {})[channel] = expires_at

    def discard(self, group: str, channel: str) -> None:
        """Remove a channel from a group if it is a member."""
        with self._lock:
            memberships = self._groups.get(group, {})
            memberships.pop(channel, None)
            if not memberships:
                self._groups.pop(group, None)

    def clear(self) -> None:
        """Discard all messages and memberships. Receivers keep waiting."""
        with self._lock:
            self._queues.clear()
            self._groups.clear()

    def sweep(self) -> None:
        """Free the expired messages and memberships of all channels, if a sweep is due."""
        if time.monotonic() < self._next_sweep_at:
            return
        self._next_sweep_at = time.monotonic() + SWEEP_INTERVAL_S
        with self._lock:
            for channel in list(self._queues):
                self.count(channel)
            for group in list(self._groups):
                self.members(group)


def _wake(waiters: list[asyncio.Future[None]]) -> None:
    """Complete the futures, with one call to each event loop."""
    waiters_by_loop = defaultdict(list)
    for future in waiters:
        waiters_by_loop[future.get_loop()].append(future)
    for loop, futures in waiters_by_loop.items():
        with suppress(RuntimeError):  # The loop has been closed.
            loop.call_soon_threadsafe(_complete, futures)


def _complete(futures: list[asyncio.Future[None]]) -> None:
    for future in futures:
        if not future.done():
            future.set_result(None)
