"""A stream: one connection on which this node and a peer send each other batches, in frames.

A frame is length, counter, MAC and a `peer.Batch`.  The keys are those of this connection alone, and the
counters of each direction have no gap, so nothing can be changed, left out, or sent again.  What is
wrong ends the stream; both sides open new ones.  Nothing is answered.  Where nothing else is to be said, a
stream says so a few times a second: a peer that is silent is gone or cut off.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace
from hashlib import blake2b
from hmac import compare_digest
from struct import Struct
from typing import TYPE_CHECKING, Protocol

from google.protobuf.message import DecodeError

from raftcore.errors import Malformed
from raftdjango.node.bootstrap.decisions import PeerRefused
from raftdjango.node.sockets import sending_at_once
from raftdjango.node.transport.batches import Assembly, decode_batch
from raftdjango.wire.peer_pb2 import Batch, NodeIdentity

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.node.transport.port import PeerItem
    from raftdjango.node.transport.signing import PeerIdentity

logger = logging.getLogger("raftdjango.node")

HEAD = Struct(">IQ16s")
"""Length of the batch, counter, MAC over both and the batch."""
COVERED = Struct(">IQ")
FRAME_BYTES_MAX = 512 * 1024
"""Longest batch in a frame."""
SILENT_PULSES = 4
"""After so many without a byte the peer is given up."""


class StreamOwner(Protocol):
    """Whom a stream tells."""

    @property
    def identity(self) -> PeerIdentity:
        """What this node says of itself."""

    def take(self, sender: PeerIdentity, items: Sequence[PeerItem]) -> None:
        """Items from the peer; raises `PeerRefused`."""

    def on_free(self, stream: Stream) -> None:
        """It takes more."""

    def on_end(self, stream: Stream, code: str, why: str) -> None:
        """It has ended; `code` is empty where the peer or the network ended it."""


class Stream(asyncio.Protocol):
    """See above.  Lives on the loop."""

    def __init__(
        self,
        owner: StreamOwner,
        sender: PeerIdentity,
        keys: tuple[bytes, bytes],
        *,
        large_bytes_max: int,
        pulse_s: float,
    ) -> None:
        """`keys`: of the frames that go out, and of those that come in."""
        self.is_free = False
        """Whether what is written now leaves at once."""
        self._owner = owner
        self._sender = sender
        self._told: PeerIdentity | None = None
        self._out_key, self._in_key = (blake2b(key=key, digest_size=16) for key in keys)
        self._sent = self._received = 0
        self._buffer = bytearray()
        self._assembly = Assembly(large_bytes_max)
        self._pulse_s = pulse_s
        self._silent = 0
        self._has_spoken = False
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._transport: asyncio.Transport | None = None

    def begin(self, writer: asyncio.StreamWriter, data: bytes = b"") -> None:
        """Take a connection over from HTTP; `data` has come already."""
        self._writer = writer  # It would close the connection if it were forgotten.
        self._transport = sending_at_once(writer.transport)
        self._transport.set_protocol(self)
        self.is_free = True
        self._await_pulse()
        if data:
            self.data_received(data)

    def end(self, code: str = "stopped", why: str = "") -> None:
        """Close the connection."""
        if self._transport is not None:
            transport, self._transport = self._transport, None
            self.is_free = False
            if self._timer is not None:
                self._timer.cancel()
            transport.abort()
            self._owner.on_end(self, code, why)

    # -- out -----------------------------------------------------------------------------------

    def write(self, batch: bytes) -> None:
        """Send a batch."""
        if self._transport is None:
            return
        identity = self._owner.identity
        if identity is not self._told:
            self._told = identity
            told = NodeIdentity(
                cluster=identity.cluster, logged=identity.logged, forming=identity.forming
            )
            batch += Batch(identity=told).SerializeToString()  # Joined, two messages are one.
        self._sent += 1
        self._has_spoken = True
        mac = _mac(self._out_key, self._sent, batch)
        self._transport.write(HEAD.pack(len(batch), self._sent, mac) + batch)

    def pause_writing(self) -> None:
        """The peer or the network does not keep up."""
        self.is_free = False

    def resume_writing(self) -> None:
        """All that was written has left."""
        if self._transport is not None:
            self.is_free = True
            self._owner.on_free(self)

    def _await_pulse(self) -> None:
        """All streams of a node have theirs at one moment, so that it wakes up once for them."""
        # A tenth more, since a timer may be early by the clock's resolution.
        number = int(self._loop.time() / self._pulse_s + 1.1)
        self._timer = self._loop.call_at(number * self._pulse_s, self._pulse)

    def _pulse(self) -> None:
        self._await_pulse()
        self._silent += 1
        if self._silent > SILENT_PULSES:
            self.end("silent", "nothing is heard from it")
        elif self.is_free and not self._has_spoken:
            self.write(b"")
        self._has_spoken = False

    # -- in ------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Take every frame that is whole."""
        self._silent = 0
        buffer = self._buffer
        buffer += data
        while self._transport is not None and len(buffer) >= HEAD.size:
            size, counter, mac = HEAD.unpack_from(buffer)
            if size > FRAME_BYTES_MAX:
                self.end("too_large", f"it sent a frame of {size} bytes")
                return
            end = HEAD.size + size
            if len(buffer) < end:
                return
            batch = bytes(memoryview(buffer)[HEAD.size : end])
            del buffer[:end]
            self._received += 1
            if counter != self._received:
                self.end("replayed", f"it sent frame {counter} in place of {self._received}")
            elif not compare_digest(mac, _mac(self._in_key, counter, batch)):
                self.end("bad_signature", "it sent a frame whose signature does not fit")
            elif batch:
                self._take(batch)

    def connection_lost(self, exc: Exception | None) -> None:
        """The peer or the network has ended it."""
        self.end("")

    def _take(self, data: bytes) -> None:
        try:
            batch = Batch.FromString(data)
            if batch.HasField("identity"):
                told = batch.identity
                self._sender = replace(
                    self._sender, cluster=told.cluster, logged=told.logged, forming=told.forming
                )
            if batch.HasField("fragment"):
                items = self._assembly.add(batch.fragment)
                if items is None:
                    return
            else:
                items = decode_batch(batch)
            self._owner.take(self._sender, items)
        except PeerRefused as refusal:
            self.end(refusal.code, refusal.detail)
        except (DecodeError, Malformed) as error:
            self.end("malformed", f"it sent a frame that is no batch: {error}")
        except Exception as error:
            logger.error("A batch could not be taken.", exc_info=error)
            self.end("error", "this node failed to take a batch, see above")


def _mac(key: blake2b, counter: int, batch: bytes) -> bytes:
    mac = key.copy()
    mac.update(COVERED.pack(len(batch), counter) + batch)
    return mac.digest()
