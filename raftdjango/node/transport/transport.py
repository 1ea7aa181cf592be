"""What each peer may say, and to whom this node speaks; how the bytes travel is the business of `links`.

Everything here runs on the loop.
Items are carried at most once and may be lost, reordered or late; Raft is made for that.

The way of a message: `Transport.queue`, `Way.flush`, `Stream.write`; on the other node `Stream.data_received`,
`Transport.take`, `Receiver.on_batch`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import TYPE_CHECKING, Any, get_args

from raftcore.messages import Message
from raftdjango.entries import MemberRole, member_name
from raftdjango.node.bootstrap.decisions import NO_MEMBER, PeerRefused
from raftdjango.node.startup_checks import MemberRow
from raftdjango.node.transport.batches import (
    OVERHEAD_BYTES,
    Assembly,
    decode_batch,
    encode_batch,
    nodes_of,
)
from raftdjango.node.transport.calls import Peer
from raftdjango.node.transport.links import Link
from raftdjango.node.transport.signing import Signer
from raftdjango.wire.peer_pb2 import Batch, Fragment

if TYPE_CHECKING:
    from asyncio import StreamWriter
    from collections.abc import Sequence

    from raftdjango.conf import Settings
    from raftdjango.node.bootstrap.decisions import Forming, Nodes
    from raftdjango.node.transport.calls import CallRefused
    from raftdjango.node.transport.port import PeerItem, Receiver
    from raftdjango.node.transport.signing import Envelope, PeerIdentity

logger = logging.getLogger("raftdjango.node")

_SPEAKERS = {
    kind: next(
        role
        for role in ("leader", "follower", "candidate", "voter", "member")
        if hasattr(kind, role)
    )
    for kind in get_args(Message)
}
"""By the kind of a message of the core: the field that names its sender.  `Forming` judges only these
items: the others have no say in elections."""


def messages_path(group: str) -> str:
    """Path of a group's `messages` endpoint, as it is signed."""
    return f"/raft/v1/{group}/messages"


def copy_path(group: str) -> str:
    """Path of a group's `copy` endpoint."""
    return f"/raft/v1/{group}/copy"


def members_path(group: str) -> str:
    """Path of a group's `members` endpoint."""
    return f"/raft/v1/{group}/members"


