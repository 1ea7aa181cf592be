"""Maintains a link to each member of a group, and filters incoming peers and messages.

All code in this module runs on the event loop. An item is never delivered twice, but it may be
lost, reordered or delayed. Raft tolerates all three.

An outgoing message passes through `Transport.queue`, `Lane.flush` and `PeerStream.write`. On the
receiving node it passes through `PeerStream.data_received`, `Transport.deliver` and
`Receiver.on_batch`.

A peer has a *name*, which identifies its machine, and a *member id*, which identifies it in Raft.
The two differ once a machine has rejoined with a new data directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from typing import TYPE_CHECKING, Any, get_args

from raftcore.messages import Message, PreVote, RequestVote
from raftdjango.conf import AWAIT_ALL_VARIABLE
from raftdjango.formats.entries import MemberRole, member_name
from raftdjango.formats.system_tables.members import MemberRow
from raftdjango.formats.wire.peer_pb2 import Batch, Fragment
from raftdjango.node.link.batches import (
    OVERHEAD_BYTES,
    BatchAssembler,
    decode_batch,
    encode_batch,
    nodes_of,
)
from raftdjango.node.link.calls import decode_call, handle_call
from raftdjango.node.link.client import CallFailed, Peer
from raftdjango.node.link.lanes import ConnectionLimits, PeerLink
from raftdjango.node.link.remote import Caller
from raftdjango.node.link.roster import NOT_MEMBER_CODES, PeerRejected
from raftdjango.node.link.signing import Signer
from raftdjango.node.problems import CLONE_ADVICE

if TYPE_CHECKING:
    from asyncio import StreamWriter
    from collections.abc import Sequence

    from raftdjango.conf import Settings
    from raftdjango.node.context import Handlers
    from raftdjango.node.link.interface import PeerItem, Receiver
    from raftdjango.node.link.roster import Nodes, Roster
    from raftdjango.node.link.signing import Envelope, PeerIdentity

logger = logging.getLogger("raftdjango.node")

_SENDER_FIELDS = {
    message_type: next(
        field
        for field in ("leader", "follower", "candidate", "voter", "member")
        if hasattr(message_type, field)
    )
    for message_type in get_args(Message)
}
"""The name of the field that identifies the sender, for each type of Raft message.

The roster filters only these types, because other items do not affect elections.
"""


def messages_path(group: str) -> str:
    """Return the path of a group's `messages` endpoint."""
    return f"/raft/v1/{group}/messages"


