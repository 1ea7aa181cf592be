"""One peer: two ways to it, one for what is urgent and one for entries, so that these delay no heartbeat.

Each way has a queue and a stream that this node opens.  If this node cannot call the peer, the stream that
the peer has opened carries everything.  Where there is none at all, since the peer is of an earlier release
or a proxy lets none through, items travel in POST requests.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Protocol

from raftcore.messages import (
    Heartbeat,
    HeartbeatResponse,
    PreVote,
    PreVoteResponse,
    ReadIndex,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from raftdjango.node.bootstrap.decisions import PeerRefused
from raftdjango.node.transport.batches import OVERHEAD_BYTES, cut, encode_batch, size_of
from raftdjango.node.transport.calls import UNREACHABLE, Caller, CallRefused, open_stream
from raftdjango.node.transport.signing import SignatureRefused, frame_keys
from raftdjango.node.transport.stream import Stream
from raftdjango.wire.peer_pb2 import LockMessage, MemberFacts

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.conf import Settings
    from raftdjango.node.bootstrap.decisions import Nodes
    from raftdjango.node.transport.calls import Peer
    from raftdjango.node.transport.port import PeerItem
    from raftdjango.node.transport.signing import Envelope, PeerIdentity, Signer

logger = logging.getLogger("raftdjango.node")

CONTROL = {
    Heartbeat,
    HeartbeatResponse,
    PreVote,
    PreVoteResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
    ReadIndex,
    ReadIndexResponse,
    MemberFacts,
}
REPEATED_LOCK_MESSAGES = (LockMessage.HOLD, LockMessage.WAITING, LockMessage.WANTED)
CONTROL_BYTES_MAX = 1024 * 1024
BATCH_BYTES = 256 * 1024
"""A batch takes no further items here; a longer one, of one item, is cut into pieces."""
POST_S = 3.0
"""After so long with POST requests a stream is tried again."""
SETTLED_S = 1.0
"""What has lasted so long may be begun anew at once."""


class LinkOwner(Protocol):
    """What a link needs of its transport."""

    @property
    def identity(self) -> PeerIdentity: ...

    @property
    def nodes(self) -> Nodes: ...

    def introduction(self) -> bytes: ...

    def take(self, sender: PeerIdentity, items: Sequence[PeerItem]) -> None: ...

    def undelivered(self, to: str, items: Sequence[PeerItem]) -> None: ...

    def cut_off(self, name: str) -> None: ...

    def gone(self, name: str) -> None: ...

    def refused(self, sender: PeerIdentity, refusal: CallRefused) -> None: ...


class Link:
    """See above."""

    def __init__(self, settings: Settings, peer: Peer, signer: Signer, owner: LinkOwner) -> None:
        self.peer = peer
        self.admitted: tuple[PeerIdentity, int] | None = None
        """Peer and `Forming.revision` when the peer was let in: the check needs no repetition."""
        self.refused = ""
        """Why it was not let in, if so."""
        large = settings.transaction_bytes_max + OVERHEAD_BYTES
        self.control = Way("control", CONTROL_BYTES_MAX, large, settings, peer, signer, owner)
        self.entries = Way("entries", large, large, settings, peer, signer, owner)
        self.ways = {way.name: way for way in (self.control, self.entries)}

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Begin to carry."""
        for way in self.ways.values():
            way.start(loop)

    def stop(self) -> None:
        """End; what is queued is dropped."""
        for way in self.ways.values():
            way.stop()

    def opened(self, request: Envelope, way: str, writer: asyncio.StreamWriter) -> None:
        """The peer has opened a stream by `request`."""
        if way in self.ways:
            self.ways[way].opened(request, writer)
        else:
            writer.transport.abort()

    def send(self, item: PeerItem) -> None:
        """Keep `item` for the next `flush`."""
        # A holder must not seem silent while its large proposal travels.
        is_control = type(item) in CONTROL or (
            type(item) is LockMessage and item.kind in REPEATED_LOCK_MESSAGES
        )
        (self.control if is_control else self.entries).send(item)

    def flush(self) -> None:
        """Have what is queued leave."""
        self.control.flush()
        self.entries.flush()


