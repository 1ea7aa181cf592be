"""Send entries to the replicas that follow this node, and handle the requests that they relay.

This code runs on both members and replicas. A source never waits for a replica. If a replica falls
so far behind that the entries it needs have been discarded, it downloads a snapshot instead.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, Protocol

from raftdjango.formats.wire.application_pb2 import Request, Response
from raftdjango.formats.wire.peer_pb2 import Batch, CallEnvelope
from raftdjango.formats.wire.replica_pb2 import Frame, Position, Relayed, SourceInfo
from raftdjango.node.app_socket.frames import parse_frame, parse_large_frame
from raftdjango.node.app_socket.server import INLINE_FRAME_BYTES_MAX, Responder
from raftdjango.node.archiving.applied import FeedGap
from raftdjango.node.link.calls import GetChunk, GetDigests, GetSnapshot, decode_call, handle_call
from raftdjango.node.link.signing import PeerIdentity, Signer, frame_keys
from raftdjango.node.problems import with_reason
from raftdjango.node.replica.applied import encode_entries, flow_control_bytes, position_of
from raftdjango.node.replica.channel import (
    CONNECTION_CLOSED,
    REPLICA,
    SOURCE,
    WINDOW_BYTES,
    Channel,
)
from raftdjango.node.tasks import offload

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from raftdjango.formats.wire.replica_pb2 import Follow
    from raftdjango.node.app_socket.server import Session
    from raftdjango.node.context import Context, Handlers
    from raftdjango.node.database.comparing import Comparer
    from raftdjango.node.database.snapshots import SnapshotServer
    from raftdjango.node.link.signing import Envelope
    from raftdjango.node.replica.applied import AppliedEntries
    from raftdjango.node.replica.tree.exchange import TreeExchange
    from raftdjango.node.replica.tree.member import MemberTree

logger = logging.getLogger("raftdjango.node")

BATCH_DELAY_S = 0.02
"""Delay before sending new entries, which allows them to be batched. The delay is skipped when an
application process on the replica is waiting for the entries."""
CATCH_UP_TIMEOUT_MS = 2000
"""Timeout for catching up with the cluster before the source responds to a new replica."""


class EncodedBatch(NamedTuple):
    """A serialized frame that contains a batch of entries."""

    after: Position
    last: Position
    size: int
    data: bytes


class SourceHost(Protocol):
    """The member or replica on which a `Source` runs."""

    @property
    def call_handlers(self) -> Handlers:
        """The handlers for calls from replicas. Empty while the database is closed."""

    @property
    def snapshots(self) -> SnapshotServer | None:
        """The snapshot server for replicas, or None while the database is closed."""

    @property
    def tree(self) -> MemberTree | TreeExchange: ...

    def source_info(self) -> SourceInfo:
        """Return this node's state, with the error `OUT_OF_SERVICE` if it cannot be a source."""

    def relayed_session(self, connection: Responder) -> Session:
        """Return a session for a relayed connection. The replica handles the handshake."""


def replica_call_handlers(snapshots: SnapshotServer, comparer: Comparer) -> Handlers:
    """Return the handlers for the calls that a replica is allowed to make."""
    return {
        GetSnapshot: snapshots.serve_header,
        GetChunk: snapshots.serve_chunk,
        GetDigests: comparer.serve_confirmed_digests,
    }


class Source:
    """Manages the streams to one group's replicas. Must only be used on the event loop."""

    def __init__(self, context: Context, entries: AppliedEntries, host: SourceHost) -> None:
        self.settings = context.settings
        self.group = context.name
        self._context = context
        self.entries = entries
        self.host = host
        # Use a separate signer so that a replica cannot trigger a change in the boot id that
        # members use with each other.
        self.signer = Signer(
            self.group, SOURCE, self.settings.secret, self.settings.secret_fallbacks
        )
        self.streams: set[Downlink] = set()
        self._cached_batch: EncodedBatch | None = None
        self._is_closed = False
        self._is_send_scheduled = False

    @property
    def identity(self) -> PeerIdentity:
        """The identity used to sign responses to replicas. Safe to read from any thread."""
        return PeerIdentity(SOURCE, self._context.cluster_id)

    def accept(self, request: Envelope, writer: asyncio.StreamWriter) -> None:
        """Take over the connection on which a replica has requested a stream."""
        if self._is_closed:
            writer.transport.abort()
            return
        incoming_key, outgoing_key = frame_keys(request)
        stream = Downlink(self, (outgoing_key, incoming_key))
        self.streams.add(stream)
        stream.begin(writer)

    def min_sent_index(self) -> int:
        """Return the index of the last entry that has been sent to all of this node's replicas."""
        indexes = [
            stream.last_sent.index for stream in self.streams if stream.last_sent is not None
        ]
        return min(indexes, default=self.entries.last_index)

    def batch_after(self, after: Position) -> EncodedBatch:
        """Return the batch of entries that follows a position, or raise `FeedGap`.

        The most recent batch is cached, so replicas that are in sync share one encoded frame.
        """
        if self._cached_batch is None or self._cached_batch.after != after:
            entries = self.entries.read(after.index)
            frame = Frame(entries={"after": after})
            encode_entries(frame.entries, entries)
            self._cached_batch = EncodedBatch(
                after=after,
                last=position_of(entries[-1]),
                size=flow_control_bytes(entries),
                data=frame.SerializeToString(),
            )
        return self._cached_batch

    def on_applied(self) -> None:
        """Schedule newly applied entries to be sent after a short delay."""
        if self.streams and not self._is_send_scheduled:
            self._is_send_scheduled = True
            asyncio.get_running_loop().call_later(BATCH_DELAY_S, self._send_entries)

    def broadcast_info(self) -> None:
        """Send this node's state to its replicas. Call this once a second and after any change."""
        self._cached_batch = None  # Free the batch, which may be large.
        admitted_streams = [stream for stream in self.streams if stream.last_sent is not None]
        if admitted_streams:
            info = self.host.source_info()
            for stream in admitted_streams:
                stream.send_info(info)

    def close(self) -> None:
        """Close all streams and stop accepting new streams."""
        self._is_closed = True
        for stream in list(self.streams):
            stream.end()

    def _send_entries(self) -> None:
        self._is_send_scheduled = False
        for stream in list(self.streams):
            stream.send_entries()


