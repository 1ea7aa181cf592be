"""The link to one peer, which queues outgoing items and keeps the connections open.

A link has two *lanes*: `control` for heartbeats and other urgent messages, and `entries` for
everything else. This ensures that a large entry never delays a heartbeat. Each lane has its own
queue and uses the first available of these channels:

1. The stream that this node has opened to the peer.
2. The stream that the peer has opened, if this node cannot connect to the peer.
3. POST requests, if a proxy blocks the upgrade.

The stream that a lane uses needs frequent keepalives (see `keepalive.py`). To halve that cost, both
nodes prefer the stream that the node with the lower name has opened, and the other stream is a
spare. On the control lane, heartbeats and their responses then replace most keepalives.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
import ssl
from functools import partial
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
from raftdjango.formats.wire.peer_pb2 import LockMessage, MemberInfo, MemberReport
from raftdjango.node.link.batches import (
    OVERHEAD_BYTES,
    decode_batch,
    encode_batch,
    encode_fragments,
    size_of,
)
from raftdjango.node.link.client import (
    NO_STREAM,
    UNREACHABLE,
    CallFailed,
    PostClient,
    describe_failure,
    new_stream_timeout,
    open_stream,
)
from raftdjango.node.link.roster import PeerRejected
from raftdjango.node.link.signing import PROCESS_ID_BYTES, InvalidSignature, frame_keys
from raftdjango.node.link.stream import PeerStream
from raftdjango.node.link.timeouts import pause_after_rejection_s
from raftdjango.node.tasks import backoff_delays, offload, wait_for

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from raftdjango.conf import Settings
    from raftdjango.node.link.client import Peer
    from raftdjango.node.link.interface import PeerItem
    from raftdjango.node.link.roster import Nodes
    from raftdjango.node.link.signing import Envelope, PeerIdentity, Signer

logger = logging.getLogger("raftdjango.node")

CONTROL_ITEM_TYPES = {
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
"""The types of items that are sent in the control lane."""
REPEATED_LOCK_MESSAGES = (LockMessage.HOLD, LockMessage.WAITING, LockMessage.WANTED)
CONTROL_BYTES_MAX = 1024 * 1024
BATCH_BYTES = 256 * 1024
"""Maximum total size of the items in one batch. A larger item is split into fragments."""
POST_FALLBACK_PERIOD_S = 3.0
"""How long a lane uses POST requests before it tries to open a stream again."""
UNKNOWN_GROUP_RETRY_DELAY_S = 4.0
"""Delay between attempts to connect to a peer that does not have the database.

