"""Tracks the disk writes that the core has requested and the driver has not yet confirmed.

Each write remembers the last index that it makes durable. If entries are truncated while the write
is pending, that index is lowered. The write's confirmation then says nothing about those indexes,
even if the same entries have been appended again since: the first write, the replacement and the
second write may reach the disk at different times.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from raftcore.errors import InvariantViolation


@dataclass(slots=True)
class _Write:
    ticket: int
    last_index: int
    """The last index that is durable once this write is confirmed."""
    issued_ms: int


class Writes:
    """Numbers the writes with consecutive tickets, and tracks which of them are still pending."""

    __slots__ = ("_confirmed", "_pending", "_state_ticket", "last_ticket")

    def __init__(self) -> None:
        self.last_ticket = 0
        self._confirmed = 0
        self._state_ticket = 0
        # This queue has no limit of its own. A leader rejects proposals long before it grows large.
        self._pending: deque[_Write] = deque()

    def issue(self, last_index: int, *, with_state: bool, now_ms: int) -> int:
        """Return a ticket for a write of the entries up to `last_index`.

        `with_state` indicates whether the write also changes the term or the vote.
        """
        self.last_ticket += 1
        if with_state:
            self._state_ticket = self.last_ticket
        self._pending.append(_Write(self.last_ticket, last_index, now_ms))
        return self.last_ticket

    def clip(self, first: int) -> None:
        """Record that the log was truncated from `first` on, so no pending write covers those
        indexes.
        """
        for write in self._pending:
            write.last_index = min(write.last_index, first - 1)

    def confirm(self, ticket: int) -> int:
        """Mark the writes up to `ticket` as durable. Return the last index that they cover, or 0 if
        they contain no entries.
        """
        if ticket > self.last_ticket:
            raise InvariantViolation(f"ticket {ticket} was never handed out")
        last_index = 0
        while self._pending and self._pending[0].ticket <= ticket:
            last_index = max(last_index, self._pending.popleft().last_index)
        self._confirmed = max(self._confirmed, ticket)
        return last_index

    @property
    def after_state(self) -> int:
        """The ticket that a message must wait for if it reports term or vote, or 0 for no wait."""
        return self._state_ticket if self._state_ticket > self._confirmed else 0

    @property
    def after_all(self) -> int:
        """The ticket that a message must wait for if it acknowledges entries, or 0 for no wait."""
        return self.last_ticket if self.last_ticket > self._confirmed else 0

    @property
    def waiting_since_ms(self) -> int | None:
        """The time at which the oldest pending write was issued, or None if no write is pending."""
        return self._pending[0].issued_ms if self._pending else None