class Downlink(Channel):
    """The source's end of the stream to one replica."""

    def __init__(self, source: Source, keys: tuple[bytes, bytes]) -> None:
        super().__init__(keys, source.settings)
        self._source = source
        self._replica_name = ""
        self.last_sent: Position | None = None
        """The position of the last entry that the replica already has or has been sent. This is
        None unless the replica has been admitted."""
        self._credit_bytes = WINDOW_BYTES
        self._sessions: dict[int, Session] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def receive(self, frame: Frame) -> None:
        match frame.WhichOneof("body"):
            case "follow":
                self._start_task(self._admit(frame.follow))
            case "tree":
                response = self._source.host.tree.handle_report(frame.tree)
                self.send(Frame(call_id=frame.call_id, tree=response))
            case _ if self.last_sent is None:
                pass  # All other frames are ignored unless the replica has been admitted.
            case "relayed":
                self._on_relayed(frame.relayed)
            case "credit_bytes":
                self._credit_bytes += frame.credit_bytes
                self.send_entries()
            case "call":
                envelope = CallEnvelope.FromString(frame.call)
                self._start_task(self._handle_call(frame.call_id, envelope))

    def on_drained(self) -> None:
        self.send_entries()

    def _start_task(self, coroutine: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            logger.error("Failed to handle a request from a replica.", exc_info=error)
            self.end()

    def _on_end(self, code: str, reason: str) -> None:
        self._source.streams.discard(self)
        self._stop_feeding(reason or CONNECTION_CLOSED)

    def _stop_feeding(self, reason: str) -> None:
        """Stop sending entries, and close the replica's sessions to release their locks."""
        if self.last_sent is not None:
            message = with_reason(
                f"Replica {self._replica_name} is no longer following this node.", reason
            )
            logger.info("Group %s: %s", self._source.group, message)
        self.last_sent = None
        for task in self._tasks:
            task.cancel()
        while self._sessions:
            _, session = self._sessions.popitem()
            session.on_closed(keeps_rows=True)

    # -- Entries ---------------------------------------------------------------------------------

    async def _admit(self, follow: Follow) -> None:
        """Start sending entries to the replica, or respond with an error."""
        source = self._source
        if self._must_catch_up(follow):
            has_caught_up = await self._catch_up()
            # `visible_index` is checked because a snapshot must not expose the replica's
            # application processes to older data than they have already seen.
            if source.entries.last_index < max(follow.after.index, follow.visible_index):
                self._reject(SourceInfo.FORKED if has_caught_up else SourceInfo.BEHIND)
                return
        try:
            position = await self._find_start_position(follow)
        except FeedGap:
            self._reject(SourceInfo.GONE)
            return
        has_forked = self._has_forked(follow, position)
        info = source.host.source_info()
        if info.error or has_forked:
            self._reject(SourceInfo.FORKED)
            return
        self._replica_name = follow.name
        self.last_sent = position
        logger.info(
            "Group %s: Replica %s started following this node at index %d.",
            source.group,
            follow.name,
            position.index,
        )
        self.send_info(info)
        self.send(Frame(entries={"after": position}))
        self.send_entries()

    def _must_catch_up(self, follow: Follow) -> bool:
        """Return whether this node must catch up with the cluster before admitting the replica.

        This is necessary if the replica needs a snapshot or is ahead of this node.
        """
        if self._source.host.source_info().error:
            return False
        return not 0 < follow.after.index <= self._source.entries.last_index

    async def _find_start_position(self, follow: Follow) -> Position:
        """Return the position after which to start sending entries, or raise `FeedGap`."""
        entries = self._source.entries
        snapshots = self._source.host.snapshots
        # A replica can resume an interrupted download only if it also receives all entries that
        # follow that snapshot.
        snapshot_index = 0
        if snapshots and not follow.HasField("after"):
            snapshot_index = snapshots.index_of(follow.mark)
        if max(follow.visible_index, 1) <= snapshot_index <= entries.last_index:
            with suppress(FeedGap):
                return await entries.begin_after(snapshot_index)
        return await entries.begin_after(follow.after.index or entries.last_index)

    def _has_forked(self, follow: Follow, position: Position) -> bool:
        """Return whether the replica has applied entries that differ from this node's entries."""
        if not follow.HasField("after"):
            return False
        return position != follow.after or self._has_different_command(follow)

    def _has_different_command(self, follow: Follow) -> bool:
        """Return whether this node has a different proposal at the replica's last command index.

        Return False if this cannot be determined.
        """
        if not follow.mark_index:
            return False
        try:
            entries = self._source.entries.read(follow.mark_index - 1)
        except FeedGap:
            return False
        return bool(entries) and follow.mark not in (entries[0].command or b"")

    async def _catch_up(self) -> bool:
        """Perform a consistent read to catch up with the cluster. Return True on success."""
        connection = _CatchUpConnection()
        session = self._source.host.relayed_session(connection)
        try:
            request = Request(sequence=1, timeout_ms=CATCH_UP_TIMEOUT_MS, refresh={})
            session.handle_request(parse_frame(request.SerializeToString()))
            return await connection.succeeded
        finally:
            session.on_closed()

    def _reject(self, code: SourceInfo.ErrorCode) -> None:
        """Send an error to the replica. `OUT_OF_SERVICE` takes precedence over the given code."""
        info = self._source.host.source_info()
        if not info.error:
            info.error = code
        self.send_info(info)

    def send_info(self, info: SourceInfo) -> None:
        """Send the source's state. If `info.error` is set, the replica will close the stream."""
        self.send(Frame(source_info=info))
        if info.error:
            code = SourceInfo.ErrorCode.Name(info.error).lower()
            self._stop_feeding(info.reason or f"The replica was rejected with error code {code!r}.")

    def send_entries(self) -> None:
        """Send the next batch of entries if both the replica and the socket can accept it."""
        entries = self._source.entries
        if self.last_sent is None or self.last_sent.index >= entries.last_index:
            return
        if not self.is_drained or self._credit_bytes <= 0:
            return
        try:
            batch = self._source.batch_after(self.last_sent)
        except FeedGap:
            self._reject(SourceInfo.GONE)
            return
        self.last_sent = batch.last
        self._credit_bytes -= batch.size
        self.send_encoded(batch.data, in_order=True)
        if self.last_sent.index < entries.last_index:
            asyncio.get_running_loop().call_soon(self.send_entries)

    async def _handle_call(self, call_id: int, request: CallEnvelope) -> None:
        call = decode_call("copy", Batch(call=request))
        handlers = self._source.host.call_handlers
        response = CallEnvelope(error="The source's database is closed.")
        if call is not None and type(call) in handlers:
            batch = await handle_call(handlers, call, PeerIdentity(REPLICA))
            response = batch.call
        self.send(Frame(call_id=call_id, call=response.SerializeToString()))

    # -- Relayed sessions ------------------------------------------------------------------------

    def _on_relayed(self, relayed: Relayed) -> None:
        session_number = relayed.session
        message = relayed.message
        if not message:
            self.close_session(session_number, keeps_rows=relayed.keeps_rows)
            return
        session = self._sessions.get(session_number)
        if session is None:
            session = self._source.host.relayed_session(_RelayedConnection(self, session_number))
            self._sessions[session_number] = session
        if len(message) <= INLINE_FRAME_BYTES_MAX:
            session.handle_request(parse_frame(message))
        else:
            self._start_task(self._handle_large_request(session, bytearray(message)))

    async def _handle_large_request(self, session: Session, message: bytearray) -> None:
        session.handle_request(await offload(parse_large_frame, message, 0, len(message)))

    def close_session(self, session_number: int, *, keeps_rows: bool) -> None:
        """Close the session of an application process on the replica."""
        session = self._sessions.pop(session_number, None)
        if session is not None:
            session.on_closed(keeps_rows=keeps_rows)


class _RelayedConnection(Responder):
    """Represents the connection of an application process that runs on a replica."""

    def __init__(self, stream: Downlink, session_number: int) -> None:
        self._stream = stream
        self._session_number = session_number

    def respond(self, response: Response) -> None:
        # Skip the batching delay, because the replica cannot deliver the response until it has
        # applied the entries that the response refers to.
        self._stream.send_entries()
        self._send(response.SerializeToString())

    def close(self) -> None:
        self._stream.close_session(self._session_number, keeps_rows=True)
        self._send(b"")

    def _send(self, message: bytes) -> None:
        self._stream.send(Frame(relayed=Relayed(session=self._session_number, message=message)))


class _CatchUpConnection(Responder):
    """An internal connection that receives the response to the source's own consistent read."""

    def __init__(self) -> None:
        self.succeeded: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def respond(self, response: Response) -> None:
        if not self.succeeded.done():
            self.succeeded.set_result(response.HasField("refreshed"))

    def close(self) -> None:
        self.respond(Response())