More frequent attempts would overload the peer when many shards are added. The long delay is
harmless, because the peer connects to this node as soon as it has the database.
"""
CONNECTING_MAX = 8
"""Maximum number of lanes that may be connecting to the same peer at once."""
POST_FALLBACK_MESSAGE = (
    "Could not open a stream. Falling back to individual requests, which are slower."
)
INITIAL_BACKOFF_S = 0.01
STABLE_AFTER_S = 1.0
"""A connection that stays open this long is considered stable and resets the reconnect backoff."""


def is_control(item: PeerItem) -> bool:
    """Return whether an item is sent in the control lane."""
    # Periodic lock messages use the control lane so that a lock holder does not appear unresponsive
    # while its large proposal is being sent.
    return type(item) in CONTROL_ITEM_TYPES or (
        type(item) is LockMessage and item.kind in REPEATED_LOCK_MESSAGES
    )


class ConnectionLimits(dict[str, asyncio.Semaphore]):
    """Limits concurrent connection attempts across all databases, with one semaphore per peer name.

    Without a limit, the lanes of dozens of shards would keep a node busy reconnecting to a peer
    that is down. After restarting, the peer would receive too many connections to respond to any of
    them in time.
    """

    def __missing__(self, name: str) -> asyncio.Semaphore:
        return self.setdefault(name, asyncio.Semaphore(CONNECTING_MAX))


class LinkOwner(Protocol):
    """The interface that links require from their owner. See `Transport` for documentation."""

    @property
    def identity(self) -> PeerIdentity: ...

    @property
    def nodes(self) -> Nodes: ...

    def introduction(self) -> bytes: ...

    def deliver(self, sender: PeerIdentity, items: Sequence[PeerItem]) -> None: ...

    def on_undelivered(self, to: str, items: Sequence[PeerItem]) -> None: ...

    def on_disconnected(self, name: str) -> None: ...

    def on_peer_down(self, name: str) -> None: ...

    def on_rejected(self, sender: PeerIdentity, error: CallFailed) -> None: ...


class PeerLink:
    """The two lanes to one peer, along with the cached result of the peer's admission check."""

    def __init__(
        self,
        settings: Settings,
        peer: Peer,
        signer: Signer,
        owner: LinkOwner,
        connection_limit: asyncio.Semaphore,
    ) -> None:
        self.peer = peer
        self.admitted: tuple[PeerIdentity, int] | None = None
        """The peer's identity and `Roster.revision` at the time when the peer was last admitted.

        The transport skips the admission check as long as both values are unchanged.
        """
        large_bytes_max = settings.transaction_bytes_max + OVERHEAD_BYTES
        new_lane = partial(
            Lane,
            large_bytes_max=large_bytes_max,
            settings=settings,
            peer=peer,
            signer=signer,
            owner=owner,
            connection_limit=connection_limit,
        )
        self.control = new_lane("control", queue_bytes_max=CONTROL_BYTES_MAX)
        self.entries = new_lane("entries", queue_bytes_max=large_bytes_max)
        self.lanes = {lane.name: lane for lane in (self.control, self.entries)}

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Connect both lanes."""
        for lane in self.lanes.values():
            lane.start(loop)

    def stop(self) -> None:
        """Close both lanes and drop the queued items."""
        for lane in self.lanes.values():
            lane.stop()

    def move(self, addresses: Sequence[str]) -> None:
        """Update the peer's addresses, and reconnect if its preferred address has changed."""
        if self.peer.move(addresses):
            for lane in self.lanes.values():
                lane.reconnect_if_moved()

    def fault(self) -> str | None:
        """Describe why streams cannot be opened, or return None if the peer is healthy or down."""
        if self.control.outgoing and self.entries.outgoing:
            return None
        return self.peer.fault()

    def reaches_other_process(self, boot: bytes) -> bool:
        """Return whether this link is connected to a process other than the one in `boot`."""
        return any(lane.reaches_other_process(boot) for lane in self.lanes.values())

    def accept_stream(self, request: Envelope, lane: str, writer: asyncio.StreamWriter) -> None:
        """Hand a stream that the peer has opened to the requested lane."""
        # The transport has already checked for a cloned disk, but the original machine may have
        # responded since then. A clone must not replace the original machine's stream.
        if lane in self.lanes and not self.reaches_other_process(request.boot):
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
        connection_limit: asyncio.Semaphore,
    ) -> None:
        self.name = name
        self.outgoing: PeerStream | None = None
        """The stream that this node has opened. Both streams carry items in both directions."""
        self.incoming: PeerStream | None = None
        """The stream that the peer has opened."""
        self._outgoing_boot = b""
        self._incoming_boot = b""
        self._incoming_stable_at = math.inf
        self._prefers_incoming = peer.node_id < settings.node_id
        self._settings = settings
        self._queue_bytes_max = queue_bytes_max
        self._large_bytes_max = large_bytes_max
        self._peer = peer
        self._signer = signer
        self._owner = owner
        self._connection_limit = connection_limit
        self._backoff_s_max = settings.heartbeat_ms / 1000
        self._delays = backoff_delays(INITIAL_BACKOFF_S, self._backoff_s_max)
        self._open_timeout = new_stream_timeout()
        self._keepalive_s = settings.election_timeout_ms / 4000
        self._post_timeout_s = settings.election_timeout_ms / 1000
        self._jitter = random.Random()  # noqa: S311 - Retry jitter is not security-sensitive.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[None] | None = None
        self._url = ""
        """The address of the most recent connection attempt."""
        self._queue: list[PeerItem] = []
        self._queue_bytes = 0
        self._items_in_flight: list[PeerItem] = []
        """The items in the POST request that is currently in progress."""
        self._fragments: Iterator[bytes] | None = None
        """The unsent fragments of a large batch."""
        self._fragments_stream: PeerStream | None = None
        """The stream on which the current large batch is being sent."""
        self._outgoing_ended = asyncio.Event()
        self._peer_has_connected = asyncio.Event()
        """Whether the peer has opened a stream since this node's latest attempt began."""
        self._has_items = asyncio.Event()
        """Wakes `_send_by_post` when items are queued and no stream is open."""

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start the task that keeps the lane connected."""
        self._loop = loop
        self._task = loop.create_task(self._run())

    def stop(self) -> None:
        """Close the streams and drop the queued items."""
        self._loop = None
        if self._task is not None:
            self._task.cancel()
        for stream in (self.outgoing, self.incoming):
            if stream is not None:
                stream.end()

    def reconnect_if_moved(self) -> None:
        """Reconnect if the peer's address has changed, because the old address may not use TLS."""
        if self._loop is not None and self._task is not None and self._url != self._peer.url:
            self._task.cancel()
            if self.outgoing is not None:
                self.outgoing.end()
            self.start(self._loop)

    # -- Sending -------------------------------------------------------------------------------

    def send(self, item: PeerItem) -> None:
        """Queue an item, or report it as undelivered if the queue is full."""
        size = size_of(item)
        if self._queue and self._queue_bytes + size > self._queue_bytes_max:
            self._owner.on_undelivered(self._peer.node_id, [item])
            return
        self._queue.append(item)
        self._queue_bytes += size

    def flush(self) -> None:
        """Write queued items for as long as a stream accepts them."""
        if not self._queue and self._fragments is None:
            return
        # Send all fragments of a batch over the same stream, even if a preferred stream opens in
        # the meantime.
        stream = self._fragments_stream or self._preferred_stream()
        if stream is None:
            self._has_items.set()
            return
        self._write_batches(stream)
        if stream.is_writable and self._fragments is not None:
            self._write_fragment(stream, self._fragments)

    def _preferred_stream(self) -> PeerStream | None:
        # A peer that rejects this node closes the stream. It gives the reason only when this node
        # opens a stream, so don't keep sending on the streams that the peer opens in the meantime.
        shared = self._shared_stream
        if shared and self._loop and self._loop.time() >= self._incoming_stable_at:
            return shared
        return self.outgoing or self.incoming

    @property
    def _shared_stream(self) -> PeerStream | None:
        """The incoming stream, if this node should use it in preference to its own."""
        incoming = self.incoming
        if not self._prefers_incoming or incoming is None or not incoming.keepalive.peer_answers:
            return None
        would_lose_tls = self._url.startswith("https:") and self._settings.url.startswith("http:")
        return None if would_lose_tls else incoming

    def _write_batches(self, stream: PeerStream) -> None:
        """Write batches until the queue is empty, the stream is full or a batch needs splitting."""
        while stream.is_writable and self._fragments is None and self._queue:
            items, size = self._next_items()
            if size > BATCH_BYTES:
                self._fragments = encode_fragments(items)
                self._fragments_stream = stream
            else:
                stream.write(encode_batch(items))

    def _write_fragment(self, stream: PeerStream, fragments: Iterator[bytes]) -> None:
        fragment = next(fragments, None)
        if fragment is None:
            self._fragments = None
            self._fragments_stream = None
        else:
            stream.write(fragment)
        # Write only one fragment per event loop iteration so that heartbeats are not delayed.
        assert self._loop is not None
        self._loop.call_soon(self.flush)

    def _next_items(self) -> tuple[list[PeerItem], int]:
        """Dequeue one or more items for a batch, and return them with their approximate size."""
        queue = self._queue
        size = self._queue_bytes
        if size <= BATCH_BYTES:
            self._queue = []
            self._queue_bytes = 0
            return queue, size
        count = 1
        size = size_of(queue[0])
        while count < len(queue):
            item_size = size_of(queue[count])
            if size + item_size > BATCH_BYTES:
                break
            count += 1
            size += item_size
        self._queue = queue[count:]
        self._queue_bytes -= size
        return queue[:count], size

    # -- Streams -------------------------------------------------------------------------------

    def reaches_other_process(self, boot: bytes) -> bool:
        """Return whether the outgoing stream leads to a process other than the one in `boot`."""
        return (
            self.outgoing is not None
            and boot[:PROCESS_ID_BYTES] != self._outgoing_boot[:PROCESS_ID_BYTES]
        )

    def accept_stream(self, request: Envelope, writer: asyncio.StreamWriter) -> None:
        """Replace the incoming stream with the stream that the peer has just opened."""
        if self.incoming is not None:
            self.incoming.end()
        peer_key, own_key = frame_keys(request)
        self.incoming = self._new_stream(request.sender, (own_key, peer_key))
        self._incoming_boot = request.boot
        self._incoming_stable_at = asyncio.get_running_loop().time() + STABLE_AFTER_S
        self._peer_has_connected.set()
        self.incoming.begin(writer)
        self.flush()

    def _new_stream(self, sender: PeerIdentity, keys: tuple[bytes, bytes]) -> PeerStream:
        return PeerStream(
            self, sender, keys, large_bytes_max=self._large_bytes_max, keepalive_s=self._keepalive_s
        )

    async def _run(self) -> None:
        """Keep reconnecting to the peer, with exponential backoff after failures."""
        while True:
            await self._connection_limit.acquire()
            with contextlib.ExitStack() as permit:
                permit.callback(self._connection_limit.release)
                self._url = self._peer.url
                self._peer_has_connected.clear()
                is_down = was_rejected = False
                try:
                    await self._connect_and_serve(on_response=permit.close)
                except Exception as error:
                    is_down = isinstance(error, OSError) and not isinstance(error, CallFailed)
                    was_rejected = not is_down or isinstance(error, ssl.SSLError)
                    self._on_failure(error)
                delay_s = next(self._delays)
                # Holding the semaphore during the delay throttles attempts to reach a dead peer.
                # Release it during the first few retries so that every group detects the failure.
                if not is_down or delay_s < self._backoff_s_max:
                    permit.close()
                await asyncio.sleep(delay_s * self._jitter.uniform(0.5, 1.0))
            if was_rejected:
                await self._pause_after_rejection(waited_s=delay_s)

    async def _pause_after_rejection(self, waited_s: float) -> None:
        """Extend the delay before the next attempt, unless the peer opens a stream first.

        A peer usually stops rejecting this node when it restarts or reopens its database, and it
        then connects at once.
        """
        pause_s = pause_after_rejection_s(self._open_timeout.last_duration_s)
        if self._peer.is_missing_group and self.incoming is None:
            pause_s = max(pause_s, UNKNOWN_GROUP_RETRY_DELAY_S)
        if pause_s > waited_s:
            remaining_s = (pause_s - waited_s) * self._jitter.uniform(0.5, 1.0)
            await wait_for(self._peer_has_connected, remaining_s)

    async def _connect_and_serve(self, on_response: Callable[[], None]) -> None:
        """Open a stream and wait until it closes. If the upgrade fails, fall back to POST."""
        try:
            with self._open_timeout.attempt(self._url) as timeout_s:
                opened = await open_stream(
                    self._peer,
                    self.name,
                    self._signer,
                    self._owner.identity,
                    self._owner.introduction(),
                    timeout_s,
                )
        except CallFailed as error:
            # Fall back to POST requests, because some proxies block the upgrade. A 401 is the
            # exception: the peer would reject the signature of a POST request too.
            code = error.code
            if code == "http_401" or (code != NO_STREAM and not code.startswith("http_4")):
                raise
            on_response()
            await self._send_by_post(error)
            return
        on_response()
        self.outgoing = self._new_stream(opened.sender, frame_keys(opened.request))
        self._outgoing_boot = opened.request.receiver_boot
        if self.incoming is not None and self.reaches_other_process(self._incoming_boot):
            # The peer has restarted, or a clone connected while the peer was down.
            self.incoming.end()
        self._outgoing_ended.clear()
        self.outgoing.begin(opened.writer, opened.data)
        self.flush()
        if await wait_for(self._outgoing_ended, STABLE_AFTER_S):
            return  # The peer has most likely rejected this node and logged the reason.
        self._peer.record_response(self.name)
        self._reset_backoff()
        await self._outgoing_ended.wait()

    def _reset_backoff(self) -> None:
        self._delays = backoff_delays(INITIAL_BACKOFF_S, self._backoff_s_max)

    @property
    def _bootstrap_nodes(self) -> Nodes:
        """The `NODES` setting to send to the peer, or () once the cluster has an id."""
        return () if self._owner.identity.cluster else self._owner.nodes

    # -- StreamOwner ---------------------------------------------------------------------------

    @property
    def identity(self) -> PeerIdentity:
        """The identity that this node sends with its messages."""
        return self._owner.identity

    def deliver(self, sender: PeerIdentity, items: Sequence[PeerItem]) -> None:
        """Pass received items to the transport. Raise `PeerRejected` if the peer is rejected."""
        self._owner.deliver(sender, items)

    def on_writable(self) -> None:
        """Resume sending now that a stream is writable again."""
        self.flush()

    def is_essential(self, stream: PeerStream) -> bool:
        """Return whether the stream carries this lane's items, or is about to."""
        return stream in (self._preferred_stream(), self._shared_stream)

    def on_doubt(self, silent_ticks: int) -> None:
        """Check the lane's other stream, because a stream has closed or is about to time out."""
        for stream in (self.outgoing, self.incoming):
            if stream is not None:
                stream.keepalive.check(silent_ticks)

    def on_end(self, stream: PeerStream, code: str, reason: str) -> None:
        """Discard a closed stream and report that items may have been lost."""
        if stream is self._fragments_stream:
            self._fragments = None
            self._fragments_stream = None
        if stream is self.outgoing:
            self.outgoing = None
            self._outgoing_ended.set()
        elif stream is self.incoming:
            self.incoming = None
        if reason:
            self._peer.record_failure(
                self.name, code, reason, is_expected=stream.is_rejection_expected
            )
        if self._loop is not None:
            self.on_doubt(0)
            self._owner.on_disconnected(self._peer.node_id)

    # -- POST ----------------------------------------------------------------------------------

    async def _send_by_post(self, upgrade_error: CallFailed) -> None:
        """Send the queued items in POST requests for `POST_FALLBACK_PERIOD_S` seconds."""
        loop = asyncio.get_running_loop()
        client = PostClient(self._post_timeout_s, self._peer, self._signer)
        try:
            # Verify the peer's identity with an empty batch before sending data to this address.
            empty = encode_batch([], bootstrap_nodes=self._bootstrap_nodes)
            await offload(client.post, empty, self._owner.identity)
            self._peer.record_failure(
                self.name, NO_STREAM, f"{POST_FALLBACK_MESSAGE} {upgrade_error}", self._url
            )
            self._reset_backoff()
            until = loop.time() + POST_FALLBACK_PERIOD_S
            while loop.time() < until:
                if self._queue:
                    for batch in self._next_batches():
                        reply = await offload(client.post, batch, self._owner.identity)
                        self._owner.deliver(reply.sender, decode_batch(reply.batch))
                    self._items_in_flight = []
                else:
                    self._has_items.clear()
                    await wait_for(self._has_items, until - loop.time())
        finally:
            client.stop()

    def _next_batches(self) -> Iterable[bytes]:
        self._items_in_flight, size = self._next_items()
        if size > BATCH_BYTES:
            return encode_fragments(
                self._items_in_flight, bootstrap_nodes=self._bootstrap_nodes, with_digest=True
            )
        return [encode_batch(self._items_in_flight, bootstrap_nodes=self._bootstrap_nodes)]

    # -- Failures ------------------------------------------------------------------------------

    def _on_failure(self, error: Exception) -> None:
        """Record a connection failure and report the unsent items as undelivered.

        The items stay queued if they can still be sent over the incoming stream. Raft resends any
        lost messages.
        """
        is_rejection = True
        match error:
            case CallFailed(code=code, detail=detail, sender=sender, is_rejection=is_rejection):
                if sender is None:
                    # The response came from a proxy or another program, or the URL scheme is wrong.
                    self._peer.try_next_address(self._url)
                elif sender.cluster:
                    self._owner.on_rejected(sender, error)
            case (
                InvalidSignature(code=code, detail=detail) | PeerRejected(code=code, detail=detail)
            ):
                pass
            case OSError():
                code, detail = describe_failure(error)
                # Treat a TLS error as a rejection, because a raftnode may be listening there.
                is_rejection = code != UNREACHABLE
                self._peer.try_next_address(self._url)
            case _:
                # The lane must survive any error, or it would never reconnect to the peer.
                logger.error(
                    "Dropped a batch for peer %s because of an unexpected error.",
                    self._peer.node_id,
                    exc_info=error,
                )
                code = "error"
                detail = "A batch was dropped because of an unexpected error. See the node's log."
        self._peer.record_failure(
            self.name,
            code,
            detail,
            self._url,
            is_rejection=is_rejection,
            is_timeout=isinstance(error, TimeoutError),
            is_expected=isinstance(error, CallFailed | PeerRejected) and error.is_expected,
        )
        undelivered = self._items_in_flight
        self._items_in_flight = []
        if self.incoming is None:
            undelivered += self._queue
            self._queue = []
            self._queue_bytes = 0
            self._owner.on_peer_down(self._peer.node_id)
        if undelivered:
            self._owner.on_undelivered(self._peer.node_id, undelivered)
