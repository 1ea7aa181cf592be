"""Feeds the replicas that follow this node, and passes their workers' requests to its sessions.

Members and replicas run the same code here. Nothing waits for a replica: one that is too slow finds
that its entries are gone, and takes a copy of the database.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, Protocol

from raftdjango.node.app_socket.frames import parse_frame, parse_large_frame
from raftdjango.node.app_socket.server import LARGE_FRAME_BYTES, Responder
from raftdjango.node.archiving.applied import FeedGap
from raftdjango.node.link.calls import GetChunk, GetDigests, GetSnapshot, decode_call, handle_call
from raftdjango.node.link.signing import PeerIdentity, Signer, frame_keys
from raftdjango.node.replica.applied import encode_entries, position_of, size_of
from raftdjango.node.replica.channel import REPLICA, SOURCE, WINDOW_BYTES, Channel
from raftdjango.node.tasks import offload
from raftdjango.wire.application_pb2 import Request, Response
from raftdjango.wire.peer_pb2 import Batch, CallEnvelope
from raftdjango.wire.replica_pb2 import Frame, Position, Relayed, SourceInfo

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from raftdjango.node.app_socket.server import Session
    from raftdjango.node.context import Context, Handlers
    from raftdjango.node.database.comparing import Comparer
    from raftdjango.node.database.snapshots import SnapshotServer
    from raftdjango.node.link.signing import Envelope
    from raftdjango.node.replica.applied import AppliedEntries
    from raftdjango.node.replica.tree.exchange import TreeExchange
    from raftdjango.node.replica.tree.member import MemberTree
    from raftdjango.wire.replica_pb2 import Follow

logger = logging.getLogger("raftdjango.node")

GATHER_S = 0.02
"""Entries collect for this long before they are sent, unless a worker of the replica waits."""
REFRESH_MS = 2000
"""How long a source tries to catch up with the cluster, before it answers a new replica."""


class EncodedBatch(NamedTuple):
    """A frame of entries."""

    after: Position
    last: Position
    size: int
    data: bytes


class SourceHost(Protocol):
    """The member or replica whose entries a source gives."""

    @property
    def calls(self) -> Handlers:
        """The result of `calls_of_replicas`, or nothing while the database is closed."""

    @property
    def copies(self) -> SnapshotServer | None:
        """The copies for replicas, unless the database is closed."""

    @property
    def tree(self) -> MemberTree | TreeExchange: ...

    def facts(self) -> SourceInfo:
        """Return this node's facts, with the refusal `OUT_OF_SERVICE` while it must feed nobody."""

    def relayed_session(self, connection: Responder) -> Session:
        """Return the session for a worker of a replica, which has checked its hello."""


def calls_of_replicas(copies: SnapshotServer, comparer: Comparer) -> Handlers:
    """Return the handlers of the only calls that a replica may make."""
    digests = comparer.serve_confirmed_digests
    return {GetSnapshot: copies.describe, GetChunk: copies.read, GetDigests: digests}


class Source:
    """The replicas that follow this node in one group. Used only on the event loop."""

    def __init__(self, context: Context, entries: AppliedEntries, host: SourceHost) -> None:
        self.settings, self.group = context.settings, context.name
        self._context, self.entries, self.host = context, entries, host
        # Replicas have their own signer, so that they cannot make the members' boot id change.
        self.signer = Signer(
            self.group, SOURCE, self.settings.secret, self.settings.secret_fallbacks
        )
        self.streams: set[Downlink] = set()
        self._batch: EncodedBatch | None = None
        self._is_closed = self._is_sending_due = False

    @property
    def identity(self) -> PeerIdentity:
        """The identity under which responses to replicas are signed. Any thread may read it."""
        return PeerIdentity(SOURCE, self._context.cluster_id)

    def accept(self, request: Envelope, writer: asyncio.StreamWriter) -> None:
        """Take over the connection on which a replica has asked for a stream."""
        if self._is_closed:
            writer.transport.abort()
            return
        there, back = frame_keys(request)
        self.streams.add(stream := Downlink(self, (back, there)))
        stream.begin(writer)

    def needed_after(self) -> int:
        """Return the last entry that all replicas of this node have been sent."""
        sent = [each.sent.index for each in self.streams if each.sent is not None]
        return min(sent, default=self.entries.last_index)

    def batch_after(self, after: Position) -> EncodedBatch:
        """Return the next entries, or raise `FeedGap`. Replicas that are in step share a frame."""
        if self._batch is None or self._batch.after != after:
            entries, frame = self.entries.read(after.index), Frame(entries={"after": after})
            encode_entries(frame.entries, entries)
            last, data = position_of(entries[-1]), frame.SerializeToString()
            self._batch = EncodedBatch(after, last, size_of(entries), data)
        return self._batch

    def on_applied(self) -> None:
        """Have new entries sent soon."""
        if self.streams and not self._is_sending_due:
            self._is_sending_due = True
            asyncio.get_running_loop().call_later(GATHER_S, self._send_entries)

    def announce(self) -> None:
        """Send this node's facts. Call this once a second, and when they change."""
        self._batch = None  # It may be large.
        if following := [each for each in self.streams if each.sent is not None]:
            facts = self.host.facts()
            for stream in following:
                stream.send_facts(facts)

    def close(self) -> None:
        """End all streams, and accept no more."""
        self._is_closed = True
        for stream in list(self.streams):
            stream.end()

    def _send_entries(self) -> None:
        self._is_sending_due = False
        for stream in list(self.streams):
            stream.on_clear()


