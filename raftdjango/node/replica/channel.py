"""One end of the stream between a replica and its source. It carries frames of any size."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from typing import TYPE_CHECKING

from raftdjango.node.link.batches import FRAGMENT_BYTES, OVERHEAD_BYTES
from raftdjango.node.link.stream import SignedStream
from raftdjango.wire.replica_pb2 import Fragment, Frame

if TYPE_CHECKING:
    from raftdjango.conf import Settings

logger = logging.getLogger("raftdjango.node")

SOURCE, REPLICA = "source", "replica"
"""The names under which the two ends sign, since a replica knows only its source's address."""
WINDOW_BYTES = 8 * 1024 * 1024
"""The most bytes of entries that a source sends before the replica says that it has taken them."""


class Channel(SignedStream):
    """Cuts large frames into pieces, so that locks and answers need not wait behind them."""

    def __init__(self, keys: tuple[bytes, bytes], settings: Settings) -> None:
        super().__init__(keys, keepalive_s=settings.election_timeout_ms / 2000)
        self._bytes_max = settings.transaction_bytes_max + OVERHEAD_BYTES
        self._unsent: deque[memoryview] = deque()
        self._pieces = bytearray()

    @property
    def is_clear(self) -> bool:
        """Whether the socket has accepted all that was sent."""
        return self.is_writable and not self._unsent

    def send(self, frame: Frame, *, in_order: bool = False) -> None:
        """Send a frame. A small one overtakes large ones, unless it has to stay `in_order`."""
        self.send_encoded(frame.SerializeToString(), in_order=in_order)

    def send_encoded(self, data: bytes, *, in_order: bool) -> None:
        """Do the same with a frame that is serialized already."""
        if len(data) <= FRAGMENT_BYTES and not (in_order and self._unsent):
            self.write(data)
        else:
            self._unsent.append(memoryview(data))
            if len(self._unsent) == 1:
                self._on_writable()

    def receive(self, frame: Frame) -> None:
        """Handle a frame from the other end."""
        raise NotImplementedError

    def on_clear(self) -> None:
        """Send more, because the socket has accepted all that was sent."""

    def _on_writable(self) -> None:
        if self.is_clear:
            self.on_clear()
        elif self.is_writable:
            data = self._unsent.popleft()
            if rest := data[FRAGMENT_BYTES:]:
                self._unsent.appendleft(rest)
            fragment = Fragment(data=bytes(data[:FRAGMENT_BYTES]), is_last=not rest)
            self.write(Frame(fragment=fragment).SerializeToString())
            # One piece per iteration of the loop lets a member's heartbeats out in between.
            asyncio.get_running_loop().call_soon(self._on_writable)

    def _on_frame(self, data: bytes) -> None:
        try:
            frame = Frame.FromString(data)
            if not frame.HasField("fragment"):
                self.receive(frame)
                return
            self._pieces += frame.fragment.data
            if len(self._pieces) > self._bytes_max:
                reason = "Have RAFTDJANGO['TRANSACTION_BYTES_MAX'] the same on all machines"
                self.end("too_large", f"it sent more than this node takes at once. {reason}")
            elif frame.fragment.is_last:
                whole, self._pieces = self._pieces, bytearray()
                self.receive(Frame.FromString(bytes(whole)))
        except OSError as error:
            self.end("error", f"{error}")
        except Exception as error:
            logger.error("A frame could not be taken.", exc_info=error)
            self.end("error", "this node failed to take a frame, see above")