class Way:
    """Carries one kind of items to one peer."""

    def __init__(
        self,
        name: str,
        queue_bytes_max: int,
        large_bytes_max: int,
        settings: Settings,
        peer: Peer,
        signer: Signer,
        owner: LinkOwner,
    ) -> None:
        self.name = name
        self.own: Stream | None = None
        """The stream that this node has opened."""
        self.theirs: Stream | None = None
        """The one that the peer has opened."""
        self._queue_bytes_max = queue_bytes_max
        self._large_bytes_max = large_bytes_max
        self._peer = peer
        self._signer = signer
        self._owner = owner
        self._pause_s = settings.heartbeat_ms / 1000
        self._pulse_s = settings.election_timeout_ms / 4000
        self._post_s = settings.election_timeout_ms / 1000
        self._jitter = random.Random()  # noqa: S311 - spreads retries, guards nothing
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[None] | None = None
        self._queue: list[PeerItem] = []
        self._queue_bytes = 0
        self._posted: list[PeerItem] = []
        """Under way in a POST request."""
        self._pieces: Iterator[bytes] | None = None
        """What is left of a large batch."""
        self._cutting: Stream | None = None
        """What carries it."""
        self._ended = asyncio.Event()
        """`own` has."""
        self._is_wanted = asyncio.Event()
        """Something waits that no stream takes."""

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Begin to carry."""
        self._loop = loop
        self._task = loop.create_task(self._run())

    def stop(self) -> None:
        """End; what is queued is dropped."""
        self._loop = None
        if self._task is not None:
            self._task.cancel()
        for stream in (self.own, self.theirs):
            if stream is not None:
                stream.end()

    # -- out -----------------------------------------------------------------------------------

    def send(self, item: PeerItem) -> None:
        """Queue `item`, or tell that there is no room."""
        size = size_of(item)
        if self._queue and self._queue_bytes + size > self._queue_bytes_max:
            self._owner.undelivered(self._peer.node_id, [item])
            return
        self._queue.append(item)
        self._queue_bytes += size

    def flush(self) -> None:
        """Write what is queued, as far as a stream takes it."""
        if not self._queue and self._pieces is None:
            return
        # All pieces go the same way, also if a better one opens meanwhile.
        stream = self._cutting or self.own or self.theirs
        if stream is None:
            self._is_wanted.set()
            return
        while stream.is_free and self._pieces is None and self._queue:
            items, size = self._next_items()
            if size > BATCH_BYTES:
                self._pieces, self._cutting = cut(items), stream
            else:
                stream.write(encode_batch(items))
        if stream.is_free and self._pieces is not None:
            piece = next(self._pieces, None)
            if piece is None:
                self._pieces = self._cutting = None
            else:
                stream.write(piece)
            # One at a time: heartbeats to all peers leave in between.
            assert self._loop is not None
            self._loop.call_soon(self.flush)

    def _next_items(self) -> tuple[list[PeerItem], int]:
        """What goes into one batch, one item at least, and about how many bytes."""
        queue, size = self._queue, self._queue_bytes
        if size <= BATCH_BYTES:
            self._queue, self._queue_bytes = [], 0
            return queue, size
        count, size = 1, size_of(queue[0])
        while count < len(queue) and size + (more := size_of(queue[count])) <= BATCH_BYTES:
            count, size = count + 1, size + more
        self._queue, self._queue_bytes = queue[count:], self._queue_bytes - size
        return queue[:count], size

    # -- streams -------------------------------------------------------------------------------

    def opened(self, request: Envelope, writer: asyncio.StreamWriter) -> None:
        """The peer has opened a stream; its last one has no use any more."""
        if self.theirs is not None:
            self.theirs.end()
        there, back = frame_keys(request)
        self.theirs = self._stream(request.sender, (back, there))
        self.theirs.begin(writer)
        self.flush()

    def _stream(self, sender: PeerIdentity, keys: tuple[bytes, bytes]) -> Stream:
        return Stream(
            self, sender, keys, large_bytes_max=self._large_bytes_max, pulse_s=self._pulse_s
        )

    async def _run(self) -> None:
        """Have a stream to the peer, or POST requests for a while; and so again."""
        loop = asyncio.get_running_loop()
        failures = 0
        while True:
            began, url = loop.time(), self._peer.url
            try:
                await self._carry()
            except Exception as error:
                self._failed(error, url)
            failures = 0 if loop.time() - began > SETTLED_S else failures + 1
            ceiling = min(self._pause_s, 0.01 * 2 ** min(failures, 10))
            await asyncio.sleep(ceiling * self._jitter.uniform(0.5, 1.0))

    async def _carry(self) -> None:
        try:
            opened = await open_stream(
                self._peer,
                self.name,
                self._signer,
                self._owner.identity,
                self._owner.introduction(),
            )
        except CallRefused as refusal:
            # An earlier release answers 404, and some proxies let no stream through.
            if refusal.code != "no_stream" and not refusal.code.startswith("http_4"):
                raise
            await self._post()
            return
        self.own = self._stream(opened.sender, frame_keys(opened.request))
        self._ended.clear()
        self.own.begin(opened.writer, opened.data)
        self.flush()
        with contextlib.suppress(TimeoutError):
            # Not wait_for(): in Python 3.11 it drops a cancellation that comes with the event.
            async with asyncio.timeout(SETTLED_S):
                await self._ended.wait()
            return  # Most likely the peer lets this node in no more, and has said why.
        self._peer.is_up(self.name)
        await self._ended.wait()

    @property
    def _forming(self) -> Nodes:
        """Sent along until a cluster id exists, so that the other side can name both lists."""
        return () if self._owner.identity.cluster else self._owner.nodes

    # -- StreamOwner ---------------------------------------------------------------------------

    @property
    def identity(self) -> PeerIdentity:
        """What this node says of itself."""
        return self._owner.identity

    def take(self, sender: PeerIdentity, items: Sequence[PeerItem]) -> None:
        """Items from the peer; raises `PeerRefused`."""
        self._owner.take(sender, items)

    def on_free(self, stream: Stream) -> None:
        """A stream takes more."""
        self.flush()

    def on_end(self, stream: Stream, code: str, why: str) -> None:
        """A stream has ended."""
        if stream is self._cutting:
            self._pieces = self._cutting = None
        if stream is self.own:
            self.own = None
            self._ended.set()
        elif stream is self.theirs:
            self.theirs = None
        if why:
            self._peer.is_down(self.name, code, why)
        if self._loop is not None:
            self._owner.cut_off(self._peer.node_id)

    # -- POST ----------------------------------------------------------------------------------

    async def _post(self) -> None:
        """Carry by POST requests for a while."""
        loop = asyncio.get_running_loop()
        until = loop.time() + POST_S
        caller = Caller(self._post_s, self._peer, self._signer)
        thread = ThreadPoolExecutor(1, f"raft-post-{self._peer.node_id}")
        try:
            while loop.time() < until:
                if self._queue:
                    for batch in self._next_batches():
                        reply = await loop.run_in_executor(
                            thread, caller.post, batch, self._owner.identity
                        )
                        self._peer.is_up(self.name)
                        self._owner.take(reply.sender, reply.items)
                    self._posted = []
                else:
                    self._is_wanted.clear()
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout_at(until):
                            await self._is_wanted.wait()
        finally:
            thread.submit(caller.stop)
            thread.shutdown(wait=False)

    def _next_batches(self) -> Iterable[bytes]:
        self._posted, size = self._next_items()
        if size > BATCH_BYTES:
            return cut(self._posted, forming=self._forming, named=True)
        return [encode_batch(self._posted, forming=self._forming)]

    # -- failures ------------------------------------------------------------------------------

    def _failed(self, error: Exception, url: str) -> None:
        """There is no way to the peer now: what has waited for one is lost, and Raft repeats."""
        match error:
            case CallRefused(code=code, detail=detail, sender=sender):
                if sender is not None and sender.cluster:
                    self._owner.refused(sender, error)
            case SignatureRefused(code=code, detail=detail) | PeerRefused(code=code, detail=detail):
                pass
            case OSError():
                code, detail = UNREACHABLE, f"not reachable ({_reason(error)})"
                self._peer.does_not_answer(url)
            case _:
                # A way outlives what it carries: without it the peer would be cut off.
                logger.error("Peer %s: a batch was dropped.", self._peer.node_id, exc_info=error)
                code, detail = "error", "a batch was dropped, see above"
        self._peer.is_down(self.name, code, detail)
        lost, self._posted = self._posted, []
        if self.theirs is None:
            lost += self._queue
            self._queue, self._queue_bytes = [], 0
            self._owner.gone(self._peer.node_id)
        if lost:
            self._owner.undelivered(self._peer.node_id, lost)


def _reason(error: OSError) -> str:
    """In few words; asyncio's own text for a refused connection does not say that it was refused."""
    if error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    return error.strerror or str(error) or type(error).__name__
