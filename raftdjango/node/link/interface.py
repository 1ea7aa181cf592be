"""The items that a transport carries, and how it reports to its group."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftcore.messages import Message
    from raftcore.types import NodeId
    from raftdjango.wire.peer_pb2 import (
        Activity,
        ForwardResponse,
        LockMessage,
        MemberInfo,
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
        | ForwardResponse
        | MemberInfo
        | MemberReport
        | LockMessage
        | StuckEntry
        | Activity
    )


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

    def was_removed(self, member: NodeId) -> bool:
        """Return whether this node's log has removed the member, which can never return."""

    def on_no_member(self, applied_index: int, terms: bytes) -> None:
        """Handle a peer's claim that this machine is not a member.

        The peer belongs to the same cluster, and has applied the log up to `applied_index`.
        `terms` is its encoded `History`.
        """
