"""The leader's table of row locks, independent of clocks, nodes and messages.

A request waits for all transactions that hold, or are already waiting for, any of the same rows.
A request that would cause a deadlock is rejected, so at least one transaction can always proceed.
`leader.py` releases the locks that exceed the time limit in `wire/lock_limits.py`.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING

from raftdjango.entries import WaitPolicy
from raftdjango.entries.locked_rows import PackedRowId, written_rows

if TYPE_CHECKING:
    from collections.abc import Sequence


class RowsResult(Enum):
    """The immediate result of a request for row locks."""

    GRANTED = "granted"
    WAITING = "waiting"
    REJECTED = "rejected"


@dataclass(slots=True, eq=False)
class _WaitingRequest:
    rows: Sequence[PackedRowId]
    blocked_by: set[bytes] = field(default_factory=set)
    """The tokens of the transactions that must finish before this request can be granted."""


class RowLocks:
    """The row locks of one group. Each transaction is identified by its token."""

    def __init__(self) -> None:
        self._holder_by_row: dict[PackedRowId, bytes] = {}
        self._rows_by_token: dict[bytes, set[PackedRowId]] = {}
        self._request_by_token: dict[bytes, _WaitingRequest] = {}
        """The waiting request of each transaction, in order of arrival."""
        self._waiters_by_row: dict[PackedRowId, set[bytes]] = {}
        self._row_count_by_table: Counter[str] = Counter()
        """The number of locked rows per table. Tables without locked rows are omitted."""

    def __len__(self) -> int:
        return len(self._holder_by_row)

    @property
    def requested_row_count(self) -> int:
        """The total number of rows in all waiting requests."""
        return sum(len(request.rows) for request in self._request_by_token.values())

    def is_waiting(self, token: bytes) -> bool:
        """Return whether the transaction has a request in the queue."""
        return token in self._request_by_token

    def holds_rows(self, token: bytes) -> bool:
        """Return whether the transaction holds a row lock."""
        return token in self._rows_by_token

    def others_hold_rows(self, token: bytes) -> bool:
        """Return whether any other transaction holds a row lock."""
        own_count = 1 if token in self._rows_by_token else 0
        return len(self._rows_by_token) > own_count

    def locked_tables(self, token: bytes) -> list[str]:
        """Return the tables with locked rows, or [] if no other transaction holds row locks."""
        return list(self._row_count_by_table) if self.others_hold_rows(token) else []

    def blocking_rows(self, token: bytes, command: bytes) -> list[PackedRowId] | None:
        """Return the rows that the command writes and that other transactions have locked.

        Return None if the affected rows cannot be determined without applying the command.
        """
        if not self.others_hold_rows(token):
            return []
        rows = written_rows(command, self._row_count_by_table)
        if rows is None:
            return None
        return [row for row in rows if self._holder_by_row.get(row, token) != token]

    def request(
        self, token: bytes, rows: Sequence[PackedRowId], wait_policy: WaitPolicy = WaitPolicy.WAIT
    ) -> tuple[RowsResult, tuple[int, ...]]:
        """Request additional row locks. The transaction must have no other request in the queue.

        Return the result and the positions in `rows` of any unavailable rows, that is, rows that
        other transactions hold or are waiting for. Positions are only returned for NOWAIT and SKIP.
        """
        dependents = self._dependents(token)
        unavailable_positions: tuple[int, ...] = ()
        if wait_policy is not WaitPolicy.WAIT:
            unavailable_positions = self._unavailable_positions(token, rows, dependents)
            if unavailable_positions and wait_policy is WaitPolicy.NOWAIT:
                return RowsResult.REJECTED, unavailable_positions
            skipped = set(unavailable_positions)
            rows = [row for position, row in enumerate(rows) if position not in skipped]
        holders, waiters = self._holders_and_waiters(token, rows)
        if holders & dependents:
            return RowsResult.REJECTED, ()
        for other in waiters & dependents:
            # The other transaction is already waiting for the requester, so queuing behind it
            # would deadlock. Let the requester go first.
            self._request_by_token[other].blocked_by.add(token)
        if blocked_by := holders | (waiters - dependents):
            self._enqueue(token, rows, blocked_by)
            return RowsResult.WAITING, ()
        self._lock(token, rows)
        return RowsResult.GRANTED, unavailable_positions

    def reclaim(self, token: bytes, rows: Sequence[PackedRowId]) -> None:
        """Lock all free rows in `rows` for the transaction, ahead of any waiting requests."""
        free_rows = [row for row in rows if row not in self._holder_by_row]
        if token not in self._request_by_token:
            _, waiters = self._holders_and_waiters(token, free_rows)
            for other in waiters:
                self._request_by_token[other].blocked_by.add(token)
            self._lock(token, free_rows)

    def withdraw_request(self, token: bytes) -> None:
        """Withdraw the transaction's request but keep its locks. Call `grant_next` afterward."""
        if token in self._request_by_token:
            self._dequeue(token)
            held_rows = self._rows_by_token.get(token, set())
            for other in self._request_by_token.values():
                if held_rows.isdisjoint(other.rows):
                    other.blocked_by.discard(token)

    def end(self, token: bytes) -> None:
        """Withdraw the transaction's request and unlock its rows. Call `grant_next` afterward."""
        if token in self._request_by_token:
            self._dequeue(token)
        for row in self._rows_by_token.pop(token, ()):
            del self._holder_by_row[row]
            table = row[0]
            self._row_count_by_table[table] -= 1
            if not self._row_count_by_table[table]:
                del self._row_count_by_table[table]
        for other in self._request_by_token.values():
            other.blocked_by.discard(token)

    def grant_next(self) -> list[bytes]:
        """Grant the requests that are no longer blocked, and return their tokens."""
        unblocked = [
            token for token, request in self._request_by_token.items() if not request.blocked_by
        ]
        for token in unblocked:
            self._lock(token, self._dequeue(token))
        return unblocked

    def _unavailable_positions(
        self, token: bytes, rows: Sequence[PackedRowId], dependents: set[bytes]
    ) -> tuple[int, ...]:
        """Return the positions of the rows that the transaction cannot lock without waiting."""
        return tuple(
            position
            for position, row in enumerate(rows)
            if not self._is_available(token, row, dependents)
        )

    def _is_available(self, token: bytes, row: PackedRowId, dependents: set[bytes]) -> bool:
        """Return whether the transaction can lock a row without waiting."""
        if row in self._holder_by_row:
            return self._holder_by_row[row] == token
        # A transaction may skip ahead of the waiters that it is already blocking.
        return row not in self._waiters_by_row or self._waiters_by_row[row] <= dependents

    def _holders_and_waiters(
        self, token: bytes, rows: Sequence[PackedRowId]
    ) -> tuple[set[bytes], set[bytes]]:
        """Return the other transactions that hold the given rows, and those waiting for them."""
        holders = {self._holder_by_row[row] for row in rows if row in self._holder_by_row}
        waiters = {other for row in rows for other in self._waiters_by_row.get(row, ())}
        return holders - {token}, waiters - {token}

    def _dependents(self, token: bytes) -> set[bytes]:
        """Return the transactions that directly or indirectly wait for the given transaction."""
        reached = {token}
        previous_count = 0
        while self.holds_rows(token) and len(reached) > previous_count:
            previous_count = len(reached)
            for other, request in self._request_by_token.items():
                if not request.blocked_by.isdisjoint(reached):
                    reached.add(other)
        return reached - {token}

    def _lock(self, token: bytes, rows: Sequence[PackedRowId]) -> None:
        for row in rows:
            if row not in self._holder_by_row:
                self._holder_by_row[row] = token
                self._rows_by_token.setdefault(token, set()).add(row)
                self._row_count_by_table[row[0]] += 1

    def _enqueue(self, token: bytes, rows: Sequence[PackedRowId], blocked_by: set[bytes]) -> None:
        self._request_by_token[token] = _WaitingRequest(rows, blocked_by)
        for row in rows:
            self._waiters_by_row.setdefault(row, set()).add(token)

    def _dequeue(self, token: bytes) -> Sequence[PackedRowId]:
        rows = self._request_by_token.pop(token).rows
        for row in set(rows):
            self._waiters_by_row[row].discard(token)
            if not self._waiters_by_row[row]:
                del self._waiters_by_row[row]
        return rows
