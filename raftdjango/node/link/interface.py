"""The item types that a transport carries, and the callbacks that it invokes on its group."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftcore.messages import Message
    from raftcore.types import NodeId
    from raftdjango.formats.wire.peer_pb2 import (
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

    This class is used instead of the protobuf message, which copies the command on every access.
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
    """The callbacks that a transport invokes on its group. They run on the event loop."""

    def on_batch(self, sender: NodeId, items: Sequence[PeerItem]) -> None:
        """Handle items from one peer, in the order in which the peer sent them."""

    def on_undelivered(self, to: NodeId, items: Sequence[PeerItem]) -> None:
        """Handle items that may not have been delivered. The transport does not resend them."""

    def on_disconnected(self, to: NodeId) -> None:
        """Handle a closed stream to a peer. The most recently sent items may have been lost."""

    def on_peer_down(self, peer: NodeId) -> None:
        """Handle the loss of all connections to a peer, whose process has most likely exited."""

    def was_removed(self, member: NodeId) -> bool:
        """Return whether this node's log records the member's removal, which is permanent."""

    def on_rejected_as_non_member(self, applied_index: int, terms: bytes) -> None:
        """Handle a peer's claim that this machine is not a member.

        The peer belongs to the same cluster and has applied the log up to `applied_index`.
        `terms` is the peer's encoded `History`.
        """
