"""Delivers a transport's messages from a worker's event loop, which sleeps while it is idle.

Older releases of kombu do not wake the loop for a callback that a pool thread or a remote control
command has queued, such as a rejection. The loop therefore polls quickly while the worker holds
messages, and once more after each wake-up.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.celery.broker.transport import Channel

BUSY_POLL_INTERVAL_S = 0.05


class ConsumerLoop:
    """The callbacks that a transport registers with a worker's event loop."""

    def __init__(self, loop: Any, channels: Sequence[Channel], wake: Callable[[], None]) -> None:
        """`channels` is the transport's own list, and `wake` makes the loop call `deliver()`."""
        self._loop = loop
        self._channels = channels
        self._wake = wake
        self._has_notices = threading.Event()
        self._is_poll_scheduled = False

    def on_notices(self) -> None:
        """Make the loop read the new notices. Any thread may call this."""
        self._has_notices.set()
        self._wake()

    def deliver(self) -> None:
        """Deliver at most one task from each channel.

        With --autoscale, any message may fork a pool process, and Celery kills that process unless
        the loop reads its startup message within four seconds.
        """
        self._schedule_poll()
        if self._has_notices.is_set():
            self._has_notices.clear()
            # Use a timer, because the loop logs a timer's errors instead of ending.
            self._loop.call_later(0, self.poll)
        for channel in list(self._channels):
            if channel.deliver():
                self._wake()

    def poll(self) -> None:
        """Deliver all notices and no-ack messages."""
        for channel in list(self._channels):
            if channel.needs_polling or channel.holds_messages:
                self._schedule_poll()
            while channel.poll():
                self._schedule_poll()

    def _schedule_poll(self) -> None:
        if not self._is_poll_scheduled:
            self._is_poll_scheduled = True
            self._loop.call_later(BUSY_POLL_INTERVAL_S, self._run_scheduled_poll)

    def _run_scheduled_poll(self) -> None:
        self._is_poll_scheduled = False
        self.poll()
