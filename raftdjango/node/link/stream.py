"""Streams: persistent connections over which two nodes exchange batches in signed frames.

A frame consists of a length, a counter, a message authentication code (MAC) and a `Batch`. Each
connection has its own keys, and the counters in each direction are consecutive, so no frame can be
modified, dropped or replayed without detection. An invalid frame closes the stream, and the nodes
then open a new stream. Frames are not acknowledged.

Keepalive frames reveal a peer that is down or unreachable (see `keepalive.py`).
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace
from hashlib import blake2b
from hmac import compare_digest
from struct import Struct
from typing import TYPE_CHECKING, Protocol, cast

from google.protobuf.message import DecodeError

from raftcore.errors import Malformed
from raftdjango.formats.wire.peer_pb2 import Batch, NodeIdentity
from raftdjango.node.link.batches import BatchAssembler, decode_batch
from raftdjango.node.link.keepalive import PROBE, Keepalive
from raftdjango.node.link.roster import PeerRejected
from raftdjango.node.link.sockets import disable_write_buffering

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.node.link.interface import PeerItem
    from raftdjango.node.link.signing import PeerIdentity

logger = logging.getLogger("raftdjango.node")

HEADER = Struct(">IQ16s")
"""The frame header: the batch length, the counter, and a MAC of those two fields and the batch."""
SIGNED_HEADER = Struct(">IQ")
"""The part of the header that the MAC covers."""
FRAME_BYTES_MAX = 512 * 1024
"""Maximum size of the batch in one frame."""
SILENT = "silent"
"""The error code for a stream that was closed because the peer stopped sending data."""


class StreamOwner(Protocol):
    """The callbacks that a stream invokes on its lane."""

    @property
    def identity(self) -> PeerIdentity:
        """The identity that this node sends with its messages."""

    def deliver(self, sender: PeerIdentity, items: Sequence[PeerItem]) -> None:
        """Handle items from the peer, or raise `PeerRejected` to close the stream."""

    def on_writable(self) -> None:
        """Resume sending now that the stream is writable again."""

    def is_essential(self, stream: PeerStream) -> bool:
        """Return whether the stream must be watched even while it is unused."""

    def on_doubt(self, silent_ticks: int) -> None:
        """Check the lane's other stream, because this stream is about to time out."""

    def on_end(self, stream: PeerStream, code: str, reason: str) -> None:
        """Handle a closed stream. `code` is empty if the stream was not closed by this node."""


class SignedStream(asyncio.Protocol):
    """Base class for one end of a stream. Subclasses interpret the contents of the frames.

    Use it only on the event loop.
    """

    def __init__(self, keys: tuple[bytes, bytes], *, keepalive_s: float) -> None:
        """Initialize the stream. `keys` is the pair of MAC keys (outgoing, incoming)."""
        self.is_writable = False
        """Whether the socket has accepted all data written so far."""
        self._out_key, self._in_key = (blake2b(key=key, digest_size=16) for key in keys)
        self._sent_counter = 0
        self._received_counter = 0
        self._buffer = bytearray()
        self.keepalive = Keepalive(self, keepalive_s)
        self._loop = asyncio.get_running_loop()
        self._writer: asyncio.StreamWriter | None = None
        self._transport: asyncio.Transport | None = None

    def begin(self, writer: asyncio.StreamWriter, data: bytes = b"") -> None:
        """Take over a connection after the HTTP upgrade. `data` holds any bytes already read."""
        # Keep a reference, because a writer closes its connection when it is garbage collected.
        self._writer = writer
        if writer.transport.is_closing():
            # The peer has already disconnected, and only the previous protocol was notified.
            self._transport = cast("asyncio.Transport", writer.transport)
            self._loop.call_soon(self.end, "")
            return
        self._transport = disable_write_buffering(writer.transport)
        self._transport.set_protocol(self)
        self.is_writable = True
        self.keepalive.start()
        if data:
            self.data_received(data)

    def end(self, code: str = "stopped", reason: str = "") -> None:
        """Close the connection and report the reason to the owner."""
        if self._transport is not None:
            transport = self._transport
            self._transport = None
            self.is_writable = False
            self.keepalive.stop()
            transport.abort()
            self._on_end(code, reason)

    # -- Sending -------------------------------------------------------------------------------

    def write(self, batch: bytes) -> None:
        """Send an encoded batch in one frame."""
        self.keepalive.on_data_sent()
        self._write_frame(batch)

    def _write_frame(self, batch: bytes) -> None:
        # A closing TLS transport would log "SSL connection is closed" for each write.
        if self._transport is None or self._transport.is_closing():
            return
        self._sent_counter += 1
        mac = _mac(self._out_key, self._sent_counter, batch)
        self._transport.write(HEADER.pack(len(batch), self._sent_counter, mac) + batch)

    def pause_writing(self) -> None:
        """Stop accepting batches because the peer or the network cannot keep up."""
        self.is_writable = False

    def resume_writing(self) -> None:
        """Start accepting batches again now that the write buffer has drained."""
        if self._transport is not None:
            self.is_writable = True
            self._on_writable()

    # -- WatchedStream -------------------------------------------------------------------------

    @property
    def is_essential(self) -> bool:
        """Whether the stream must be watched even while it is unused."""
        return True

    def write_keepalive(self, batch: bytes) -> None:
        """Send a frame that does not count as data."""
        self._write_frame(batch)

    def on_doubt(self, silent_ticks: int) -> None:
        """Handle a silence that will probably end in a timeout."""

    def on_timeout(self) -> None:
        """Close the stream because the peer has been silent for too long."""
        self.end(SILENT, "The connection timed out because no data was received.")

    # -- Receiving -----------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Verify and deliver every complete frame."""
        self.keepalive.on_heard()
        buffer = self._buffer
        buffer += data
        while self._transport is not None and len(buffer) >= HEADER.size:
            size, counter, mac = HEADER.unpack_from(buffer)
            if size > FRAME_BYTES_MAX:
                self.end("too_large", f"Received a frame of {size} bytes, which is too large.")
                return
            end = HEADER.size + size
            if len(buffer) < end:
                # On a slow network, the sender must not time out while a frame is in transit.
                self.keepalive.on_data_received()
                return
            batch = bytes(memoryview(buffer)[HEADER.size : end])
            del buffer[:end]
            self._received_counter += 1
            if counter != self._received_counter:
                self.end(
                    "replayed",
                    f"Expected frame {self._received_counter}, but received frame {counter}.",
                )
            elif not compare_digest(mac, _mac(self._in_key, counter, batch)):
                self.end("bad_signature", "Received a frame with an invalid signature.")
            elif batch:
                self._on_frame(batch)

    def connection_lost(self, exc: Exception | None) -> None:
        """Close the stream after the peer or the network has closed the connection."""
        self.end("")

    def _on_frame(self, data: bytes) -> None:
        raise NotImplementedError

    def _on_writable(self) -> None:
        raise NotImplementedError

    def _on_end(self, code: str, reason: str) -> None:
        raise NotImplementedError


