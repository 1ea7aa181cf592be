"""Appends proposals to the leader's log, and avoids appending the same one twice.

A node sends a proposal again when the answer is late. A duplicate entry is harmless, because the
applier answers it with the stored outcome. While the first entry is not applied yet, the leader
only repeats its index. Afterwards a duplicate must be appended again: the node that sends it has
missed the first entry's outcome (it was restarted, or the worker has changed nodes), and learns an
outcome only by applying an entry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from raftcore import NotLeader, ProposalRefused
from raftdjango.node.limits import RECENT_IDS_MAX
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.wire.placement import NotAppended, Placement

if TYPE_CHECKING:
    from collections.abc import Callable

PROPOSAL_ID_BYTES_MAX = 64


class Proposer(Protocol):
    """The part of `RaftCore` that `Intake` uses."""

    def propose(self, data: bytes, now_ms: int) -> tuple[int, int]: ...


class Intake:
    """Checks proposals and appends them to the leader's log."""

    def __init__(
        self,
        core: Proposer,
        *,
        command_bytes_max: int,
        overloaded: Callable[[], bool],
        admit: Callable[[bytes, bytes], NotAppended | None] = lambda proposal_id, command: None,
    ) -> None:
        """`overloaded()` says whether too many entries wait for the log writer or the applier.

        `admit(proposal_id, command)` returns the reason why a lock keeps a proposal out, or None.
        """
        self._core = core
        self._command_bytes_max = command_bytes_max
        self._overloaded = overloaded
        self._admit = admit
        self._recent: dict[bytes, tuple[int, int]] = {}

    def append(self, proposal_id: bytes, command: bytes) -> Placement:
        """Append a proposal unless it is already on its way in this term, and return its place."""
        if recent := self._recent.get(proposal_id):
            return recent
        if len(command) > self._command_bytes_max or len(proposal_id) > PROPOSAL_ID_BYTES_MAX:
            return NotAppended.TOO_LARGE
        if locked := self._admit(proposal_id, command):
            return locked
        if self._overloaded():
            return NotAppended.BUSY
        try:
            placed = self._core.propose(command, monotonic_ms())
        except NotLeader:
            return NotAppended.NOT_LEADER
        except ProposalRefused as refusal:
            return (
                NotAppended.TRANSFERRING if refusal.reason == "transferring" else NotAppended.BUSY
            )
        self._remember(proposal_id, placed)
        return placed

    def applied(self, proposal_id: bytes) -> None:
        """Forget a proposal whose entry is applied, so that a duplicate is appended again."""
        self._recent.pop(proposal_id, None)

    def forget(self) -> None:
        """Forget all proposals at a change of role or term, which may overwrite their entries."""
        self._recent.clear()

    def _remember(self, proposal_id: bytes, placed: tuple[int, int]) -> None:
        self._recent[proposal_id] = placed
        if len(self._recent) > RECENT_IDS_MAX:
            del self._recent[next(iter(self._recent))]
