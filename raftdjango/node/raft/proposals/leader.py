"""Appends proposals to the leader's log while avoiding unnecessary duplicates.

A node resends a proposal if the response is late. A duplicate entry is harmless because the applier
returns the stored outcome for it. Until the original entry is applied, the leader simply responds
with that entry's index again. After that, a duplicate must be appended, because its sender has
missed the original outcome and can learn an outcome only by applying an entry. This happens when
the sender was restarted or the client has switched to another node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from raftcore import NotLeader, ProposalRefused
from raftdjango.formats.wire.placement import NotAppended, Placement
from raftdjango.node.limits import RECENT_IDS_MAX
from raftdjango.node.raft.loop import monotonic_ms

if TYPE_CHECKING:
    from collections.abc import Callable

PROPOSAL_ID_BYTES_MAX = 64


class ProposingCore(Protocol):
    """The subset of `RaftCore` that `Intake` uses."""

    def propose(self, data: bytes, now_ms: int) -> tuple[int, int]: ...


class Intake:
    """Checks proposals and appends them to the leader's log.

    The constructor accepts these callbacks:

    * `overloaded(size)` returns whether the log or the applier cannot take a command of that size.
    * `admit(proposal_id, command)` returns the reason why a lock blocks a proposal, or None.
    """

    def __init__(
        self,
        core: ProposingCore,
        *,
        command_bytes_max: int,
        overloaded: Callable[[int], bool],
        admit: Callable[[bytes, bytes], NotAppended | None] = lambda proposal_id, command: None,
    ) -> None:
        self._core = core
        self._command_bytes_max = command_bytes_max
        self._is_overloaded = overloaded
        self._admit = admit
        self._position_by_id: dict[bytes, tuple[int, int]] = {}

    def append(self, proposal_id: bytes, command: bytes) -> Placement:
        """Append a proposal and return its log position, or the reason it was not appended.

        If the proposal was appended in this term and is not yet applied, return that position.
        """
        if position := self._position_by_id.get(proposal_id):
            return position
        if len(command) > self._command_bytes_max or len(proposal_id) > PROPOSAL_ID_BYTES_MAX:
            return NotAppended.TOO_LARGE
        if lock_conflict := self._admit(proposal_id, command):
            return lock_conflict
        if self._is_overloaded(len(command)):
            return NotAppended.BUSY
        try:
            position = self._core.propose(command, monotonic_ms())
        except NotLeader:
            return NotAppended.NOT_LEADER
        except ProposalRefused as error:
            if error.reason == "transferring":
                return NotAppended.TRANSFERRING
            return NotAppended.BUSY
        self._remember(proposal_id, position)
        return position

    def on_applied(self, proposal_id: bytes) -> None:
        """Forget a proposal that has been applied, so that any later duplicate is appended."""
        self._position_by_id.pop(proposal_id, None)

    def forget_all(self) -> None:
        """Forget all proposals, because a change of role or term may overwrite their entries."""
        self._position_by_id.clear()

    def _remember(self, proposal_id: bytes, position: tuple[int, int]) -> None:
        self._position_by_id[proposal_id] = position
        if len(self._position_by_id) > RECENT_IDS_MAX:
            del self._position_by_id[next(iter(self._position_by_id))]
