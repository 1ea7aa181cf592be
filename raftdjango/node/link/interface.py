"""The interface between a group and its transport. `transport.py` implements it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftcore.messages import Message
    from raftcore.types import NodeId
    from raftdjango.wire.peer_pb2 import (
        Activity,
        ClusterFacts,
        ForwardAnswer,
        LockMessage,
        MemberFacts,
        MemberReport,
        StuckEntry,
    )


@dataclass(frozen=True, slots=True)
class Forward:
    """A proposal that a follower sends to the leader.

    This is not the protobuf message, because that would copy the command on every access.
    """

    proposal_id: bytes
    command: bytes = b""


if TYPE_CHECKING:
    PeerItem = (
        Message
        | Forward
        | ForwardAnswer
        | MemberFacts
        | MemberReport
        | LockMessage
        | StuckEntry
        | Activity
    )


class PeerTransport(Protocol):
    """Sends items to peers. An item may be lost or reordered, but never arrives twice.

    All methods are called on the event loop, and none blocks.
    """

    def send(self, to: NodeId, item: PeerItem) -> None:
        """Queue an item, and flush it with all else from this iteration of the event loop."""

    def queue(self, to: NodeId, item: PeerItem) -> None:
        """Queue an item until the next `flush`. Drop it if the queue is full."""

    def flush(self) -> None:
        """Send the queued items now, as far as the connections accept them."""

    def on_members(self) -> None:
        """Adapt to a change of the members or their addresses."""

    def faults(self) -> dict[str, str]:
        """Return why calls fail, by the name of each peer that is not merely down."""

    def is_admitted(self, name: str) -> bool:
        """Return whether the last machine that spoke under this name is of this cluster."""

    def exchange(
        self,
        name: str,
        url: str,
        mine: ClusterFacts,
        answered: Callable[[ClusterFacts | None], None],
    ) -> None:
        """Send this cluster's facts to any node, and call `answered` with its own or with None."""

    async def start(self) -> None:
        """Connect to the peers."""

    async def stop(self) -> None:
        """Close all connections, and drop the queued items."""


class Receiver(Protocol):
    """The callbacks through which a transport reports to its group, on the event loop."""

    def on_batch(self, sender: NodeId, items: Sequence[PeerItem]) -> None:
        """Handle items from one peer, in the order in which the peer sent them."""

    def on_undelivered(self, to: NodeId, items: Sequence[PeerItem]) -> None:
        """Handle items that may not have arrived. The transport does not send them again."""

    def on_cut_off(self, to: NodeId) -> None:
        """Handle the end of a stream to this peer. The last items sent may not have arrived."""

    def on_gone(self, peer: NodeId) -> None:
        """Handle the loss of all connections to a peer. Most likely its process has ended."""

    def on_no_member(self, applied_index: int) -> None:
        """Handle a peer's claim that this machine is not a member.

        The peer belongs to the same cluster, and has applied the log up to `applied_index`.
        """

    def on_cluster_facts(self, theirs: ClusterFacts) -> ClusterFacts:
        """Answer a node that has the secret, and need not be a member, with this cluster's facts."""
