"""Keeps a link to each member of a group, and checks which peers and messages may come in.

Everything here runs on the event loop. An item never arrives twice, but may be lost, reordered or
late, which Raft tolerates.

An outgoing message passes `Transport.queue`, `Lane.flush` and `PeerStream.write`. On the other node
it passes `PeerStream.data_received`, `Transport.deliver` and `Receiver.on_batch`.

A peer has a *name*, which identifies its machine, and a *member id*, under which Raft knows it. The
two differ once a machine has joined again with a new data directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import TYPE_CHECKING, Any, get_args

from raftcore.messages import Message, PreVote, RequestVote
from raftdjango.entries import MemberRole, member_name
from raftdjango.node.link.batches import (
    OVERHEAD_BYTES,
    Assembly,
    decode_batch,
    encode_batch,
    nodes_of,
)
from raftdjango.node.link.calls import answer_call, decode_call
from raftdjango.node.link.client import CallFailed, Peer
from raftdjango.node.link.lanes import ConnectionTurns, PeerLink
from raftdjango.node.link.old_peers import OldPeers
from raftdjango.node.link.remote import Caller
from raftdjango.node.link.roster import NO_MEMBER, PeerRejected, is_routine
from raftdjango.node.link.signing import Signer
from raftdjango.node.problems import CLONE_ADVICE
from raftdjango.system_tables.members import MemberRow
from raftdjango.wire.peer_pb2 import Batch, Fragment, MemberReport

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
    kind: next(
        role
        for role in ("leader", "follower", "candidate", "voter", "member")
        if hasattr(kind, role)
    )
    for kind in get_args(Message)
}
"""For each type of Raft message, the field that names its sender.

The roster filters only these types, because other items do not affect elections.
"""


def messages_path(group: str) -> str:
    """Return the path of a group's `messages` endpoint."""
    return f"/raft/v1/{group}/messages"


