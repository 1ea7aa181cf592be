"""The replica's end of the stream to its source."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from raftdjango.formats.wire.peer_pb2 import Batch, CallEnvelope
from raftdjango.formats.wire.releases import encrypts
from raftdjango.formats.wire.replica_pb2 import Frame
from raftdjango.node.link.client import (
    NO_STREAM,
    CallFailed,
    Peer,
    describe_failure,
    open_stream,
)
from raftdjango.node.link.remote import read_result
from raftdjango.node.link.signing import InvalidSignature, PeerIdentity, frame_keys
from raftdjango.node.problems import join_sentences
from raftdjango.node.replica.channel import (
    CONNECTION_CLOSED,
    REPLICA,
    SOURCE,
    WINDOW_BYTES,
    Channel,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.conf import Settings
    from raftdjango.node.link.calls import Call, Result
    from raftdjango.node.link.client import OpenedStream
    from raftdjango.node.link.signing import Signer

PROXY_ADVICE = "Any proxy between a replica and its source must forward the Upgrade header."


class SourceLost(ConnectionError):
    """Raised when the source is unreachable or rejects the replica, or the replica disconnects.

    The exception's message gives the reason, and is empty if the source is not at fault.
    """


class Uplink(Channel):
    """A replica's stream to one source."""

    def __init__(self, opened: OpenedStream, settings: Settings, url: str) -> None:
        super().__init__(frame_keys(opened.request), settings)
        self.url = url
        self.is_plain = url.startswith("http:") and not encrypts(opened.sender.release)
        """Whether the stream is unencrypted because the source has yet to be upgraded."""
        self.cluster_id = opened.sender.cluster
        """The id of the source's cluster, or empty if the source has no cluster yet."""
        self.on_frame: Callable[[Uplink, Frame], None] = lambda link, frame: None
        """Called for each frame that is not a response to a call."""
        self.close_reason: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """A future that is resolved with the reason when the stream closes."""
        self.uncredited_bytes = 0
        """The size of the entries received since flow control credit was last granted."""
        self._pending_calls: dict[int, asyncio.Future[Frame]] = {}
        self._last_call_id = 0
        self.begin(opened.writer, opened.data)

    @classmethod
    async def open(
        cls, url: str, group: str, settings: Settings, signer: Signer, timeout_s: float
    ) -> Uplink:
        """Connect to the node at `url`. Raise `SourceLost` if the connection fails."""
        peer = Peer(SOURCE, [url], f"/raft/v1/{group}", settings=settings)
        try:
            opened = await open_stream(
                peer, "entries", signer, PeerIdentity(REPLICA), b"", timeout_s
            )
        except (CallFailed, InvalidSignature) as error:
            advice = PROXY_ADVICE if error.code == NO_STREAM else ""
            raise SourceLost(join_sentences(str(error), advice)) from error
        except OSError as error:
            _, reason = describe_failure(error)
            raise SourceLost(reason) from error
        return cls(opened, settings, url)

    def receive(self, frame: Frame) -> None:
        if not frame.call_id:
            self.on_frame(self, frame)
        elif (response := self._pending_calls.pop(frame.call_id, None)) is not None:
            response.set_result(frame)

    def grant_credit(self) -> None:
        """Grant the source flow control credit for the entries that have been received.

        Small amounts are accumulated to avoid sending a frame for each batch.
        """
        if self.uncredited_bytes >= WINDOW_BYTES // 8:
            self.send(Frame(credit_bytes=self.uncredited_bytes))
            self.uncredited_bytes = 0

    async def exchange(self, frame: Frame) -> Frame:
        """Send a frame and return the response. Raise `SourceLost` if the stream closes first."""
        self._last_call_id += 1
        frame.call_id = self._last_call_id
        response: asyncio.Future[Frame] = asyncio.get_running_loop().create_future()
        self._pending_calls[frame.call_id] = response
        self.send(frame)
        await self.wait_for(response)
        return response.result()

    async def call(self, call: Call[Result]) -> Result:
        """Return the source's response to a call, or raise `CallFailed` or `SourceLost`."""
        frame = await self.exchange(Frame(call=call.encode().call.SerializeToString()))
        return read_result(call, Batch(call=CallEnvelope.FromString(frame.call)))

    async def wait_for(self, future: asyncio.Future[Any]) -> None:
        """Wait until the future is done. Raise `SourceLost` if the stream closes first."""
        await asyncio.wait([future, self.close_reason], return_when=asyncio.FIRST_COMPLETED)
        if self.close_reason.done():
            raise SourceLost(self.close_reason.result())

    def disconnect(self, reason: str = "") -> None:
        """Close the stream. Pass a reason only if the source is at fault."""
        self.end("left", reason)

    def _on_end(self, code: str, reason: str) -> None:
        self.close_reason.set_result(reason if code else CONNECTION_CLOSED)
