"""The leader's side of proposals: append each id once, and say where it is.

A sender repeats itself when an answer is late.  The applier meets a repeated id with the stored
outcome, so a repeat costs an entry and nothing more; while the first is on its way it does not even
cost that.  Once it is applied, a repeat must become an entry again: the node that asks has not met the
first (it was restarted, or the worker has changed nodes), and only an entry brings it the outcome.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from raftcore import NotLeader, ProposalRefused
from raftdjango.node.limits import RECENT_IDS_MAX
from raftdjango.wire.placement import NotAppended, Placement

if TYPE_CHECKING:
    from collections.abc import Callable

PROPOSAL_ID_BYTES_MAX = 64


class Proposer(Protocol):
    """`RaftCore`, as far as it is needed here."""

    def propose(self, data: bytes, now_ms: int) -> tuple[int, int]: ...


class Intake:
    """Appends commands on the leader."""

    def __init__(
        self,
        core: Proposer,
        *,
        command_bytes_max: int,
        overloaded: Callable[[], bool],
        now_ms: Callable[[], int],
        admit: Callable[[bytes, bytes], NotAppended | None] = lambda proposal_id, command: None,
    ) -> None:
        """`overloaded()`: whether a queue behind the log is full.

        `admit(proposal_id, command)` says why locks keep a proposal out, or returns None.
        """
        self._core = core
        self._command_bytes_max = command_bytes_max
        self._overloaded = overloaded
        self._now_ms = now_ms
        self._admit = admit
        self._recent: dict[bytes, tuple[int, int]] = {}

    def append(self, proposal_id: bytes, command: bytes) -> Placement:
        """Append, unless this term already has the id."""
        if recent := self._recent.get(proposal_id):
            return recent
        if len(command) > self._command_bytes_max or len(proposal_id) > PROPOSAL_ID_BYTES_MAX:
            return NotAppended.TOO_LARGE
        if locked := self._admit(proposal_id, command):
            return locked
        if self._overloaded():
            return NotAppended.BUSY
        try:
            placed = self._core.propose(command, self._now_ms())
        except NotLeader:
            return NotAppended.NOT_LEADER
        except ProposalRefused as refusal:
            return (
                NotAppended.TRANSFERRING if refusal.reason == "transferring" else NotAppended.BUSY
            )
        self._remember(proposal_id, placed)
        return placed

    def applied(self, proposal_id: bytes) -> None:
        """Its entry is applied: see above."""
        self._recent.pop(proposal_id, None)

    def forget(self) -> None:
        """Role or term changed: what an earlier term appended may have been replaced since."""
        self._recent.clear()

    def _remember(self, proposal_id: bytes, placed: tuple[int, int]) -> None:
        self._recent[proposal_id] = placed
        if len(self._recent) > RECENT_IDS_MAX:
            del self._recent[next(iter(self._recent))]
