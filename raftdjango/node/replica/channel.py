"""The base class for both ends of the stream between a replica and its source."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from typing import TYPE_CHECKING

from raftdjango.formats.wire.replica_pb2 import Fragment, Frame
from raftdjango.node.link.batches import FRAGMENT_BYTES, OVERHEAD_BYTES
from raftdjango.node.link.stream import SignedStream

if TYPE_CHECKING:
    from raftdjango.conf import Settings

logger = logging.getLogger("raftdjango.node")

# The two ends sign their messages with these fixed names instead of their node ids, because a
# replica knows only the address of its source.
SOURCE = "source"
REPLICA = "replica"

WINDOW_BYTES = 8 * 1024 * 1024
"""The flow control window: the number of bytes a source may send without further credit."""
CONNECTION_CLOSED = "The connection was closed."


class Channel(SignedStream):
    """A signed stream that carries frames of any size.

    Large frames are split into fragments so that they do not delay lock messages and responses.
    """

    def __init__(self, keys: tuple[bytes, bytes], settings: Settings) -> None:
        super().__init__(keys, keepalive_s=settings.election_timeout_ms / 2000)
        self._reassembly_bytes_max = settings.transaction_bytes_max + OVERHEAD_BYTES
        self._unsent_frames: deque[memoryview] = deque()
        self._reassembly_buffer = bytearray()

    @property
    def is_drained(self) -> bool:
        """Whether all outgoing data has been passed to the socket and more can be written."""
        return self.is_writable and not self._unsent_frames

    def send(self, frame: Frame, *, in_order: bool = False) -> None:
        """Send a frame. A small frame may overtake queued frames unless `in_order` is true."""
        self.send_encoded(frame.SerializeToString(), in_order=in_order)

    def send_encoded(self, data: bytes, *, in_order: bool) -> None:
        """Send a frame that has already been serialized."""
        if len(data) <= FRAGMENT_BYTES and not (in_order and self._unsent_frames):
            self.write(data)
        else:
            self._unsent_frames.append(memoryview(data))
            if len(self._unsent_frames) == 1:
                self._on_writable()

    def receive(self, frame: Frame) -> None:
        """Handle a frame from the other end of the stream."""
        raise NotImplementedError

    def on_drained(self) -> None:
        """Called when the send queue becomes empty. Subclasses may override this to send more."""

    def _on_writable(self) -> None:
        if self.is_drained:
            self.on_drained()
        elif self.is_writable:
            data = self._unsent_frames.popleft()
            remainder = data[FRAGMENT_BYTES:]
            if remainder:
                self._unsent_frames.appendleft(remainder)
            fragment = Fragment(data=bytes(data[:FRAGMENT_BYTES]), is_last=not remainder)
            self.write(Frame(fragment=fragment).SerializeToString())
            # Send one fragment per event loop iteration so that a member can send its heartbeats
            # between fragments.
            asyncio.get_running_loop().call_soon(self._on_writable)

    def _on_frame(self, data: bytes) -> None:
        try:
            frame = Frame.FromString(data)
            if frame.HasField("fragment"):
                self._on_fragment(frame.fragment)
            else:
                self.receive(frame)
        except OSError as error:
            self.end("error", str(error))
        except Exception as error:
            logger.error("Failed to process a frame on a replica stream.", exc_info=error)
            self.end("error", "This node failed to process a frame. See its log for details.")

    def _on_fragment(self, fragment: Fragment) -> None:
        self._reassembly_buffer += fragment.data
        if len(self._reassembly_buffer) > self._reassembly_bytes_max:
            self.end(
                "too_large",
                "The other node sent a frame that exceeds this node's size limit. Set "
                "RAFTDJANGO['TRANSACTION_BYTES_MAX'] to the same value on all machines.",
            )
        elif fragment.is_last:
            data = self._reassembly_buffer
            self._reassembly_buffer = bytearray()
            self.receive(Frame.FromString(bytes(data)))