class Transport:
    """Exchanges one group's items with its peers. None of the methods block."""

    def __init__(
        self,
        settings: Settings,
        roster: Roster,
        receiver: Receiver,
        *,
        connection_limits: ConnectionLimits | None = None,
    ) -> None:
        """Create the links to the peers. All groups in a raftnode share `connection_limits`."""
        group = roster.group
        if connection_limits is None:
            connection_limits = ConnectionLimits()
        self._connection_limits = connection_limits
        self.group = group
        self.roster = roster
        self.signer = Signer(group, settings.node_id, settings.secret, settings.secret_fallbacks)
        self._receiver = receiver
        self._settings = settings
        self._path = messages_path(group)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._link_by_name: dict[str, PeerLink] = {}
        """The link to each peer, keyed by the peer's name."""
        self._unflushed_links: dict[PeerLink, None] = {}
        self._is_flush_scheduled = False
        self._rejection_code_by_machine: dict[tuple[str, bytes], str] = {}
        """The latest rejection code per name and incarnation, used to suppress repeated logging."""
        self._assembler_by_name: dict[str, BatchAssembler] = {}
        """The assemblers for large batches that arrive in POST requests, keyed by peer name."""
        self.on_members()

    def start(self) -> None:
        """Connect to the peers."""
        self._loop = asyncio.get_running_loop()
        for link in self._link_by_name.values():
            link.start(self._loop)

    def stop(self) -> None:
        """Close all connections and drop the queued items."""
        self._loop = None
        for link in self._link_by_name.values():
            link.stop()

    def on_members(self) -> None:
        """Add, remove and update links to match the current members and their addresses."""
        members = self.roster.members
        self._rejection_code_by_machine.clear()
        for name in [name for name in self._link_by_name if name not in members]:
            self._link_by_name.pop(name).stop()
            self._assembler_by_name.pop(name, None)
        for name in [name for name in members if name != self.identity.node_id]:
            if (link := self._link_by_name.get(name)) is not None:
                link.move(self.roster.addresses(name))
                continue
            peer = Peer(name, self.roster.addresses(name), self._path, settings=self._settings)
            link = PeerLink(self._settings, peer, self.signer, self, self._connection_limits[name])
            self._link_by_name[name] = link
            if self._loop is not None:
                link.start(self._loop)

    def faults(self) -> dict[str, str]:
        """Return the connection errors by peer name, omitting peers that are merely down."""
        return {
            name: reason for name, link in self._link_by_name.items() if (reason := link.fault())
        }

    def may_be_running(self, name: str) -> bool:
        """Return True unless a failed request indicates that the peer's raftnode is down."""
        link = self._link_by_name.get(name)
        return link is not None and not link.peer.fails_immediately

    def is_awaiting(self, name: str, url: str) -> bool:
        """Return whether the link to a peer is still waiting for a response from this address."""
        link = self._link_by_name.get(name)
        return link is not None and link.peer.url == url.rstrip("/") and link.peer.is_awaited

    def count_without_group(self) -> int:
        """Return the number of peers whose settings do not include this database."""
        return sum(
            1 for link in self._link_by_name.values() if link.fault() and link.peer.is_missing_group
        )

    def rejecting_peers(self) -> list[str]:
        """Return the peers whose rejections prevent this node from forming a cluster.

        Such a peer may already belong to a cluster, so forming a new one would risk a split brain.
        """
        if self.roster.knows_of_cluster:
            return []
        return [name for name, link in self._link_by_name.items() if link.peer.is_rejecting]

    def _is_premature(self, message: Message) -> bool:
        """Return whether a message starts the first election while a cluster may already exist."""
        if type(message) not in {PreVote, RequestVote} or self.roster.knows_of_cluster:
            return False
        has_untried_peer = any(
            not (link.admitted or (link.peer.was_tried and AWAIT_ALL_VARIABLE not in os.environ))
            for link in self._link_by_name.values()
        )
        return has_untried_peer or bool(self.rejecting_peers())

    def is_admitted(self, name: str) -> bool:
        """Return whether the machine that most recently used this name belongs to this cluster."""
        link = self._link_by_name.get(name)
        return bool(link and link.admitted)

    def caller(self) -> Caller:
        """Return a `Caller` that makes calls with this node's current identity."""
        return Caller(self._settings, self.group, self.signer, self.identity)

    # -- Sending -------------------------------------------------------------------------------

    def send(self, to: str, item: PeerItem) -> None:
        """Queue an item and schedule one flush for all items from this event loop iteration."""
        self.queue(to, item)
        if not self._is_flush_scheduled and self._loop is not None:
            self._is_flush_scheduled = True
            self._loop.call_soon(self.flush)

    def queue(self, to: str, item: Any) -> None:
        """Queue an item until the next `flush`, or drop the item if the queue is full."""
        name = member_name(to)
        link = self._link_by_name.get(name)
        if link is None or self.roster.members[name].node_id != to:
            return  # The member has been removed or replaced by another machine.
        if type(item) not in _SENDER_FIELDS or (
            self.roster.may_send(item) and not self._is_premature(item)
        ):
            link.send(item)
            self._unflushed_links[link] = None

    def flush(self) -> None:
        """Send the queued items now."""
        self._is_flush_scheduled = False
        links = self._unflushed_links
        self._unflushed_links = {}
        for link in links:
            link.flush()

    # -- Receiving -----------------------------------------------------------------------------

    def admit_stream(self, sender: PeerIdentity, introduction: Batch, boot: bytes) -> None:
        """Admit a peer that is requesting a stream, or raise `PeerRejected`."""
        self._adopt_newer_membership(sender, introduction)
        self.admit(sender, nodes_of(introduction))
        link = self._link_by_name[sender.node_id]
        if link.reaches_other_process(boot):
            raise PeerRejected(
                "copy",
                f"This machine is a clone of {sender.node_id}, which is running at "
                f"{link.peer.url}. {CLONE_ADVICE}",
            )

    def _adopt_newer_membership(self, sender: PeerIdentity, introduction: Batch) -> None:
        """Adopt the membership table sent by an unknown peer if it is newer than the local table.

        The peer may have joined while this node was down, and may be the only node that can become
        leader. In that case this node would never learn about the peer from its own log. Adopting
        the table is safe because it is committed.

        A table sent by a removed member is ignored. Its index may be higher only because that
        member's old disk contains writes that no longer exist in the cluster.
        """
        identity = self.identity
        table = introduction.members
        member = self.roster.members.get(sender.node_id)
        if member is not None and member.incarnation == sender.incarnation:
            return
        if not identity.cluster or sender.cluster != identity.cluster:
            return
        if table.index <= self.roster.rows_index:
            return
        rows = [
            MemberRow(row.id, row.url, row.incarnation, MemberRole(row.role)) for row in table.rows
        ]
        if self._was_removed(sender, rows):
            return
        if any(row.node_id == self._member_id(identity.node_id) for row in rows):
            self.roster.set_members(rows, table.index)
            self.on_members()

    def _was_removed(self, sender: PeerIdentity, rows: Sequence[MemberRow]) -> bool:
        """Return whether the sender's member id in `rows` has been removed from the cluster."""
        return any(
            row.incarnation == sender.incarnation and self._receiver.was_removed(row.node_id)
            for row in rows
        )

    def open(self, request: Envelope, lane: str, writer: StreamWriter) -> None:
        """Take over the connection on which an admitted peer has requested a stream."""
        link = self._link_by_name.get(request.sender.node_id)
        if self._loop is None or link is None:
            writer.transport.abort()
        else:
            link.accept_stream(request, lane, writer)

    async def handle_request(
        self, handlers: Handlers, route: str, sender: PeerIdentity, batch: Batch
    ) -> Batch:
        """Return the response to a POST request, which contains either a call or messages.

        Exceptions from `receive` and `handle_call` propagate to the caller.
        """
        if (call := decode_call(route, batch)) is None:
            return self.receive(sender, batch)
        if call.is_for_members:
            self.roster.admit(sender)
        return await handle_call(handlers, call, sender)

    def receive(self, sender: PeerIdentity, batch: Batch) -> Batch:
        """Deliver the batch from a POST request, and return the batch to send in response.

        Raise `PeerRejected` if the sender is not admitted, and `Malformed` if the batch is invalid.
        """
        self.admit(sender, nodes_of(batch))
        if not batch.HasField("fragment"):
            self.deliver(sender, decode_batch(batch))
            return Batch()
        bytes_max = self._settings.transaction_bytes_max + OVERHEAD_BYTES
        assembler = self._assembler_by_name.setdefault(sender.node_id, BatchAssembler(bytes_max))
        fragment = batch.fragment
        items = assembler.add(fragment)
        if items is None:
            received = len(assembler)
        else:
            self.deliver(sender, items)
            received = fragment.size
        return Batch(fragment=Fragment(digest=fragment.digest, received=received))

    def deliver(self, sender: PeerIdentity, items: Sequence[PeerItem]) -> None:
        """Pass a peer's items to the receiver, dropping any that the peer may not send.

        Raise `PeerRejected` if the peer is not admitted.
        """
        self.admit(sender)
        member = self._member_id(sender.node_id)
        allowed = []
        item: Any
        for item in items:
            sender_field = _SENDER_FIELDS.get(type(item))
            # A machine that lost its disk and rejoined has forgotten its votes, so it must not send
            # messages under its old member id.
            if sender_field is None or (
                getattr(item, sender_field) == member
                and self.roster.may_receive(sender, item)
                and not self._is_premature(item)
            ):
                allowed.append(item)
        if allowed:
            self._receiver.on_batch(member, allowed)

    def admit(self, sender: PeerIdentity, nodes: Nodes = ()) -> None:
        """Raise `PeerRejected` unless `sender` may participate in the group.

        `nodes` is the sender's `NODES` setting. It is used only in the error message.
        """
        link = self._link_by_name.get(sender.node_id)
        if link is not None and link.admitted == (sender, self.roster.revision):
            return
        try:
            self.roster.admit(sender, lambda: nodes)
            if link is None:
                # The member is in the roster, but `on_members` has not created its link yet.
                raise PeerRejected(
                    "not_a_member", f"Node {sender.node_id!r} is not yet known to this node."
                )
        except PeerRejected as error:
            self._record_rejection(sender, link, error)
            raise
        self._rejection_code_by_machine.pop((sender.node_id, sender.incarnation), None)
        link.admitted = sender, self.roster.revision

    def _record_rejection(
        self, sender: PeerIdentity, link: PeerLink | None, error: PeerRejected
    ) -> None:
        # Include the incarnation, because a rejected machine may have the same name as a member.
        machine = sender.node_id, sender.incarnation
        if self._rejection_code_by_machine.get(machine) != error.code:
            self._rejection_code_by_machine[machine] = error.code
            if error.is_expected:
                logger.info("Group %r: %s", self.group, error.detail)
            else:
                logger.warning("Group %r rejected a peer: %s", self.group, error.detail)
        if link is not None:
            link.admitted = None

    # -- LinkOwner -----------------------------------------------------------------------------

    @property
    def identity(self) -> PeerIdentity:
        """The identity that this node sends with its messages."""
        return self.roster.identity

    @property
    def nodes(self) -> Nodes:
        """The nodes with which this node would bootstrap a cluster."""
        return self.roster.nodes

    def introduction(self) -> bytes:
        """Return the encoded batch that this node sends when it requests a stream.

        The batch contains the `NODES` setting until the cluster has been bootstrapped, and the
        membership table afterwards.
        """
        if not self.identity.cluster:
            return encode_batch([], bootstrap_nodes=self.nodes)
        batch = Batch()
        batch.members.index = self.roster.rows_index
        for row in self.roster.rows.values():
            batch.members.rows.add(
                id=row.node_id, url=row.url, incarnation=row.incarnation, role=row.role
            )
        return batch.SerializeToString()

    def on_undelivered(self, to: str, items: Sequence[PeerItem]) -> None:
        """Notify the receiver of items that may not have been delivered."""
        self._receiver.on_undelivered(self._member_id(to), items)

    def on_disconnected(self, name: str) -> None:
        """Notify the receiver that a stream to a peer has closed."""
        self._receiver.on_disconnected(self._member_id(name))

    def on_peer_down(self, name: str) -> None:
        """Notify the receiver that a peer has no open stream and cannot be reached."""
        self._receiver.on_peer_down(self._member_id(name))

    def on_rejected(self, sender: PeerIdentity, error: CallFailed) -> None:
        """Handle a rejection from a peer that belongs to a cluster."""
        # A wiped node must find out that the cluster exists, even if only through a rejection.
        with contextlib.suppress(PeerRejected):
            self.admit(sender)
        # If the database was lost, the cluster id remains only in the log.
        cluster_id = self.roster.identity.cluster or self.roster.identity.logged
        if error.code in NOT_MEMBER_CODES and sender.cluster == cluster_id:
            self._receiver.on_rejected_as_non_member(error.applied_index, error.terms)

    def _member_id(self, name: str) -> str:
        """Return the Raft member id of the peer with the given name."""
        member = self.roster.members.get(name)
        return name if member is None else member.node_id
