"""The leader's handling of proposals that other nodes have forwarded to it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.types import Role
from raftdjango.node.limits import HELD_BYTES_MAX, HELD_FORWARDS_MAX
from raftdjango.wire.peer_pb2 import ForwardResponse
from raftdjango.wire.placement import NotAppended, Placement

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.link.interface import Forward
    from raftdjango.node.raft.state import GroupState

_ACCEPTED = ForwardResponse.ACCEPTED
_RESULTS = {
    NotAppended.BUSY: ForwardResponse.BUSY,
    NotAppended.HELD: ForwardResponse.BUSY,
    NotAppended.LOCKED: ForwardResponse.LOCKED,
    NotAppended.TRANSFERRING: ForwardResponse.TRANSFERRING,
    NotAppended.TOO_LARGE: ForwardResponse.TOO_LARGE,
    NotAppended.NOT_LEADER: ForwardResponse.NOT_LEADER,
}


class Forwards:
    """Appends forwarded proposals, or holds them back for a lock. Used only on the event loop."""

    def __init__(self, state: GroupState, *, append: Callable[[bytes, bytes], Placement]) -> None:
        """`append(proposal_id, command)` appends as the leader."""
        self._state, self._append = state, append
        self._send, self._queue = state.transport.send, state.transport.queue
        self._held: dict[bytes, tuple[str, Forward]] = {}
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._held)

    def receive(self, sender: str, item: Forward) -> None:
        """Append a peer's proposal, and answer with its index or the reason for a refusal."""
        state = self._state
        placement: Placement = NotAppended.BUSY
        if not state.stopping or state.role is Role.LEADER:
            placement = self._append(item.proposal_id, item.command)
        if placement is NotAppended.HELD and self._hold(sender, item):
            return  # The peer gets its answer when the proposal is retried or sent back.
        self._answer(sender, item.proposal_id, placement)

    def retry(self, proposal_id: bytes) -> None:
        """Try again to append this proposal, if it is held back here."""
        if held := self._pop(proposal_id):
            self.receive(*held)

    def send_back(self, proposal_id: bytes) -> None:
        """If this proposal is held back here, drop it and tell its node that a lock kept it out."""
        if held := self._pop(proposal_id):
            self._answer(held[0], proposal_id, NotAppended.LOCKED)

    def _pop(self, proposal_id: bytes) -> tuple[str, Forward] | None:
        if (held := self._held.pop(proposal_id, None)) is not None:
            self._bytes -= len(held[1].command)
        return held

    def retry_all(self) -> None:
        """Append or refuse all held-back proposals, after a change of role or term."""
        for proposal_id in list(self._held):
            self.retry(proposal_id)

    def _answer(self, sender: str, proposal_id: bytes, placement: Placement) -> None:
        if isinstance(placement, NotAppended):
            self._send(sender, ForwardResponse(proposal_id=proposal_id, result=_RESULTS[placement]))
        else:
            index, term = placement
            # Queued, the answer is sent together with the new entry.
            self._queue(
                sender,
                ForwardResponse(proposal_id=proposal_id, result=_ACCEPTED, index=index, term=term),
            )

    def _hold(self, sender: str, item: Forward) -> bool:
        """Hold a proposal back, or return False if too many are held. A duplicate always fits."""
        if item.proposal_id not in self._held:
            size = self._bytes + len(item.command)
            if len(self._held) >= HELD_FORWARDS_MAX or (self._held and size > HELD_BYTES_MAX):
                return False
            self._bytes = size
        self._held[item.proposal_id] = sender, item
        return True
