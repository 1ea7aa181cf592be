"""The link to one peer, which queues outgoing items and keeps the connections open.

A link has two *lanes*: `control` for heartbeats and other urgent messages, and `entries` for the
rest. So a large entry never delays a heartbeat. Each lane has a queue, and sends by the first of
these that is available:

1. The stream that this node has opened to the peer.
2. The stream that the peer has opened, if this node cannot connect to the peer.
3. POST requests, if a proxy blocks the upgrade.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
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
from raftdjango.node.link.batches import OVERHEAD_BYTES, cut, decode_batch, encode_batch, size_of
from raftdjango.node.link.client import (
    NO_STREAM,
    UNREACHABLE,
    CallFailed,
    PostClient,
    describe_failure,
    open_stream,
)
from raftdjango.node.link.roster import PeerRejected
from raftdjango.node.link.signing import RUN_BYTES, InvalidSignature, frame_keys
from raftdjango.node.link.stream import PeerStream
from raftdjango.node.tasks import back_off, offload, wait_for
from raftdjango.wire.peer_pb2 import LockMessage, MemberInfo, MemberReport

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from raftdjango.conf import Settings
    from raftdjango.node.link.client import Peer
    from raftdjango.node.link.interface import PeerItem
    from raftdjango.node.link.roster import Nodes
    from raftdjango.node.link.signing import Envelope, PeerIdentity, Signer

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
    MemberInfo,
    MemberReport,
}
"""The types of items that travel in the control lane."""
REPEATED_LOCK_MESSAGES = (LockMessage.HOLD, LockMessage.WAITING, LockMessage.WANTED)
CONTROL_BYTES_MAX = 1024 * 1024
BATCH_BYTES = 256 * 1024
"""The size up to which items are put into one batch. A larger item is sent in pieces."""
POST_S = 3.0
"""How long a lane uses POST requests before it tries to open a stream again."""
UNKNOWN_GROUP_S = 4.0
"""The longest pause between calls of a peer that lacks the database.

With many new shards, quicker calls would overload it. Once it has the database, it calls itself.
"""
CONNECTING_MAX = 8
"""How many lanes may connect to one peer at a time."""
SLOW_REQUESTS = "no stream can be opened, so messages travel in single requests, which is slower"
FIRST_PAUSE_S = 0.01
STABLE_S = 1.0
"""A connection that lasts this long counts as working, and resets the backoff for reconnecting."""


def is_control(item: PeerItem) -> bool:
    """Return whether an item travels in the control lane."""
    # Lock confirmations do, so that a holder does not seem silent while its large proposal is sent.
    return type(item) in CONTROL or (
        type(item) is LockMessage and item.kind in REPEATED_LOCK_MESSAGES
    )


class ConnectionTurns(dict[str, asyncio.Semaphore]):
    """Lets few lanes of all databases connect to a peer at a time. The keys are the peers' names.

    The lanes of dozens of shards would keep a node busy calling a peer that is down, and then keep
    that peer too busy to answer any of them in time.
    """

    def __missing__(self, name: str) -> asyncio.Semaphore:
        return self.setdefault(name, asyncio.Semaphore(CONNECTING_MAX))


class LinkOwner(Protocol):
    """The part of `Transport` that its links use. The methods are documented there."""

    @property
    def identity(self) -> PeerIdentity: ...

    @property
    def nodes(self) -> Nodes: ...

    def introduction(self) -> bytes: ...

    def deliver(self, sender: PeerIdentity, items: Sequence[PeerItem]) -> None: ...

    def undelivered(self, to: str, items: Sequence[PeerItem]) -> None: ...

    def cut_off(self, name: str) -> None: ...

    def gone(self, name: str) -> None: ...

    def refused(self, sender: PeerIdentity, refusal: CallFailed) -> None: ...


class PeerLink:
    """The two lanes to one peer, and the transport's latest decision about admitting that peer."""

    def __init__(
        self,
        settings: Settings,
        peer: Peer,
        signer: Signer,
        owner: LinkOwner,
        turns: asyncio.Semaphore,
    ) -> None:
        self.peer = peer
        self.admitted: tuple[PeerIdentity, int] | None = None
        """The peer's identity and `Roster.revision` at its last admission.

        While both are unchanged, the transport does not repeat the check.
        """
        large = settings.transaction_bytes_max + OVERHEAD_BYTES
        shared = settings, peer, signer, owner, turns
        self.control = Lane("control", CONTROL_BYTES_MAX, large, *shared)
        self.entries = Lane("entries", large, large, *shared)
        self.lanes = {lane.name: lane for lane in (self.control, self.entries)}

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Connect both lanes."""
        for lane in self.lanes.values():
            lane.start(loop)

    def stop(self) -> None:
        """Close both lanes, and drop the queued items."""
        for lane in self.lanes.values():
            lane.stop()

    def move(self, addresses: Sequence[str]) -> None:
        """Take the peer's present addresses, and leave one that is no longer its first."""
        if self.peer.move(addresses):
            for lane in self.lanes.values():
                lane.follow_move()

    def fault(self) -> str:
        """Describe why this node has no streams to the peer, unless the peer is merely down."""
        return "" if self.control.outgoing and self.entries.outgoing else self.peer.fault()

    def reaches_another(self, boot: bytes) -> bool:
        """Return whether a raftnode other than this one answers at the peer's address."""
        return any(lane.reaches_another(boot) for lane in self.lanes.values())

    def accept_stream(self, request: Envelope, lane: str, writer: asyncio.StreamWriter) -> None:
        """Give a stream that the peer has opened to the lane that it names."""
        # The transport has checked for a cloned disk already, but the original may have answered
        # at the peer's address since then. The clone would displace the original's stream.
        if lane in self.lanes and not self.reaches_another(request.boot):
            self.lanes[lane].accept_stream(request, writer)
        else:
            writer.transport.abort()

    def send(self, item: PeerItem) -> None:
        """Queue an item in its lane until the next `flush`."""
        (self.control if is_control(item) else self.entries).send(item)

    def flush(self) -> None:
        """Send the queued items of both lanes."""
        self.control.flush()
        self.entries.flush()


