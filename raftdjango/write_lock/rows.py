"""The leader's table of row locks. It knows nothing of clocks, nodes or messages.

A request waits for every transaction that holds one of its rows or asked for one earlier. The table
refuses a request that would cause a deadlock, so some transaction can always proceed. `leader.py`
ends the locks that outlast the time in `limits.py`.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING

from raftdjango.entries import Wanted
from raftdjango.entries.locked_rows import PackedRowName, written_rows

if TYPE_CHECKING:
    from collections.abc import Sequence


class RowsResult(Enum):
    """The immediate result of a request for row locks."""

    GRANTED = "granted"
    WAITING = "waiting"
    DENIED = "refused"


@dataclass(slots=True, eq=False)
class _WaitingRequest:
    rows: Sequence[PackedRowName]
    blocked_by: set[bytes] = field(default_factory=set)
    """The tokens of the transactions that must end before this request is granted."""


class RowLocks:
    """All row locks of a group. Each transaction is identified by its token."""

    def __init__(self) -> None:
        self._holder_of: dict[PackedRowName, bytes] = {}
        self._rows_of: dict[bytes, set[PackedRowName]] = {}
        self._waiting: dict[bytes, _WaitingRequest] = {}
        """The waiting request of each transaction, in order of arrival."""
        self._waiters_of: dict[PackedRowName, set[bytes]] = {}
        self._tables: Counter[str] = Counter()
        """The number of locked rows in each table that has any."""

    def __len__(self) -> int:
        return len(self._holder_of)

    @property
    def rows_asked(self) -> int:
        """The total number of rows in all waiting requests."""
        return sum(len(request.rows) for request in self._waiting.values())

    def is_waiting(self, token: bytes) -> bool:
        """Return whether the transaction has a request in the queue."""
        return token in self._waiting

    def has_any(self, token: bytes) -> bool:
        """Return whether the transaction holds a row lock."""
        return token in self._rows_of

    def others_have_any(self, token: bytes) -> bool:
        """Return whether any other transaction holds a row lock."""
        return len(self._rows_of) > self.has_any(token)

    def locked_tables(self, token: bytes) -> list[str]:
        """Return the tables with locked rows, or none if only this transaction holds row locks."""
        return list(self._tables) if self.others_have_any(token) else []

    def blocking_rows(self, token: bytes, command: bytes) -> list[PackedRowName] | None:
        """Return the rows that a command writes and that other transactions have locked.

        Return None if only the applier can tell which rows the command writes.
        """
        places = written_rows(command, self._tables) if self.others_have_any(token) else []
        return places and [place for place in places if self._holder_of.get(place, token) != token]

    def ask(
        self, token: bytes, rows: Sequence[PackedRowName], wanted: Wanted = Wanted.WAIT
    ) -> tuple[RowsResult, tuple[int, ...]]:
        """Request more row locks. The transaction must have no other request in the queue.

        Return the result and, for NOWAIT and SKIP, the positions in `rows` of the rows that other
        transactions hold or wait for.
        """
        dependents = self._dependents(token)
        taken: tuple[int, ...] = ()
        if wanted is not Wanted.WAIT:
            taken = tuple(
                position
                for position, row in enumerate(rows)
                if self._holder_of.get(row) != token
                and (
                    row in self._holder_of
                    or not self._waiters_of.get(row, dependents) <= dependents
                )
            )
            if taken and wanted is Wanted.NOWAIT:
                return RowsResult.DENIED, taken
            others = set(taken)
            rows = [row for position, row in enumerate(rows) if position not in others]
        holders, waiters = self._holders_and_waiters(token, rows)
        if holders & dependents:
            return RowsResult.DENIED, ()
        for other in waiters & dependents:
            # The other transaction waits for this one already, so this one goes first. Waiting
            # behind the other would be a deadlock.
            self._waiting[other].blocked_by.add(token)
        if blocked_by := holders | (waiters - dependents):
            self._waiting[token] = _WaitingRequest(rows, blocked_by)
            for row in rows:
                self._waiters_of.setdefault(row, set()).add(token)
            return RowsResult.WAITING, ()
        self._lock(token, rows)
        return RowsResult.GRANTED, taken

    def keep(self, token: bytes, rows: Sequence[PackedRowName]) -> None:
        """Give the transaction the free ones among `rows`, ahead of all waiting requests."""
        free = [row for row in rows if row not in self._holder_of]
        if token not in self._waiting:
            for other in self._holders_and_waiters(token, free)[1]:
                self._waiting[other].blocked_by.add(token)
            self._lock(token, free)

    def give_up(self, token: bytes) -> None:
        """Withdraw the transaction's request but keep its locks. Call `grant_next` afterwards."""
        if token in self._waiting:
            self._leave_queue(token)
            rows = self._rows_of.get(token, set())
            for other in self._waiting.values():
                if rows.isdisjoint(other.rows):
                    other.blocked_by.discard(token)

    def end(self, token: bytes) -> None:
        """Withdraw the transaction's request and unlock its rows. Call `grant_next` afterwards."""
        if token in self._waiting:
            self._leave_queue(token)
        for row in self._rows_of.pop(token, ()):
            del self._holder_of[row]
            self._tables[row[0]] -= 1
            if not self._tables[row[0]]:
                del self._tables[row[0]]
        for other in self._waiting.values():
            other.blocked_by.discard(token)

    def grant_next(self) -> list[bytes]:
        """Grant the requests that are no longer blocked, and return their tokens."""
        free = [token for token, request in self._waiting.items() if not request.blocked_by]
        for token in free:
            self._lock(token, self._leave_queue(token))
        return free

    def _holders_and_waiters(
        self, token: bytes, rows: Sequence[PackedRowName]
    ) -> tuple[set[bytes], set[bytes]]:
        """Return the other transactions that hold one of the rows, and those that wait for one."""
        holders = {self._holder_of[row] for row in rows if row in self._holder_of}
        waiters = {other for row in rows for other in self._waiters_of.get(row, ())}
        return holders - {token}, waiters - {token}

    def _dependents(self, token: bytes) -> set[bytes]:
        """Return the transactions that wait for this one, directly or indirectly."""
        found, before = {token}, 0
        while self.has_any(token) and len(found) > before:
            before = len(found)
            for other, request in self._waiting.items():
                if not request.blocked_by.isdisjoint(found):
                    found.add(other)
        return found - {token}

    def _lock(self, token: bytes, rows: Sequence[PackedRowName]) -> None:
        for row in rows:
            if row not in self._holder_of:
                self._holder_of[row] = token
                self._rows_of.setdefault(token, set()).add(row)
                self._tables[row[0]] += 1

    def _leave_queue(self, token: bytes) -> Sequence[PackedRowName]:
        rows = self._waiting.pop(token).rows
        for row in set(rows):
            self._waiters_of[row].discard(token)
            if not self._waiters_of[row]:
                del self._waiters_of[row]
        return rows
