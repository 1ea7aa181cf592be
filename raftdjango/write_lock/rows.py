"""Which transaction has which rows, and which waits for them: a table without clocks, nodes or messages.

A request waits for all transactions that have one of its rows, and for all that asked for one earlier.  The
table refuses a request that would wait for itself, over any number of steps, so some transaction can always go on.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING

from raftdjango.entries import Wanted
from raftdjango.entries.locked_rows import Place, written

if TYPE_CHECKING:
    from collections.abc import Sequence


class Answer(Enum):
    """What became of a request, so far."""

    GRANTED = "granted"
    WAITING = "waiting"
    REFUSED = "refused"


@dataclass(slots=True, eq=False)
class _Request:
    rows: Sequence[Place]
    behind: set[bytes] = field(default_factory=set)
    """The transactions that have to end before this request is granted."""


class RowLocks:
    """All row locks of a group.  A token names a transaction."""

    def __init__(self) -> None:
        self._holder_of: dict[Place, bytes] = {}
        self._rows_of: dict[bytes, set[Place]] = {}
        self._waiting: dict[bytes, _Request] = {}
        """The requests in the order in which they came."""
        self._waiters_of: dict[Place, set[bytes]] = {}
        self._columns: dict[str, Counter[tuple[str, ...]]] = {}
        """For each table, the columns that name its locked rows: what to look for in a write-set."""

    def __len__(self) -> int:
        return len(self._holder_of)

    @property
    def rows_asked(self) -> int:
        """How many rows the waiting requests name, together."""
        return sum(len(request.rows) for request in self._waiting.values())

    def is_waiting(self, token: bytes) -> bool:
        """Whether the transaction has a request that is not answered."""
        return token in self._waiting

    def has_any(self, token: bytes) -> bool:
        """Whether the transaction has locked a row."""
        return token in self._rows_of

    def others_have_any(self, token: bytes) -> bool:
        """Whether another transaction has locked a row."""
        return len(self._rows_of) > self.has_any(token)

    def locked_tables(self, token: bytes) -> list[str]:
        """The tables that have locked rows, unless all of these are the transaction's own."""
        return list(self._columns) if self.others_have_any(token) else []

    def in_the_way(self, token: bytes, command: bytes) -> list[Place] | None:
        """The rows of other transactions that a command writes; None if only the applier can tell."""
        places = written(command, self._columns) if self.others_have_any(token) else []
        return places and [place for place in places if self._holder_of.get(place, token) != token]

    def ask(
        self, token: bytes, rows: Sequence[Place], wanted: Wanted = Wanted.WAIT
    ) -> tuple[Answer, tuple[int, ...]]:
        """Ask for more rows; the transaction's earlier request must be answered or given up.

        With NOWAIT and SKIP, this also returns the positions in `rows` of those that others have.
        """
        followers = self._followers(token)
        taken: tuple[int, ...] = ()
        if wanted is not Wanted.WAIT:
            taken = tuple(
                position
                for position, row in enumerate(rows)
                if self._holder_of.get(row) != token
                and (
                    row in self._holder_of or not self._waiters_of.get(row, followers) <= followers
                )
            )
            if taken and wanted is Wanted.NOWAIT:
                return Answer.REFUSED, taken
            others = set(taken)
            rows = [row for position, row in enumerate(rows) if position not in others]
        holders, waiters = self._others(token, rows)
        if holders & followers:
            return Answer.REFUSED, ()
        for other in waiters & followers:
            # They wait for this transaction anyway; if it waited for them, that would be for ever.
            self._waiting[other].behind.add(token)
        if behind := holders | (waiters - followers):
            self._waiting[token] = _Request(rows, behind)
            for row in rows:
                self._waiters_of.setdefault(row, set()).add(token)
            return Answer.WAITING, ()
        self._give(token, rows)
        return Answer.GRANTED, taken

    def keep(self, token: bytes, rows: Sequence[Place]) -> None:
        """Give the transaction those of the rows that are free, ahead of all that wait for them."""
        free = [row for row in rows if row not in self._holder_of]
        if token not in self._waiting:
            for other in self._others(token, free)[1]:
                self._waiting[other].behind.add(token)
            self._give(token, free)

    def give_up(self, token: bytes) -> None:
        """Withdraw the transaction's request; it keeps the rows that it has.  Then call `grant_next`."""
        if token in self._waiting:
            self._leave_queue(token)
            rows = self._rows_of.get(token, set())
            for other in self._waiting.values():
                if rows.isdisjoint(other.rows):
                    other.behind.discard(token)

    def end(self, token: bytes) -> None:
        """Withdraw the transaction's request and unlock its rows.  Then call `grant_next`."""
        if token in self._waiting:
            self._leave_queue(token)
        for row in self._rows_of.pop(token, ()):
            del self._holder_of[row]
            counts = self._columns[row[0]]
            counts[row[1]] -= 1
            if not counts[row[1]]:
                del counts[row[1]]
                if not counts:
                    del self._columns[row[0]]
        for other in self._waiting.values():
            other.behind.discard(token)

    def grant_next(self) -> list[bytes]:
        """Grant the requests that wait for nothing any more, and return their tokens."""
        free = [token for token, request in self._waiting.items() if not request.behind]
        for token in free:
            self._give(token, self._leave_queue(token))
        return free

    def _others(self, token: bytes, rows: Sequence[Place]) -> tuple[set[bytes], set[bytes]]:
        """The other transactions that have one of the rows, and those that wait for one."""
        holders = {self._holder_of[row] for row in rows if row in self._holder_of}
        waiters = {other for row in rows for other in self._waiters_of.get(row, ())}
        return holders - {token}, waiters - {token}

    def _followers(self, token: bytes) -> set[bytes]:
        """The transactions that wait for this one, over any number of steps."""
        found, before = {token}, 0
        while self.has_any(token) and len(found) > before:
            before = len(found)
            for other, request in self._waiting.items():
                if not request.behind.isdisjoint(found):
                    found.add(other)
        return found - {token}

    def _give(self, token: bytes, rows: Sequence[Place]) -> None:
        for row in rows:
            if row not in self._holder_of:
                self._holder_of[row] = token
                self._rows_of.setdefault(token, set()).add(row)
                self._columns.setdefault(row[0], Counter())[row[1]] += 1

    def _leave_queue(self, token: bytes) -> Sequence[Place]:
        rows = self._waiting.pop(token).rows
        for row in set(rows):
            self._waiters_of[row].discard(token)
            if not self._waiters_of[row]:
                del self._waiters_of[row]
        return rows
