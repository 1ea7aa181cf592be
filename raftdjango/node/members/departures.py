"""Delays the removal of a running member until its transactions have released their locks.

A removed member can no longer commit, so it must drain first (see `write_lock/drain.py`). The
member cannot tell when to begin, because its removal may wait a long time for another machine's
promotion. The leader therefore sends DRAIN once a second when the removal is due, and proceeds as
soon as the member no longer responds with DRAINING.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.formats.wire.lock_limits import LOCK_DRAIN_TIMEOUT_S
from raftdjango.formats.wire.peer_pb2 import LockMessage

if TYPE_CHECKING:
    from raftdjango.node.raft.state import GroupState

SILENT_ROUNDS = 3
"""After a DRAINING, this many messages must go unanswered, because a busy member may reply late."""
NOTICE_LIFETIME_S = 6.0
"""A member returns to service this long after the last DRAIN, in case its removal was postponed."""


@dataclass(slots=True)
class _Departure:
    member: str
    started_at: float
    checked_at: float
    rounds_left: int = 1


class Departures:
    """The leader's and the departing member's sides of the exchange, for one group."""

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._departure: _Departure | None = None

    def drain(self, member: str) -> bool:
        """Ask a member to drain, and return whether it can be removed. Call this once a second."""
        now = self._state.now()
        departure = self._departure
        if (
            departure is None
            or departure.member != member
            or now - departure.checked_at > NOTICE_LIFETIME_S
        ):
            departure = _Departure(member, started_at=now, checked_at=now)
            self._departure = departure
        is_drained = departure.rounds_left <= 0
        departure.rounds_left -= 1
        departure.checked_at = now
        self._send(member, LockMessage.DRAIN)
        return is_drained or now - departure.started_at >= LOCK_DRAIN_TIMEOUT_S

    def on_message(self, sender: str, message: LockMessage) -> None:
        """Handle a DRAIN or DRAINING message."""
        if message.kind == LockMessage.DRAIN:
            drain = self._state.process.drain
            drain.begin(until=self._state.now() + NOTICE_LIFETIME_S)
            if not drain.is_complete():
                self._send(sender, LockMessage.DRAINING)
        elif self._departure is not None and self._departure.member == sender:
            self._departure.rounds_left = SILENT_ROUNDS

    def _send(self, to: str, kind: LockMessage.Kind) -> None:
        if to == self._state.node_id:
            self.on_message(to, LockMessage(kind=kind))
        else:
            self._state.transport.send(to, LockMessage(kind=kind))
