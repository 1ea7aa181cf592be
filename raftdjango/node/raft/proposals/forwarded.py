"""Handles the proposals that other nodes forward to the leader."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.types import Role
from raftdjango.formats.wire.peer_pb2 import ForwardResponse
from raftdjango.formats.wire.placement import NotAppended, Placement
from raftdjango.node.limits import HELD_BYTES_MAX, HELD_FORWARDS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.link.interface import Forward
    from raftdjango.node.raft.state import GroupState

_ACCEPTED = ForwardResponse.ACCEPTED
_RESULT_BY_REASON = {
    NotAppended.BUSY: ForwardResponse.BUSY,
    NotAppended.HELD: ForwardResponse.BUSY,
    NotAppended.LOCKED: ForwardResponse.LOCKED,
    NotAppended.TRANSFERRING: ForwardResponse.TRANSFERRING,
    NotAppended.TOO_LARGE: ForwardResponse.TOO_LARGE,
    NotAppended.NOT_LEADER: ForwardResponse.NOT_LEADER,
}


class Forwards:
    """Appends forwarded proposals, or holds them while a lock blocks them.

    `append(proposal_id, command)` must append a proposal to the leader's log. Use this class only
    on the event loop.
    """

    def __init__(self, state: GroupState, *, append: Callable[[bytes, bytes], Placement]) -> None:
        self._state = state
        self._append = append
        self._send = state.transport.send
        self._queue = state.transport.queue
        self._held_by_id: dict[bytes, tuple[str, Forward]] = {}
        """The sender and the message of each held proposal, keyed by proposal id."""
        self._held_bytes = 0

    def __len__(self) -> int:
        return len(self._held_by_id)

    def receive(self, sender: str, forward: Forward) -> None:
        """Append a peer's proposal, and respond with its index or the reason it was rejected."""
        state = self._state
        placement: Placement = NotAppended.BUSY
        if not state.stopping or state.role is Role.LEADER:
            placement = self._append(forward.proposal_id, forward.command)
        if placement is NotAppended.HELD and self._hold(sender, forward):
            return  # The response is sent later, by `retry` or `reject_held_back`.
        self._respond(sender, forward.proposal_id, placement)

    def retry(self, proposal_id: bytes) -> None:
        """Try again to append a held proposal. Do nothing if the proposal is not held."""
        if held := self._pop(proposal_id):
            sender, forward = held
            self.receive(sender, forward)

    def reject_held_back(self, proposal_id: bytes) -> None:
        """Drop a held proposal and notify its sender that a lock blocked it."""
        if held := self._pop(proposal_id):
            sender, _ = held
            self._respond(sender, proposal_id, NotAppended.LOCKED)

    def retry_all(self) -> None:
        """Retry all held proposals after a change of role or term."""
        for proposal_id in list(self._held_by_id):
            self.retry(proposal_id)

    def _pop(self, proposal_id: bytes) -> tuple[str, Forward] | None:
        held = self._held_by_id.pop(proposal_id, None)
        if held is not None:
            _, forward = held
            self._held_bytes -= len(forward.command)
        return held

    def _respond(self, sender: str, proposal_id: bytes, placement: Placement) -> None:
        if isinstance(placement, NotAppended):
            self._send(
                sender,
                ForwardResponse(proposal_id=proposal_id, result=_RESULT_BY_REASON[placement]),
            )
        else:
            index, term = placement
            # Queue the response so that it is sent together with the new entry.
            self._queue(
                sender,
                ForwardResponse(proposal_id=proposal_id, result=_ACCEPTED, index=index, term=term),
            )

    def _hold(self, sender: str, forward: Forward) -> bool:
        """Hold a proposal, or return False if that would exceed the count or size limit.

        A duplicate replaces the proposal that is already held, so it never exceeds a limit.
        """
        if forward.proposal_id not in self._held_by_id:
            new_held_bytes = self._held_bytes + len(forward.command)
            if len(self._held_by_id) >= HELD_FORWARDS_MAX or (
                self._held_by_id and new_held_bytes > HELD_BYTES_MAX
            ):
                return False
            self._held_bytes = new_held_bytes
        self._held_by_id[forward.proposal_id] = sender, forward
        return True