class Transport:
    """A group's `PeerTransport`."""

    def __init__(
        self,
        settings: Settings,
        group: str,
        node_id: str,
        *,
        forming: Forming,
        receiver: Receiver,
    ) -> None:
        self.group = group
        self.forming = forming
        self.signer = Signer(group, node_id, settings.secret, settings.secret_fallbacks)
        self._receiver = receiver
        self._settings = settings
        self._path = messages_path(group)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._links: dict[str, Link] = {}
        """By name."""
        self._unflushed: dict[Link, None] = {}
        self._flush_is_due = False
        self._strangers: dict[str, str] = {}
        """Why nodes that are no members were refused, by name: it is told once."""
        self._assemblies: dict[str, Assembly] = {}
        """What has come of large batches in POST requests, by the sender's name."""
        self.on_members()

    async def start(self) -> None:
        """Begin to carry."""
        self._loop = asyncio.get_running_loop()
        for link in self._links.values():
            link.start(self._loop)

    async def stop(self) -> None:
        """End; what is queued is dropped."""
        self._loop = None
        for link in self._links.values():
            link.stop()

    def on_members(self) -> None:
        """Have a link to each member, to where it is called now."""
        members = self.forming.members
        self._strangers.clear()
        for name in [name for name in self._links if name not in members]:
            self._links.pop(name).stop()
            self._assemblies.pop(name, None)
        for name in [name for name in members if name != self.identity.node_id]:
            if (link := self._links.get(name)) is not None:
                link.peer.move(self.forming.addresses(name))
                continue
            peer = Peer(
                name, self.forming.addresses(name), self._path, ca_file=self._settings.ca_file
            )
            link = Link(self._settings, peer, self.signer, self)
            self._links[name] = link
            if self._loop is not None:
                link.start(self._loop)

    # -- out -----------------------------------------------------------------------------------

    def send(self, to: str, item: PeerItem) -> None:
        """As `queue`, and have it leave with all else of this iteration of the loop."""
        self.queue(to, item)
        if not self._flush_is_due and self._loop is not None:
            self._flush_is_due = True
            self._loop.call_soon(self.flush)

    def queue(self, to: str, item: Any) -> None:
        """Keep `item` for the next `flush`; called on the loop, never blocks, drops it when full."""
        name = member_name(to)
        link = self._links.get(name)
        if link is None or self.forming.members[name].node_id != to:
            return  # Another machine has taken that member's place.
        if type(item) not in _SPEAKERS or self.forming.lets_out(item):
            link.send(item)
            self._unflushed[link] = None

    def flush(self) -> None:
        """Have what is queued leave now."""
        self._flush_is_due = False
        links, self._unflushed = self._unflushed, {}
        for link in links:
            link.flush()

    # -- in ------------------------------------------------------------------------------------

    def meet(self, sender: PeerIdentity, introduction: Batch) -> None:
        """A peer asks for a stream; raises `PeerRefused`.

        It may have joined while this node was away, and be the only one that can lead.  Then this node
        cannot wait for its own log to tell, and goes by the peer's table, which is committed.
        """
        me, told = self.identity, introduction.members
        known = self.forming.members.get(sender.node_id)
        is_new = known is None or known.incarnation != sender.incarnation
        if (
            is_new
            and me.cluster
            and sender.cluster == me.cluster
            and told.index > self.forming.rows_index
        ):
            rows = [
                MemberRow(row.id, row.url, row.incarnation, MemberRole(row.role))
                for row in told.rows
            ]
            if any(row.node_id == self._member(me.node_id) for row in rows):
                self.forming.has_members(rows, told.index)
                self.on_members()
        self.admit(sender, nodes_of(introduction))

    def open(self, request: Envelope, way: str, writer: StreamWriter) -> None:
        """A peer that was admitted opens a stream by `request`."""
        link = self._links.get(request.sender.node_id)
        if self._loop is None or link is None:
            writer.transport.abort()
        else:
            link.opened(request, way, writer)

    def receive(self, sender: PeerIdentity, batch: Batch) -> Batch:
        """Take the batch of a POST request; what to answer.  Raises `PeerRefused` and `Malformed`."""
        self.admit(sender, nodes_of(batch))
        if not batch.HasField("fragment"):
            self.take(sender, decode_batch(batch))
            return Batch()
        bytes_max = self._settings.transaction_bytes_max + OVERHEAD_BYTES
        assembly = self._assemblies.setdefault(sender.node_id, Assembly(bytes_max))
        piece = batch.fragment
        items = assembly.add(piece)
        if items is not None:
            self.take(sender, items)
        held = len(assembly) if items is None else piece.size
        return Batch(fragment=Fragment(digest=piece.digest, received=held))

    def take(self, sender: PeerIdentity, items: Sequence[PeerItem]) -> None:
        """Hand the node what `sender` may say of this; raises `PeerRefused` if that is nothing."""
        self.admit(sender)
        member = self._member(sender.node_id)
        allowed = []
        item: Any
        for item in items:
            role = _SPEAKERS.get(type(item))
            # A machine that lost its disk and is let in anew has forgotten what it voted under its old name.
            if role is None or (
                getattr(item, role) == member and self.forming.lets_in(sender, item)
            ):
                allowed.append(item)
        if allowed:
            self._receiver.on_batch(member, allowed)

    def admit(self, sender: PeerIdentity, nodes: Nodes = ()) -> None:
        """Raise `PeerRefused` unless `sender` may take part.  `nodes`: what it would form from."""
        link = self._links.get(sender.node_id)
        if link is not None and link.admitted == (sender, self.forming.revision):
            return
        try:
            self.forming.admit(sender, lambda: nodes)
            if link is None:
                # A member that this transport was not started with.
                raise PeerRefused("not_a_member", f"Node {sender.node_id!r} is not known here.")
        except PeerRefused as error:
            self._tell_refusal(sender.node_id, link, error)
            raise
        link.admitted, link.refused = (sender, self.forming.revision), ""

    def _tell_refusal(self, name: str, link: Link | None, error: PeerRefused) -> None:
        before = link.refused if link is not None else self._strangers.get(name)
        if before != error.code:
            logger.warning("Group %r refuses a peer: %s", self.group, error.detail)
        if link is None:
            self._strangers[name] = error.code
        else:
            link.admitted, link.refused = None, error.code

    # -- LinkOwner -----------------------------------------------------------------------------

    @property
    def identity(self) -> PeerIdentity:
        """What this node says of itself."""
        return self.forming.identity

    @property
    def nodes(self) -> Nodes:
        """The configuration this node would form from."""
        return self.forming.nodes

    def introduction(self) -> bytes:
        """The batch with which this node asks for a stream: see `meet`."""
        if not self.identity.cluster:
            return encode_batch([], forming=self.nodes)
        batch = Batch()
        batch.members.index = self.forming.rows_index
        for row in self.forming.rows.values():
            batch.members.rows.add(
                id=row.node_id, url=row.url, incarnation=row.incarnation, role=row.role
            )
        return batch.SerializeToString()

    def undelivered(self, to: str, items: Sequence[PeerItem]) -> None:
        """These may not have arrived."""
        self._receiver.on_undelivered(self._member(to), items)

    def cut_off(self, name: str) -> None:
        """A stream has ended."""
        self._receiver.on_cut_off(self._member(name))

    def gone(self, name: str) -> None:
        """There is neither a stream nor a way to open one."""
        self._receiver.on_gone(self._member(name))

    def refused(self, sender: PeerIdentity, refusal: CallRefused) -> None:
        """A member of a cluster refuses this node."""
        # A wiped node must learn even from a refusal that the cluster exists.
        with contextlib.suppress(PeerRefused):
            self.admit(sender)
        # A database that was lost names no cluster, but the log does.
        mine = self.forming.identity.cluster or self.forming.identity.logged
        if refusal.code in NO_MEMBER and sender.cluster == mine:
            self._receiver.on_no_member(refusal.applied_index)

    def _member(self, name: str) -> str:
        """What the consensus calls a peer."""
        member = self.forming.members.get(name)
        return name if member is None else member.node_id
