"""The tables of row locks: the leader's own, and the one that other voters keep for an election.

A request waits for all transactions that hold, or are already waiting for, any of the same rows.
A request that would cause a deadlock is rejected, so at least one transaction can always proceed.
`leader.py` releases the locks that their holders have stopped renewing.

Each contended row has its own queue, so joining a queue, leaving it and granting the row take the
same time however many transactions wait. Only the search for a deadlock visits other waiters. That
search is needed only if a transaction that already holds rows requests a contended row.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass, field
from enum import Enum
from itertools import takewhile
from typing import TYPE_CHECKING

from raftdjango.formats.entries import WaitPolicy
from raftdjango.formats.entries.locked_rows import PackedRowId, written_rows
from raftdjango.formats.wire.lock_limits import ROW_LOCK_TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.formats.wire.peer_pb2 import LockMessage


class RowsResult(Enum):
    """The immediate result of a request for row locks."""

    GRANTED = "granted"
    WAITING = "waiting"
    REJECTED = "rejected"


class RowLocks:
    """The row locks of one group. Each transaction is identified by its token."""

    def __init__(self) -> None:
        self._holder_by_row: dict[PackedRowId, bytes] = {}
        self._rows_by_token: dict[bytes, list[PackedRowId]] = {}
        self._request_by_token: dict[bytes, Sequence[PackedRowId]] = {}
        """The rows that each waiting transaction has requested and does not hold."""
        self._queue_by_row: dict[PackedRowId, OrderedDict[bytes, None]] = {}
        self._maybe_unblocked: dict[bytes, None] = {}
        """The waiters that `grant_next` must check, as an ordered set."""
        self.requested_row_count = 0
        """The total number of rows in all waiting requests."""
        self._row_count_by_table: Counter[str] = Counter()
        """The number of locked rows per table. Tables without locked rows are omitted."""

    def __len__(self) -> int:
        return len(self._holder_by_row)

    def is_waiting(self, token: bytes) -> bool:
        """Return whether the transaction has a request in the queue."""
        return token in self._request_by_token

    def holds_rows(self, token: bytes) -> bool:
        """Return whether the transaction holds a row lock."""
        return token in self._rows_by_token

    def held_by(self, token: bytes) -> list[PackedRowId]:
        """Return the rows that the transaction has locked."""
        return list(self._rows_by_token.get(token, ()))

    def first_table(self, token: bytes) -> str:
        """Return the table of the first row that a holder of row locks has locked."""
        return self._rows_by_token[token][0][0]

    def blockers(self, token: bytes) -> set[bytes]:
        """Return the holders of the rows for which a transaction directly or indirectly waits."""
        blockers: set[bytes] = set()
        unvisited = [token]
        while unvisited:
            for row in self._request_by_token.get(unvisited.pop(), ()):
                holder = self._holder_by_row.get(row)
                if holder is not None and holder not in blockers:
                    blockers.add(holder)
                    unvisited.append(holder)
        return blockers

    def others_hold_any(self, token: bytes, rows: Sequence[PackedRowId]) -> bool:
        """Return whether another transaction holds any of the given rows."""
        return any(self._holder_by_row.get(row, token) != token for row in rows)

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
        """Request additional row locks. This replaces any waiting request of the transaction.

        Return the result and the positions in `rows` of any unavailable rows, that is, rows that
        other transactions hold or are waiting for. Positions are only returned for NOWAIT and SKIP.
        """
        self.withdraw_request(token)
        new_rows = [row for row in dict.fromkeys(rows) if self._holder_by_row.get(row) != token]
        dependents = self._dependents(token) if any(map(self._is_contended, new_rows)) else set()
        unavailable_rows = {row for row in new_rows if not self._is_available(row, dependents)}
        if not unavailable_rows:
            self._lock(token, new_rows)
            return RowsResult.GRANTED, ()
        if wait_policy is WaitPolicy.WAIT:
            return self._enqueue(token, new_rows, dependents), ()
        return self._settle_without_waiting(token, rows, unavailable_rows, wait_policy)

    def reclaim(self, token: bytes, rows: Sequence[PackedRowId]) -> None:
        """Lock all free rows in `rows` for the transaction, ahead of any waiting requests."""
        if token not in self._request_by_token:
            self._lock(token, rows)

    def withdraw_request(self, token: bytes) -> None:
        """Withdraw the transaction's request but keep its locks. Call `grant_next` afterward."""
        self._maybe_unblocked.pop(token, None)
        for row in self._request_by_token.pop(token, ()):
            self.requested_row_count -= 1
            del self._queue_by_row[row][token]
            if not self._queue_by_row[row]:
                del self._queue_by_row[row]
            self._wake_first_waiter(row)

    def end(self, token: bytes) -> None:
        """Withdraw the transaction's request and unlock its rows. Call `grant_next` afterward."""
        self.withdraw_request(token)
        for row in self._rows_by_token.pop(token, ()):
            del self._holder_by_row[row]
            table = row[0]
            self._row_count_by_table[table] -= 1
            if not self._row_count_by_table[table]:
                del self._row_count_by_table[table]
            self._wake_first_waiter(row)

    def grant_next(self) -> list[bytes]:
        """Grant the requests that are no longer blocked, and return their tokens."""
        unblocked = list(filter(self._is_unblocked, self._maybe_unblocked))
        self._maybe_unblocked.clear()
        for token in unblocked:
            self._lock(token, self._request_by_token[token])
            self.withdraw_request(token)
        return unblocked

    def _is_unblocked(self, token: bytes) -> bool:
        return all(self._is_available(row, {token}) for row in self._request_by_token[token])

    def _wake_first_waiter(self, row: PackedRowId) -> None:
        if row in self._queue_by_row and row not in self._holder_by_row:
            self._maybe_unblocked[next(iter(self._queue_by_row[row]))] = None

    def _is_contended(self, row: PackedRowId) -> bool:
        return row in self._holder_by_row or row in self._queue_by_row

    def _is_available(self, row: PackedRowId, ignored_waiters: set[bytes]) -> bool:
        """Return whether a row is free, and its first waiter, if any, is in `ignored_waiters`."""
        if row in self._holder_by_row:
            return False
        queue = self._queue_by_row.get(row)
        return queue is None or next(iter(queue)) in ignored_waiters

    def _dependents(self, token: bytes) -> set[bytes]:
        """Return the transactions that directly or indirectly wait for the given transaction."""
        dependents: set[bytes] = set()
        if not any(row in self._queue_by_row for row in self._rows_by_token.get(token, ())):
            return dependents
        # Each waiter depends on its predecessor in a queue, and the first waiter on the holder.
        successors_by_token: defaultdict[bytes | None, set[bytes]] = defaultdict(set)
        for row, queue in self._queue_by_row.items():
            predecessor = self._holder_by_row.get(row)
            for waiter in queue:
                successors_by_token[predecessor].add(waiter)
                predecessor = waiter
        unvisited = [token]
        while unvisited:
            successors = successors_by_token[unvisited.pop()] - dependents
            dependents |= successors
            unvisited.extend(successors)
        return dependents

    def _settle_without_waiting(
        self,
        token: bytes,
        rows: Sequence[PackedRowId],
        unavailable_rows: set[PackedRowId],
        wait_policy: WaitPolicy,
    ) -> tuple[RowsResult, tuple[int, ...]]:
        positions = tuple(position for position, row in enumerate(rows) if row in unavailable_rows)
        if wait_policy is WaitPolicy.NOWAIT:
            return RowsResult.REJECTED, positions
        self._lock(token, [row for row in rows if row not in unavailable_rows])
        return RowsResult.GRANTED, positions

    def _lock(self, token: bytes, rows: Sequence[PackedRowId]) -> None:
        for row in rows:
            if row not in self._holder_by_row:
                self._holder_by_row[row] = token
                self._rows_by_token.setdefault(token, []).append(row)
                self._row_count_by_table[row[0]] += 1

    def _enqueue(
        self, token: bytes, rows: Sequence[PackedRowId], dependents: set[bytes]
    ) -> RowsResult:
        """Add a request to the queue of each row, unless waiting would cause a deadlock."""
        if not dependents.isdisjoint(map(self._holder_by_row.get, rows)):
            return RowsResult.REJECTED
        self._request_by_token[token] = rows
        self.requested_row_count += len(rows)
        for row in rows:
            queue = self._queue_by_row.setdefault(row, OrderedDict())
            # Queuing behind transactions that already wait for the requester would deadlock, so the
            # requester overtakes them. They are always at the end of the queue.
            overtaken = list(takewhile(dependents.__contains__, reversed(queue)))
            queue[token] = None
            for waiter in reversed(overtaken):
                queue.move_to_end(waiter)
        return RowsResult.WAITING