class Transport:
    """Sends one group's items to its peers, and receives theirs. No method blocks."""

    def __init__(
        self,
        settings: Settings,
        roster: Roster,
        receiver: Receiver,
        *,
        turns: ConnectionTurns | None = None,
    ) -> None:
        """All groups of a raftnode share their `turns`."""
        group, node_id = roster.group, settings.node_id
        self.old_peers = OldPeers(group)
        self._turns = ConnectionTurns() if turns is None else turns
        self.group = group
        self.roster = roster
        self.signer = Signer(group, node_id, settings.secret, settings.secret_fallbacks)
        self._receiver = receiver
        self._settings = settings
        self._path = messages_path(group)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._links: dict[str, PeerLink] = {}
        """The link to each peer, by the peer's name."""
        self._unflushed: dict[PeerLink, None] = {}
        self._flush_is_due = False
        self._refusals: dict[tuple[str, bytes], str] = {}
        """The last refusal code by name and incarnation, so that each is logged only once."""
        self._assemblies: dict[str, Assembly] = {}
        """The incomplete large batch that each peer is sending in POST requests."""
        self.on_members()

    def start(self) -> None:
        """Connect to the peers."""
        self._loop = asyncio.get_running_loop()
        for link in self._links.values():
            link.start(self._loop)

    def stop(self) -> None:
        """Close all connections, and drop the queued items."""
        self._loop = None
        for link in self._links.values():
            link.stop()

    def on_members(self) -> None:
        """Add, remove and redirect links, so that they match the members and their addresses."""
        members = self.roster.members
        self._refusals.clear()
        for name in [name for name in self._links if name not in members]:
            self._links.pop(name).stop()
            self._assemblies.pop(name, None)
        for name in [name for name in members if name != self.identity.node_id]:
            if (link := self._links.get(name)) is not None:
                link.move(self.roster.addresses(name))
                continue
            peer = Peer(
                name, self.roster.addresses(name), self._path, ca_file=self._settings.ca_file
            )
            link = PeerLink(self._settings, peer, self.signer, self, self._turns[name])
            self._links[name] = link
            if self._loop is not None:
                link.start(self._loop)

    def faults(self) -> dict[str, str]:
        """Return why calls fail, by the name of each peer that is not merely down."""
        faults = {name: reason for name, link in self._links.items() if (reason := link.fault())}
        old = self.old_peers.faults.items()
        return faults | {
            name: reason
            for name, reason in old
            if name in self._links and not self.is_admitted(name)
        }

    def may_be_running(self, name: str) -> bool:
        """Return whether no failed call shows that a silent peer's raftnode is down."""
        link = self._links.get(name)
        return link is not None and not link.peer.fails_at_once

    def count_without_group(self) -> int:
        """Return how many peers answer that their settings lack this database."""
        return sum(bool(link.fault()) and link.peer.lacks_group for link in self._links.values())

    def refusing(self) -> list[str]:
        """Return the peers for which a node without a cluster waits, since they may have one."""
        if self.roster.knows_of_cluster:
            return []
        return [name for name, link in self._links.items() if link.peer.refuses]

    def _is_premature(self, message: Message) -> bool:
        """Return whether a message would elect a first leader beside a cluster that may exist."""
        if type(message) not in {PreVote, RequestVote} or self.roster.knows_of_cluster:
            return False
        is_untried = any(
            not (each.admitted or each.peer.was_tried) for each in self._links.values()
        )
        return is_untried or bool(self.refusing())

    def is_admitted(self, name: str) -> bool:
        """Return whether the last machine that spoke under this name is of this cluster."""
        link = self._links.get(name)
        return bool(link and link.admitted) and not self.old_peers.may_be_old(name)

    def caller(self) -> Caller:
        """Return this node as it calls others now."""
        return Caller(self._settings, self.group, self.signer, self.identity)

    # -- out -----------------------------------------------------------------------------------

    def send(self, to: str, item: PeerItem) -> None:
        """Queue an item, and flush it with all else from this iteration of the event loop."""
        self.queue(to, item)
        if not self._flush_is_due and self._loop is not None:
            self._flush_is_due = True
            self._loop.call_soon(self.flush)

    def queue(self, to: str, item: Any) -> None:
        """Queue an item until the next `flush`. Drop it if the queue is full."""
        name = member_name(to)
        link = self._links.get(name)
        if link is None or self.roster.members[name].node_id != to:
            return  # Another machine has taken that member's place.
        if self.old_peers.may_be_old(name) and type(item) is not MemberReport:
            return
        if type(item) not in _SENDER_FIELDS or (
            self.roster.lets_out(item) and not self._is_premature(item)
        ):
            link.send(item)
            self._unflushed[link] = None

    def flush(self) -> None:
        """Send the queued items now."""
        self._flush_is_due = False
        links, self._unflushed = self._unflushed, {}
        for link in links:
            link.flush()

    # -- in ------------------------------------------------------------------------------------

    def admit_stream(self, sender: PeerIdentity, introduction: Batch, boot: bytes) -> None:
        """Admit a peer that asks for a stream, or raise `PeerRejected`.

        The peer may have joined while this node was down, and may be the only node that can lead.
        This node would then never learn of the peer from its own log. So it adopts the table of
        members that the peer sends along, if that is newer. The table is committed. A former disk
        of a member may be further too, with writes that the cluster has lost, but it was removed.
        """
        me, table = self.identity, introduction.members
        known = self.roster.members.get(sender.node_id)
        is_new = known is None or known.incarnation != sender.incarnation
        if (
            is_new
            and me.cluster
            and sender.cluster == me.cluster
            and table.index > self.roster.rows_index
        ):
            rows = [
                MemberRow(row.id, row.url, row.incarnation, MemberRole(row.role))
                for row in table.rows
            ]
            is_former = any(
                row.incarnation == sender.incarnation and self._receiver.was_removed(row.node_id)
                for row in rows
            )
            if not is_former and any(row.node_id == self._member_id(me.node_id) for row in rows):
                self.roster.set_members(rows, table.index)
                self.on_members()
        self.admit(sender, nodes_of(introduction))
        if (link := self._links[sender.node_id]).reaches_another(boot):
            raise PeerRejected(
                "copy",
                f"This machine is a copy of {sender.node_id}, which runs at {link.peer.url}. {CLONE_ADVICE}",
            )

    def open(self, request: Envelope, lane: str, writer: StreamWriter) -> None:
        """Take over the connection on which an admitted peer has requested a stream."""
        link = self._links.get(request.sender.node_id)
        if self._loop is None or link is None:
            writer.transport.abort()
        else:
            link.accept_stream(request, lane, writer)

    async def answer(
        self, handlers: Handlers, route: str, sender: PeerIdentity, batch: Batch
    ) -> Batch:
        """Return the response to a POST request. Raise as `receive` and `answer_call` do."""
        if (call := decode_call(route, batch)) is None:
            return self.receive(sender, batch)
        if call.is_for_members:
            self.roster.admit(sender)
        return await answer_call(handlers, call, sender)

    def receive(self, sender: PeerIdentity, batch: Batch) -> Batch:
        """Deliver the batch of a POST request, and return the batch for the response.

        Raise `PeerRejected` if the sender is not admitted, and `Malformed` for bad bytes.
        """
        self.admit(sender, nodes_of(batch))
        if not batch.HasField("fragment"):
            self.deliver(sender, decode_batch(batch))
            return Batch()
        bytes_max = self._settings.transaction_bytes_max + OVERHEAD_BYTES
        assembly = self._assemblies.setdefault(sender.node_id, Assembly(bytes_max))
        piece = batch.fragment
        items = assembly.add(piece)
        if items is not None:
            self.deliver(sender, items)
        received = len(assembly) if items is None else piece.size
        return Batch(fragment=Fragment(digest=piece.digest, received=received))

    def deliver(self, sender: PeerIdentity, items: Sequence[PeerItem]) -> None:
        """Pass the items that `sender` may send to the receiver, or raise `PeerRejected`."""
        self.admit(sender)
        name = sender.node_id
        if self.old_peers.may_be_old(name):
            for report in items:
                if isinstance(report, MemberReport):
                    self.old_peers.on_report(sender, self._links[name].peer.url, report)
            if self.old_peers.may_be_old(name):
                return
        member = self._member_id(name)
        allowed = []
        item: Any
        for item in items:
            role = _SENDER_FIELDS.get(type(item))
            # A machine that lost its disk and joined again has forgotten its votes, so it must not
            # speak under its old member id.
            if role is None or (
                getattr(item, role) == member
                and self.roster.lets_in(sender, item)
                and not self._is_premature(item)
            ):
                allowed.append(item)
        if allowed:
            self._receiver.on_batch(member, allowed)

    def admit(self, sender: PeerIdentity, nodes: Nodes = ()) -> None:
        """Raise `PeerRejected` unless `sender` may participate in the group.

        `nodes` is the sender's `NODES` setting, which only appears in the error message.
        """
        link = self._links.get(sender.node_id)
        if link is not None and link.admitted == (sender, self.roster.revision):
            self.old_peers.on_contact(sender)
            return
        try:
            self.roster.admit(sender, lambda: nodes)
            if link is None:
                # The roster knows the member, but `on_members` has not made its link yet.
                raise PeerRejected("not_a_member", f"Node {sender.node_id!r} is not known here.")
        except PeerRejected as error:
            self._log_refusal(sender, link, error)
            raise
        self._refusals.pop((sender.node_id, sender.incarnation), None)
        link.admitted = sender, self.roster.revision
        self.old_peers.on_contact(sender)

    def _log_refusal(
        self, sender: PeerIdentity, link: PeerLink | None, error: PeerRejected
    ) -> None:
        # Two machines may speak under one name, of which one is admitted.
        machine = sender.node_id, sender.incarnation
        if self._refusals.get(machine) != error.code:
            self._refusals[machine] = error.code
            if is_routine(error.detail):
                logger.info("Group %r: %s", self.group, error.detail)
            else:
                logger.warning("Group %r refuses a peer: %s", self.group, error.detail)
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
        """Return the batch with which this node asks a peer for a stream.

        It holds the `NODES` setting before the bootstrap, and the table of members after it.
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

    def undelivered(self, to: str, items: Sequence[PeerItem]) -> None:
        """Report items that may not have arrived."""
        self._receiver.on_undelivered(self._member_id(to), items)

    def cut_off(self, name: str) -> None:
        """Report that a stream to a peer has ended."""
        self._receiver.on_cut_off(self._member_id(name))

    def gone(self, name: str) -> None:
        """Report that there is no stream to a peer, and that none can be opened."""
        self._receiver.on_gone(self._member_id(name))

    def refused(self, sender: PeerIdentity, refusal: CallFailed) -> None:
        """Handle a refusal by a peer that belongs to a cluster."""
        # A wiped node must learn even from a refusal that the cluster exists.
        with contextlib.suppress(PeerRejected):
            self.admit(sender)
        # If the database was lost, only the log still has the cluster id.
        mine = self.roster.identity.cluster or self.roster.identity.logged
        if refusal.code in NO_MEMBER and sender.cluster == mine:
            self._receiver.on_no_member(refusal.applied_index, refusal.terms)

    def _member_id(self, name: str) -> str:
        """Return the id under which Raft knows the peer with this name."""
        member = self.roster.members.get(name)
        return name if member is None else member.node_id
