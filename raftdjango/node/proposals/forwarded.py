"""Other nodes' proposals at the node that leads: append, or say why not, or keep them for a while."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from raftcore.types import Role
from raftdjango.node.limits import HELD_BYTES_MAX, HELD_FORWARDS_MAX
from raftdjango.wire.peer_pb2 import ForwardAnswer
from raftdjango.wire.placement import NotAppended, Placement

if TYPE_CHECKING:
    from raftdjango.node.transport.port import Forward, PeerTransport

_ACCEPTED = ForwardAnswer.ACCEPTED
_RESULTS = {
    NotAppended.BUSY: ForwardAnswer.BUSY,
    NotAppended.HELD: ForwardAnswer.BUSY,
    NotAppended.LOCKED: ForwardAnswer.LOCKED,
    NotAppended.TRANSFERRING: ForwardAnswer.TRANSFERRING,
    NotAppended.TOO_LARGE: ForwardAnswer.TOO_LARGE,
    NotAppended.NOT_LEADER: ForwardAnswer.NOT_LEADER,
}


class ForwardsView(Protocol):
    """The group that forwarded proposals come to."""

    role: Role
    stopping: bool
    transport: PeerTransport

    def append(self, proposal_id: bytes, command: bytes) -> Placement:
        """Append as the leader."""


class Forwards:
    """Those that came, and those that wait for a lock.  Lives on the loop."""

    def __init__(self, view: ForwardsView) -> None:
        self._view = view
        self._held: dict[bytes, tuple[str, Forward]] = {}
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._held)

    def take(self, sender: str, item: Forward) -> None:
        """Append a peer's proposal and tell it where, or why not."""
        view = self._view
        placement: Placement = NotAppended.BUSY
        if not view.stopping or view.role is Role.LEADER:
            placement = view.append(item.proposal_id, item.command)
        if placement is NotAppended.HELD and self._keep(sender, item):
            return  # Answered once it is appended.
        self._answer(sender, item.proposal_id, placement)

    def let_go(self, proposal_id: bytes) -> None:
        """What this one has waited for is over: append it, if it is here."""
        if held := self._take_out(proposal_id):
            self.take(*held)

    def send_back(self, proposal_id: bytes) -> None:
        """This one has waited long enough: tell its node that it is not appended, if it is here."""
        if held := self._take_out(proposal_id):
            self._answer(held[0], proposal_id, NotAppended.LOCKED)

    def _take_out(self, proposal_id: bytes) -> tuple[str, Forward] | None:
        if (held := self._held.pop(proposal_id, None)) is not None:
            self._bytes -= len(held[1].command)
        return held

    def let_all_go(self) -> None:
        """Role or term changed: append them, or name the node that may."""
        for proposal_id in list(self._held):
            self.let_go(proposal_id)

    def _answer(self, sender: str, proposal_id: bytes, placement: Placement) -> None:
        transport = self._view.transport
        if isinstance(placement, NotAppended):
            transport.send(
                sender, ForwardAnswer(proposal_id=proposal_id, result=_RESULTS[placement])
            )
        else:
            index, term = placement
            # It leaves with the entry.
            transport.queue(
                sender,
                ForwardAnswer(proposal_id=proposal_id, result=_ACCEPTED, index=index, term=term),
            )

    def _keep(self, sender: str, item: Forward) -> bool:
        """Keep it for later; False if there is no room.  A repeat takes none."""
        if item.proposal_id not in self._held:
            size = self._bytes + len(item.command)
            if len(self._held) >= HELD_FORWARDS_MAX or (self._held and size > HELD_BYTES_MAX):
                return False
            self._bytes = size
        self._held[item.proposal_id] = sender, item
        return True