class Downlink(Channel):
    """The source's end of the stream to one replica."""

    def __init__(self, source: Source, keys: tuple[bytes, bytes]) -> None:
        super().__init__(keys, source.settings)
        self._source = source
        self._name = ""
        self.sent: Position | None = None
        """The last entry that it has, or was sent. None unless it is admitted."""
        self._room_bytes = WINDOW_BYTES
        self._sessions: dict[int, Session] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def receive(self, frame: Frame) -> None:
        match frame.WhichOneof("body"):
            case "follow":
                self._begin(self._admit(frame.follow))
            case "tree":
                self.send(
                    Frame(call_id=frame.call_id, tree=self._source.host.tree.answer(frame.tree))
                )
            case _ if self.sent is None:
                pass
            case "relayed":
                self._on_relayed(frame.relayed.session, frame.relayed.message)
            case "credit_bytes":
                self._room_bytes += frame.credit_bytes
                self.on_clear()
            case "call":
                self._begin(self._answer(frame.call_id, CallEnvelope.FromString(frame.call)))

    def _begin(self, work: Coroutine[None, None, None]) -> None:
        def on_done(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            if not task.cancelled() and (error := task.exception()):
                logger.error("A replica's request failed.", exc_info=error)
                self.end()

        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(on_done)

    def _on_end(self, code: str, reason: str) -> None:
        self._source.streams.discard(self)
        self._dismiss(reason or "the connection has ended")

    def _dismiss(self, reason: str) -> None:
        """Stop feeding the replica, and release its workers' locks."""
        if self.sent is not None:
            name, group = self._name, self._source.group
            logger.info("Group %s: replica %s no longer follows this node: %s", group, name, reason)
        self.sent = None
        for task in self._tasks:
            task.cancel()
        while self._sessions:
            self._sessions.popitem()[1].closed()

    # -- entries ---------------------------------------------------------------------------------

    async def _admit(self, follow: Follow) -> None:
        """Begin to feed the replica, or tell it why not."""
        source, entries = self._source, self._source.entries
        has_entries = follow.HasField("after")
        if not source.host.facts().error and not 0 < follow.after.index <= entries.last_index:
            # A copy, too, must not take the replica's workers back to older data.
            is_fresh = await self._refresh()
            if entries.last_index < max(follow.after.index, follow.visible_index):
                self._refuse(SourceInfo.FORKED if is_fresh else SourceInfo.BEHIND)
                return
        try:
            position = await self._find_beginning(follow)
        except FeedGap:
            self._refuse(SourceInfo.GONE)
            return
        is_forked = has_entries and (position != follow.after or self._has_another_command(follow))
        if (facts := source.host.facts()).error or is_forked:
            self._refuse(SourceInfo.FORKED)
            return
        self._name, self.sent = follow.name, position
        logger.info(
            "Group %s: replica %s follows this node from index %d on.",
            source.group,
            follow.name,
            position.index,
        )
        self.send_facts(facts)
        self.send(Frame(entries={"after": position}))
        self.on_clear()

    async def _find_beginning(self, follow: Follow) -> Position:
        """Return the entry after which the replica is fed, or raise `FeedGap`."""
        entries, copies = self._source.entries, self._source.host.copies
        # A replica can finish the copy that it has begun only if it gets the entries since that.
        index = copies.index_of(follow.mark) if copies and not follow.HasField("after") else 0
        if max(follow.visible_index, 1) <= index <= entries.last_index:
            with suppress(FeedGap):
                return await entries.begin_after(index)
        return await entries.begin_after(follow.after.index or entries.last_index)

    def _has_another_command(self, follow: Follow) -> bool:
        """Return whether the replica's last command is known to be another proposal on this node."""
        try:
            entries = self._source.entries.read(follow.mark_index - 1) if follow.mark_index else []
        except FeedGap:
            return False
        return bool(entries) and follow.mark not in (entries[0].command or b"")

    async def _refresh(self) -> bool:
        """Make a fresh read, as a worker would. Return whether it has succeeded."""
        caller = _Caller()
        session = self._source.host.relayed_session(caller)
        try:
            request = Request(sequence=1, timeout_ms=REFRESH_MS, refresh={})
            session.request(parse_frame(request.SerializeToString()))
            return await caller.is_refreshed
        finally:
            session.closed()

    def _refuse(self, refusal: SourceInfo.ErrorCode) -> None:
        """Refuse, for this reason unless the source is out of service."""
        facts = self._source.host.facts()
        facts.error = facts.error or refusal
        self.send_facts(facts)

    def send_facts(self, facts: SourceInfo) -> None:
        """Send the source's facts. After a refusal, the replica ends the stream."""
        self.send(Frame(source_info=facts))
        if facts.error:
            self._dismiss(facts.reason or SourceInfo.ErrorCode.Name(facts.error).lower())

    def on_clear(self) -> None:
        """Send the next batch of entries, if the replica and the socket have room for it."""
        entries, sent = self._source.entries, self.sent
        if sent is None or sent.index >= entries.last_index:
            return
        if not self.is_clear or self._room_bytes <= 0:
            return
        try:
            batch = self._source.batch_after(sent)
        except FeedGap:
            self._refuse(SourceInfo.GONE)
            return
        self.sent = batch.last
        self._room_bytes -= batch.size
        self.send_encoded(batch.data, in_order=True)
        if self.sent.index < entries.last_index:
            asyncio.get_running_loop().call_soon(self.on_clear)

    async def _answer(self, number: int, request: CallEnvelope) -> None:
        call, calls = decode_call("copy", Batch(call=request)), self._source.host.calls
        answer = CallEnvelope(error="its database is closed")
        if call is not None and type(call) in calls:
            answer = (await handle_call(calls, call, PeerIdentity(REPLICA))).call
        self.send(Frame(call_id=number, call=answer.SerializeToString()))

    # -- workers ---------------------------------------------------------------------------------

    def _on_relayed(self, number: int, message: bytes) -> None:
        if not message:
            self.end_session(number)
            return
        if (session := self._sessions.get(number)) is None:
            session = self._sessions[number] = self._source.host.relayed_session(
                _Worker(self, number)
            )
        if len(message) <= LARGE_FRAME_BYTES:
            session.request(parse_frame(message))
        else:
            self._begin(self._request_large(session, bytearray(message)))

    async def _request_large(self, session: Session, message: bytearray) -> None:
        session.request(await offload(parse_large_frame, message, 0, len(message)))

    def end_session(self, number: int) -> None:
        """End the session of one of the replica's workers."""
        if (session := self._sessions.pop(number, None)) is not None:
            session.closed()


class _Worker(Responder):
    """Stands in for the connection of a worker on a replica."""

    def __init__(self, stream: Downlink, number: int) -> None:
        self._stream = stream
        self._number = number

    def respond(self, answer: Response) -> None:
        self._stream.on_clear()  # The worker waits for the entries that the answer names.
        self._send(answer.SerializeToString())

    def close(self) -> None:
        self._stream.end_session(self._number)
        self._send(b"")

    def _send(self, message: bytes) -> None:
        self._stream.send(Frame(relayed=Relayed(session=self._number, message=message)))


class _Caller(Responder):
    """Stands in for the connection of a worker, while the source makes a fresh read itself."""

    def __init__(self) -> None:
        self.is_refreshed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def respond(self, answer: Response) -> None:
        if not self.is_refreshed.done():
            self.is_refreshed.set_result(answer.HasField("refreshed"))

    def close(self) -> None:
        self.respond(Response())
