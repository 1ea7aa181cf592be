"""Keeps the automatic keys of a transaction that yields the write lock.

SQLite chooses these keys, counting on from the largest that a table has had. After a yield, the
next holder would get the keys that this transaction's code already knows. So a transaction that
yields reserves them with a `KeyLease`, and every holder counts on past all leases. A replay
then gives the keys as parameters: see `Keys.pin`.
"""

from __future__ import annotations

import sqlite3
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from django.db import OperationalError

from raftdjango.backends.sqlite3.history import HistoryStep
from raftdjango.entries import ApplyResultKind, Insert, KeyLease

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.backends.sqlite3.proposer import Proposer
    from raftdjango.entries import Operation

RESERVE_S = 5.0
"""How long a transaction waits for a lease. Without the lease it only risks a conflict."""
_COUNTERS = "SELECT name, CAST(ifnull(seq, 0) AS INTEGER) FROM main.sqlite_sequence"
_LEASED = "SELECT table_name, next_key - 1 FROM main.raftdjango_key"


class ReturnedKeys(NamedTuple):
    """The keys that one of Django's INSERTs has returned."""

    sql: str
    table: str
    by_place: Iterable[tuple[int, int]]
    """Pairs of the position of a parameter that was NULL, and the key that SQLite chose for it."""


class Keys:
    """Tracks the automatic keys of one transaction. Every dictionary maps a table to a key."""

    def __init__(self, local: LocalTransaction) -> None:
        self._local = local
        self._counter_at_begin: dict[str, int] = {}
        """SQLite's counter when the local transaction began."""
        self._max_key_at_begin: dict[str, int] = {}
        """The largest key that anyone had used or leased when the local transaction began."""
        self._counter_at_end: dict[str, int] = {}
        """SQLite's counter when the local transaction ended, if it has used new keys."""
        self._max_own_key: dict[str, int] = {}
        """The largest key that this transaction has used."""
        self._unreserved: dict[str, int] = {}
        """The first key that the project's code knows and that no lease protects."""
        self._reserved: dict[str, range] = {}

    def advance_past_leases(self) -> str | None:
        """Raise SQLite's counters past all leases, in a local transaction that has just begun.

        Return a table in which others have taken a key that this transaction's code knows, if there
        is one.
        """
        connection, counters = self._local.connection, self._counters()
        self._max_key_at_begin, self._max_own_key = dict(counters), {}
        for table, leased in connection.rows(_LEASED):
            self._max_key_at_begin[table] = max(leased, counters.get(table, 0))
            own = self._reserved.get(table, range(0))
            # If this transaction's lease is the last, SQLite chooses the same keys again, also for
            # raw SQL.
            last = own.start - 1 if leased in own else leased
            if last > counters.get(table, 0):
                connection.unguarded(
                    "DELETE FROM main.sqlite_sequence WHERE name = ?2",
                    "INSERT INTO main.sqlite_sequence VALUES (?2, ?1)",
                    parameters=(last, table),
                )
                counters[table] = last
        self._counter_at_begin = counters
        return next(
            (t for t, key in self._unreserved.items() if key <= self._max_key_at_begin.get(t, 0)),
            None,
        )

    def pin(self, returned: ReturnedKeys, step: HistoryStep) -> HistoryStep:
        """Return the INSERT for a replay, with the keys that SQLite has chosen in place of NULL."""
        table, params = returned.table, list(step.params)
        counter, taken = self._counter_at_begin.get(table, 0), self._max_key_at_begin.get(table, 0)
        for place, key in returned.by_place:
            # An upsert also returns the keys of rows that existed before.
            if params[place : place + 1] == [None] and key > counter:
                params[place] = key
                if key > taken:
                    self._unreserved.setdefault(table, key)
                    self._max_own_key[table] = max(key, self._max_own_key.get(table, 0))
        return HistoryStep(step.sql, tuple(params), step.many, step.as_statement, step.answer)

    def note_used(self) -> None:
        """Read how far SQLite has counted, before the local transaction is rolled back."""
        self._counter_at_end = {}
        for table, last in self._counters().items():
            if last > self._max_key_at_begin.get(table, 0):
                self._counter_at_end[table] = last
                self._max_own_key[table] = max(last, self._max_own_key.get(table, 0))

    def reserve_ignored(
        self, proposer: Proposer, token: bytes, operations: Sequence[Operation]
    ) -> None:
        """Before the commit, lease the keys that SQLite has spent on rows that it then ignored.

        The entry has no such rows, so the appliers' counters would otherwise stay lower than stock
        SQLite's.
        """
        unseen = dict(self._counter_at_end)
        for each in reversed(operations if unseen else ()):
            if type(each) is Insert and each.row[each.table.key[0]] == unseen.get(each.table.name):
                del unseen[each.table.name]
                if not unseen:
                    break
        if unseen:
            self._max_own_key = unseen
            self.reserve(proposer, token)

    def reserve(self, proposer: Proposer, token: bytes) -> bool:
        """Lease the used keys, under the write lock. Return whether all were granted."""
        used, self._max_own_key = self._max_own_key, {}
        has_all = True
        for table, last in used.items():
            first = self._max_key_at_begin.get(table, 0) + 1
            lease = KeyLease(table, last + 1 - first)
            try:
                verdict = proposer.propose_aside(lease, RESERVE_S, token=token)
            except OperationalError:
                return False
            known = self._unreserved.get(table, first)
            if verdict.kind is not ApplyResultKind.APPLIED or verdict.first_key > known:
                has_all = False
                continue
            self._unreserved.pop(table, None)
            own = self._reserved.setdefault(table, range(first, first))
            if own.stop == first:
                self._reserved[table] = range(own.start, last + 1)
        return has_all

    def _counters(self) -> dict[str, int]:
        try:
            # A table may have several rows, of which the largest counts. GROUP BY would be slower.
            return dict(sorted(self._local.connection.rows(_COUNTERS), key=itemgetter(1)))
        except sqlite3.OperationalError as error:
            if "no such table" not in str(error):
                raise
            return {}  # No table has had AUTOINCREMENT yet.