class PeerStream(SignedStream):
    """One end of a stream between two members. Each frame contains a `Batch`."""

    def __init__(
        self,
        owner: StreamOwner,
        sender: PeerIdentity,
        keys: tuple[bytes, bytes],
        *,
        large_bytes_max: int,
        keepalive_s: float,
    ) -> None:
        super().__init__(keys, keepalive_s=keepalive_s)
        self._owner = owner
        self.is_rejection_expected = False
        """Whether the stream was closed by a `PeerRejected` error that needs no warning."""
        self._sender = sender
        self._sent_identity: PeerIdentity | None = None
        self._assembler = BatchAssembler(large_bytes_max)

    @property
    def is_essential(self) -> bool:
        """Whether the stream must be watched even while it is unused."""
        return self._owner.is_essential(self)

    def on_doubt(self, silent_ticks: int) -> None:
        """Let the owner check the lane's other stream."""
        self._owner.on_doubt(silent_ticks)

    def _write_frame(self, batch: bytes) -> None:
        """Send a batch in one frame. Include this node's identity if the identity has changed."""
        identity = self._owner.identity
        if identity is not self._sent_identity:
            self._sent_identity = identity
            update = NodeIdentity(
                cluster=identity.cluster, logged=identity.logged, nodes_digest=identity.nodes_digest
            )
            # Protobuf merges concatenated messages into one.
            batch += Batch(identity=update, answers_probes=True).SerializeToString()
        super()._write_frame(batch)

    def _on_writable(self) -> None:
        self._owner.on_writable()

    def _on_end(self, code: str, reason: str) -> None:
        self._owner.on_end(self, code, reason)

    def _on_frame(self, data: bytes) -> None:
        if data == PROBE:
            self.keepalive.on_probe()
            return
        self.keepalive.on_data_received()
        try:
            batch = Batch.FromString(data)
            if batch.HasField("identity"):
                self.keepalive.peer_answers = batch.answers_probes
                update = batch.identity
                self._sender = replace(
                    self._sender,
                    cluster=update.cluster,
                    logged=update.logged,
                    nodes_digest=update.nodes_digest,
                )
            if batch.HasField("fragment"):
                items = self._assembler.add(batch.fragment)
                if items is None:
                    return
            else:
                items = decode_batch(batch)
            self._owner.deliver(self._sender, items)
        except PeerRejected as error:
            self.is_rejection_expected = error.is_expected
            self.end(error.code, error.detail)
        except (DecodeError, Malformed) as error:
            self.end("malformed", f"Received a frame that is not a valid batch: {error}")
        except Exception as error:
            logger.error("Failed to process a batch from a peer.", exc_info=error)
            self.end("error", "Failed to process a batch. See this node's log for details.")


def _mac(key: blake2b, counter: int, batch: bytes) -> bytes:
    mac = key.copy()
    mac.update(SIGNED_HEADER.pack(len(batch), counter) + batch)
    return mac.digest()