class Lane:
    """A queue of items for one peer, and the streams that carry them."""

    def __init__(
        self,
        name: str,
        queue_bytes_max: int,
        large_bytes_max: int,
        settings: Settings,
        peer: Peer,
        signer: Signer,
        owner: LinkOwner,
        turns: asyncio.Semaphore,
    ) -> None:
        self.name = name
        self.outgoing: PeerStream | None = None
        """The stream that this node has opened. Both streams carry items in both directions."""
        self.incoming: PeerStream | None = None
        """The stream that the peer has opened."""
        self._outgoing_boot = self._incoming_boot = b""
        self._queue_bytes_max = queue_bytes_max
        self._large_bytes_max = large_bytes_max
        self._peer = peer
        self._signer = signer
        self._owner = owner
        self._turns = turns
        self._backoff_s_max = settings.heartbeat_ms / 1000
        self._keepalive_s = settings.election_timeout_ms / 4000
        self._post_timeout_s = settings.election_timeout_ms / 1000
        self._jitter = random.Random()  # noqa: S311 - spreads retries, guards nothing
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[None] | None = None
        self._url = ""
        """The address that `_task` has called last."""
        self._queue: list[PeerItem] = []
        self._queue_bytes = 0
        self._posted: list[PeerItem] = []
        """The items of the POST request that is in flight."""
        self._pieces: Iterator[bytes] | None = None
        """The unsent pieces of a large batch."""
        self._pieces_stream: PeerStream | None = None
        """The stream that carries those pieces."""
        self._outgoing_ended = asyncio.Event()
        self._has_items = asyncio.Event()
        """Set when items are queued and there is no stream. It wakes `_send_by_post`."""

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start the task that keeps the lane connected."""
        self._loop = loop
        self._task = loop.create_task(self._run())

    def stop(self) -> None:
        """Close the streams, and drop the queued items."""
        self._loop = None
        if self._task is not None:
            self._task.cancel()
        for stream in (self.outgoing, self.incoming):
            if stream is not None:
                stream.end()

    def follow_move(self) -> None:
        """Connect anew if the peer has another address now. The old one may be without TLS."""
        if self._loop is not None and self._task is not None and self._url != self._peer.url:
            self._task.cancel()
            if self.outgoing is not None:
                self.outgoing.end()
            self.start(self._loop)

    # -- out -----------------------------------------------------------------------------------

    def send(self, item: PeerItem) -> None:
        """Queue an item, or report it as undelivered if the queue is full."""
        size = size_of(item)
        if self._queue and self._queue_bytes + size > self._queue_bytes_max:
            self._owner.undelivered(self._peer.node_id, [item])
            return
        self._queue.append(item)
        self._queue_bytes += size

    def flush(self) -> None:
        """Write queued items for as long as a stream accepts them."""
        if not self._queue and self._pieces is None:
            return
        # All pieces of a batch use the same stream, even if a better one opens meanwhile.
        stream = self._pieces_stream or self.outgoing or self.incoming
        if stream is None:
            self._has_items.set()
            return
        while stream.is_writable and self._pieces is None and self._queue:
            items, size = self._next_items()
            if size > BATCH_BYTES:
                self._pieces, self._pieces_stream = cut(items), stream
            else:
                stream.write(encode_batch(items))
        if stream.is_writable and self._pieces is not None:
            piece = next(self._pieces, None)
            if piece is None:
                self._pieces = self._pieces_stream = None
            else:
                stream.write(piece)
            # One piece per iteration of the loop lets heartbeats to all peers out in between.
            assert self._loop is not None
            self._loop.call_soon(self.flush)

    def _next_items(self) -> tuple[list[PeerItem], int]:
        """Dequeue the items for one batch, at least one. Return them and their approximate size."""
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

    def reaches_another(self, boot: bytes) -> bool:
        """Return whether this node has a stream to another raftnode than that with this boot id."""
        return self.outgoing is not None and boot[:RUN_BYTES] != self._outgoing_boot[:RUN_BYTES]

    def accept_stream(self, request: Envelope, writer: asyncio.StreamWriter) -> None:
        """Use the stream that the peer has just opened, in place of its previous one."""
        if self.incoming is not None:
            self.incoming.end()
        there, back = frame_keys(request)
        self.incoming = self._new_stream(request.sender, (back, there))
        self._incoming_boot = request.boot
        self.incoming.begin(writer)
        self.flush()

    def _new_stream(self, sender: PeerIdentity, keys: tuple[bytes, bytes]) -> PeerStream:
        return PeerStream(
            self, sender, keys, large_bytes_max=self._large_bytes_max, keepalive_s=self._keepalive_s
        )

    async def _run(self) -> None:
        """Connect to the peer again and again, with exponential backoff after failures."""
        loop = asyncio.get_running_loop()
        pauses = back_off(FIRST_PAUSE_S, self._backoff_s_max)
        while True:
            await self._turns.acquire()
            with contextlib.ExitStack() as turn:
                turn.callback(self._turns.release)
                began, self._url, is_down = loop.time(), self._peer.url, False
                try:
                    await self._connect_and_serve(on_answer=turn.close)
                except Exception as error:
                    is_down = isinstance(error, OSError) and not isinstance(error, CallFailed)
                    self._on_failure(error)
                if loop.time() - began > STABLE_S:
                    pauses = back_off(FIRST_PAUSE_S, self._backoff_s_max)
                ceiling = next(pauses)
                # The first calls hold up no other lane, so that all groups learn of a dead peer.
                if not is_down or ceiling < self._backoff_s_max:
                    turn.close()
                if not is_down and self._peer.lacks_group and self.incoming is None:
                    ceiling = UNKNOWN_GROUP_S
                await asyncio.sleep(ceiling * self._jitter.uniform(0.5, 1.0))

    async def _connect_and_serve(self, on_answer: Callable[[], None]) -> None:
        """Open a stream and wait until it ends. If the peer offers none, send POST requests."""
        try:
            opened = await open_stream(
                self._peer,
                self.name,
                self._signer,
                self._owner.identity,
                self._owner.introduction(),
            )
        except CallFailed as refusal:
            # Some proxies block the upgrade. After 401 the peer would refuse the signature of any
            # other request, too.
            code = refusal.code
            if code == "http_401" or (code != NO_STREAM and not code.startswith("http_4")):
                raise
            on_answer()
            await self._send_by_post(refusal)
            return
        on_answer()
        self.outgoing = self._new_stream(opened.sender, frame_keys(opened.request))
        self._outgoing_boot = opened.request.receiver_boot
        if self.incoming is not None and self.reaches_another(self._incoming_boot):
            self.incoming.end()  # The peer has restarted, or a copy got in while it was down.
        self._outgoing_ended.clear()
        self.outgoing.begin(opened.writer, opened.data)
        self.flush()
        if await wait_for(self._outgoing_ended, STABLE_S):
            return  # Most likely the peer no longer admits this node, and has logged why.
        self._peer.note_response(self.name)
        await self._outgoing_ended.wait()

    @property
    def _bootstrap_nodes(self) -> Nodes:
        """The `NODES` setting until the cluster has an id, for the peer's error message."""
        return () if self._owner.identity.cluster else self._owner.nodes

    # -- StreamOwner ---------------------------------------------------------------------------

    @property
    def identity(self) -> PeerIdentity:
        """The identity that this node sends with its messages."""
        return self._owner.identity

    def deliver(self, sender: PeerIdentity, items: Sequence[PeerItem]) -> None:
        """Pass items from the peer on to the transport, which may raise `PeerRejected`."""
        self._owner.deliver(sender, items)

    def on_writable(self) -> None:
        """Resume sending, because a stream accepts data again."""
        self.flush()

    def on_end(self, stream: PeerStream, code: str, reason: str) -> None:
        """Forget a stream that has ended, and report that items may have been lost."""
        if stream is self._pieces_stream:
            self._pieces = self._pieces_stream = None
        if stream is self.outgoing:
            self.outgoing = None
            self._outgoing_ended.set()
        elif stream is self.incoming:
            self.incoming = None
        if reason:
            self._peer.note_failure(self.name, code, reason)
        if self._loop is not None:
            self._owner.cut_off(self._peer.node_id)

    # -- POST ----------------------------------------------------------------------------------

    async def _send_by_post(self, reason: CallFailed) -> None:
        """Send the queued items in POST requests for `POST_S` seconds."""
        loop = asyncio.get_running_loop()
        caller = PostClient(self._post_timeout_s, self._peer, self._signer)
        try:
            # Send no rows to this address before the peer has answered there.
            empty = encode_batch([], bootstrap_nodes=self._bootstrap_nodes)
            await offload(caller.post, empty, self._owner.identity)
            self._peer.note_failure(self.name, NO_STREAM, f"{SLOW_REQUESTS}: {reason}", self._url)
            until = loop.time() + POST_S
            while loop.time() < until:
                if self._queue:
                    for batch in self._next_batches():
                        reply = await offload(caller.post, batch, self._owner.identity)
                        self._owner.deliver(reply.sender, decode_batch(reply.batch))
                    self._posted = []
                else:
                    self._has_items.clear()
                    await wait_for(self._has_items, until - loop.time())
        finally:
            caller.stop()

    def _next_batches(self) -> Iterable[bytes]:
        self._posted, size = self._next_items()
        if size > BATCH_BYTES:
            return cut(self._posted, bootstrap_nodes=self._bootstrap_nodes, with_digest=True)
        return [encode_batch(self._posted, bootstrap_nodes=self._bootstrap_nodes)]

    # -- failures ------------------------------------------------------------------------------

    def _on_failure(self, error: Exception) -> None:
        """Log why the peer cannot be reached, and report the unsent items as undelivered.

        The queue is kept if the peer's own stream can carry it. Raft repeats what is lost.
        """
        is_refusal = True
        match error:
            case CallFailed(code=code, detail=detail, sender=sender, is_refusal=is_refusal):
                if sender is None:
                    # A proxy has answered, another program, or the peer in the wrong scheme.
                    self._peer.try_next_address(self._url)
                elif sender.cluster:
                    self._owner.refused(sender, error)
            case (
                InvalidSignature(code=code, detail=detail) | PeerRejected(code=code, detail=detail)
            ):
                pass
            case OSError():
                code, detail = describe_failure(error)
                is_refusal = code != UNREACHABLE  # A raftnode may be behind a fault of TLS.
                self._peer.try_next_address(self._url)
            case _:
                # The lane must survive any error, or the peer would be cut off for good.
                logger.error("Peer %s: a batch was dropped.", self._peer.node_id, exc_info=error)
                code, detail = "error", "a batch was dropped, see above"
        is_timeout = isinstance(error, TimeoutError)
        self._peer.note_failure(
            self.name, code, detail, self._url, is_refusal=is_refusal, is_timeout=is_timeout
        )
        lost, self._posted = self._posted, []
        if self.incoming is None:
            lost += self._queue
            self._queue, self._queue_bytes = [], 0
            self._owner.gone(self._peer.node_id)
        if lost:
            self._owner.undelivered(self._peer.node_id, lost)
