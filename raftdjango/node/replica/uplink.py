"""A replica's end of the stream to its source."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from raftdjango.node.link.client import (
    NO_STREAM,
    CallFailed,
    Peer,
    describe_failure,
    open_stream,
)
from raftdjango.node.link.remote import read_result
from raftdjango.node.link.signing import InvalidSignature, PeerIdentity, frame_keys
from raftdjango.node.replica.channel import REPLICA, SOURCE, WINDOW_BYTES, Channel
from raftdjango.wire.peer_pb2 import Batch, CallEnvelope
from raftdjango.wire.releases import OLDEST_SUPPORTED
from raftdjango.wire.replica_pb2 import Frame

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.conf import Settings
    from raftdjango.node.link.calls import Call, Result
    from raftdjango.node.link.client import OpenedStream
    from raftdjango.node.link.signing import Signer

ADVICE = {
    "http_404": f"If it is a raftnode, upgrade it to raftdjango {OLDEST_SUPPORTED} or later",
    NO_STREAM: "A replica needs a proxy that passes it on",
}


class SourceLost(ConnectionError):
    """The source cannot be reached, has refused, or is left. The message says why."""


class Uplink(Channel):
    """The stream to one source."""

    def __init__(self, opened: OpenedStream, settings: Settings, url: str) -> None:
        super().__init__(frame_keys(opened.request), settings)
        self.url = url
        self.cluster_id = opened.sender.cluster
        """The cluster of the source's database. Empty if it has none."""
        self.on_frame: Callable[[Uplink, Frame], None] = lambda link, frame: None
        """Gets the frames that answer no call."""
        self.ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Gets the reason when the stream ends."""
        self.untaken_bytes = 0
        """The size of the entries that have come since the source was last given room."""
        self._calls: dict[int, asyncio.Future[Frame]] = {}
        self._last_call = 0
        self.begin(opened.writer, opened.data)

    @classmethod
    async def open(cls, url: str, group: str, settings: Settings, signer: Signer) -> Uplink:
        """Connect to the node at `url`, or raise `SourceLost`."""
        peer = Peer(SOURCE, [url], f"/raft/v1/{group}", ca_file=settings.ca_file)
        try:
            opened = await open_stream(peer, "entries", signer, PeerIdentity(REPLICA), b"")
        except (CallFailed, InvalidSignature) as refusal:
            advice = ADVICE.get(refusal.code)
            raise SourceLost(f"{refusal} {advice}" if advice else f"{refusal}") from refusal
        except OSError as error:
            raise SourceLost(describe_failure(error)[1]) from error
        return cls(opened, settings, url)

    def receive(self, frame: Frame) -> None:
        if not frame.call_id:
            self.on_frame(self, frame)
        elif (answer := self._calls.pop(frame.call_id, None)) is not None:
            answer.set_result(frame)

    def give_room(self) -> None:
        """Let the source send as many bytes of entries as have come, if that is worth a frame."""
        if self.untaken_bytes >= WINDOW_BYTES // 8:
            self.send(Frame(credit_bytes=self.untaken_bytes))
            self.untaken_bytes = 0

    async def exchange(self, frame: Frame) -> Frame:
        """Send a frame and return its answer. Raise `SourceLost` if the stream ends first."""
        frame.call_id = self._last_call = self._last_call + 1
        answer: asyncio.Future[Frame] = asyncio.get_running_loop().create_future()
        self._calls[frame.call_id] = answer
        self.send(frame)
        await self.wait_for(answer)
        return answer.result()

    async def call(self, call: Call[Result]) -> Result:
        """Return the source's answer to a call, or raise `CallFailed` or `SourceLost`."""
        frame = await self.exchange(Frame(call=call.encode().call.SerializeToString()))
        return read_result(call, Batch(call=CallEnvelope.FromString(frame.call)))

    async def wait_for(self, future: asyncio.Future[Any]) -> None:
        """Wait until the future is done, or raise `SourceLost` if the stream ends first."""
        await asyncio.wait([future, self.ended], return_when=asyncio.FIRST_COMPLETED)
        if self.ended.done():
            raise SourceLost(self.ended.result())

    def leave(self, reason: str) -> None:
        """End the stream. Without `why`, the source is not to blame."""
        self.end("left", reason)

    def _on_end(self, code: str, reason: str) -> None:
        self.ended.set_result(reason if code else "the connection has ended")