@dataclass(slots=True)
class WitnessedRows:
    """The row locks of one transaction, as its node last announced them."""

    node_id: str = ""
    renewed_at: float = 0.0
    reports: dict[tuple[bytes, tuple[int, ...]], LockMessage] = field(default_factory=dict)
    """The RECLAIM messages, keyed by their rows because renewals repeat them."""


class Witness:
    """The announced row locks of one group. Times are monotonic seconds.

    A new leader rebuilds its table of row locks from the nodes' reports. A node that is paused,
    partitioned or restarting cannot report, and that node is often the previous leader. Each node
    therefore sends its renewals to all voters, and a new leader uses the latest renewals in place
    of the missing reports.

    Nothing is acknowledged or stored, so granting a lock never waits for the witnesses.
    """

    def __init__(self) -> None:
        self._rows_by_token: dict[bytes, WitnessedRows] = {}
        """The transactions in the order of their last renewals."""

    def record(self, sender: str, report: LockMessage, now: float) -> None:
        """Record a renewal of row locks."""
        self.forget(report.previous_token)
        rows = self._rows_by_token.pop(report.token, None) or WitnessedRows()
        rows.node_id = sender
        rows.renewed_at = now
        rows.reports[report.rows, tuple(report.unavailable_positions)] = report
        self._rows_by_token[report.token] = rows

    def forget(self, token: bytes) -> None:
        """Forget a transaction that has ended."""
        self._rows_by_token.pop(token, None)

    def expire(self, now: float) -> None:
        """Forget the row locks that have not been renewed in time."""
        while self._rows_by_token:
            token, rows = next(iter(self._rows_by_token.items()))
            if now - rows.renewed_at < ROW_LOCK_TIMEOUT_S:
                break
            del self._rows_by_token[token]

    def unexpired(self, now: float) -> list[tuple[bytes, WitnessedRows]]:
        """Return the tokens and their row locks, starting with the most recently renewed."""
        self.expire(now)
        return list(reversed(self._rows_by_token.items()))
