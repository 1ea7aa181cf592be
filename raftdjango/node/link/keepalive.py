"""Decides when one end of a stream sends a keepalive frame, and when it gives up on the peer.

An end that *watches* its stream sends a frame in every interval, and closes the stream after
`SILENT_TICKS_MAX` intervals without any data. Watching every stream all the time would be a third
of an idle raftnode's work, so an end watches only:

* if its lane would send the next item on this stream,
* while it is sending data, and for `WATCH_TICKS` intervals afterwards,
* when the lane's other stream has closed or is about to time out, and
* briefly every `IDLE_PROBE_INTERVAL_S` seconds.

Otherwise the end only answers. A watching end therefore sends *probes*, which request an answer. An
answer is an empty frame, which is never answered itself.

The streams of replicas always watch, and do not answer. An end therefore keeps watching, with
empty frames instead of probes, until the peer has announced that it answers.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Protocol

from raftdjango.formats.wire.peer_pb2 import Batch
from raftdjango.node.tasks import next_tick

if TYPE_CHECKING:
    from collections.abc import Callable

PROBE = Batch(is_probe=True).SerializeToString()
SILENT_TICKS_MAX = 4
"""A watched stream is closed after this many intervals without any data from the peer."""
DOUBT_TICKS = 3
"""After this many silent intervals, the lane's other stream is checked too."""
WATCH_TICKS = 4
"""How long a stream is watched after its last data, which may not have arrived yet."""
IDLE_PROBE_INTERVAL_S = 5.0
"""Interval between probes of a spare stream, which keep proxies and firewalls from dropping it."""


class WatchedStream(Protocol):
    """The interface that `Keepalive` requires from its stream."""

    is_writable: bool

    @property
    def is_essential(self) -> bool:
        """Whether the stream must be watched even while it is unused."""

    def write_keepalive(self, batch: bytes) -> None:
        """Send a frame that does not count as data."""

    def on_doubt(self, silent_ticks: int) -> None:
        """Handle a silence that will probably end in a timeout."""

    def on_timeout(self) -> None:
        """Close the stream."""


class Keepalive:
    """The timer of one end of a stream. Use this class only on the event loop."""

    def __init__(self, stream: WatchedStream, interval_s: float) -> None:
        self.peer_answers = False
        """Whether the peer has announced that it answers probes and data."""
        self._stream = stream
        self._interval_s = interval_s
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopped = False
        self._is_watching = True
        self._watch_ticks_left = WATCH_TICKS
        self._silent_ticks = 0
        self._has_heard = False
        """Whether anything has arrived since this end began to watch."""
        self._has_written = False
        """Whether data was sent in the current interval, which makes a keepalive unnecessary."""
        self._owes_answer = False

    def start(self) -> None:
        """Begin to watch the stream."""
        self._schedule_tick()

    def stop(self) -> None:
        """Cancel the timer permanently."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def on_data_sent(self) -> None:
        """Watch the stream, because the data is lost if the connection is broken."""
        self._has_written = True
        self._owes_answer = False
        self._watch_ticks_left = WATCH_TICKS
        if not self._is_watching:
            self._watch()

    def on_heard(self) -> None:
        """Record that bytes of any kind have arrived."""
        self._silent_ticks = 0
        self._has_heard = True

    def on_data_received(self) -> None:
        """Answer at the end of the interval, so that one answer covers any number of frames."""
        if not self._owes_answer:
            self._owes_answer = True
            if not self._is_watching:
                self._schedule_tick()

    def on_probe(self) -> None:
        """Answer at once, unless this end is sending keepalives anyway."""
        self._owes_answer = True
        if not self._is_watching:
            self._answer_and_rest()

    def check(self, silent_ticks: int = 0) -> None:
        """Probe the peer now, and time out as if the stream had been silent for `silent_ticks`.

        All streams to a failed machine thus close together, as if all of them had been watched.
        """
        if not self.peer_answers or (self._is_watching and self._has_heard):
            return  # The stream's own count is accurate.
        own_silent_ticks = self._silent_ticks if self._is_watching else 0
        if not self._is_watching or silent_ticks > own_silent_ticks:
            self._watch()
            self._silent_ticks = silent_ticks
            self._send(PROBE)

    def _watch(self) -> None:
        self._is_watching = True
        self._silent_ticks = 0
        self._has_heard = False
        self._schedule_tick()

    def _on_tick(self) -> None:
        if not self._is_watching or self._may_stop_watching():
            self._is_watching = False
            self._answer_and_rest()
            return
        self._schedule_tick()
        self._silent_ticks += 1
        if self._silent_ticks > SILENT_TICKS_MAX:
            self._stream.on_timeout()
            return
        if self._watch_ticks_left and self._stream.is_writable:
            self._watch_ticks_left -= 1
        if not self._has_written:
            self._send(PROBE if self.peer_answers else b"")
        self._has_written = False
        if self._silent_ticks == DOUBT_TICKS:
            self._stream.on_doubt(DOUBT_TICKS)

    def _may_stop_watching(self) -> bool:
        is_alive = self._has_heard and not self._silent_ticks
        is_unused = not self._watch_ticks_left and not self._stream.is_essential
        return self.peer_answers and is_alive and is_unused

    def _answer_and_rest(self) -> None:
        if self._owes_answer:
            self._send(b"")
        due_at = next_tick(self._loop, self._interval_s) + IDLE_PROBE_INTERVAL_S
        self._set_timer(due_at, self.check)

    def _send(self, batch: bytes) -> None:
        self._owes_answer = False
        if self._stream.is_writable:
            self._stream.write_keepalive(batch)

    def _schedule_tick(self) -> None:
        self._set_timer(next_tick(self._loop, self._interval_s), self._on_tick)

    def _set_timer(self, due_at: float, callback: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if not self._is_stopped:
            self._timer = self._loop.call_at(due_at, callback)
