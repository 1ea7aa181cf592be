"""Preserves the auto-increment primary keys of a transaction that yields the write lock.

SQLite assigns these keys by counting up from the largest key ever used in the table. After a
yield, the next lock holder would be assigned the same keys that the yielding transaction has
already returned to the application. To prevent this, a transaction reserves its keys with a
`KeyLease` before it yields, and every lock holder skips past all leased keys. A replay then passes
the original keys as explicit parameters (see `KeyTracker.pin`).
"""

from __future__ import annotations

import sqlite3
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from django.db import OperationalError

from raftdjango.backends.sqlite3.history import HistoryStep
from raftdjango.formats.entries import Insert, KeyLease

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.backends.sqlite3.proposer import Proposer
    from raftdjango.formats.entries import Operation

LEASE_TIMEOUT_S = 5.0
"""Timeout for a key lease request. Proceeding without a lease is safe but may cause a conflict."""
_COUNTERS_SQL = "SELECT name, CAST(ifnull(seq, 0) AS INTEGER) FROM main.sqlite_sequence"
_LEASES_SQL = "SELECT table_name, next_key - 1 FROM main.raftdjango_key"


class ReturnedKeys(NamedTuple):
    """The primary keys returned by an INSERT statement that Django generated."""

    sql: str
    table: str
    by_position: Iterable[tuple[int, int]]
    """Pairs of (position of a NULL parameter, key that SQLite assigned in its place)."""


class KeyTracker:
    """Tracks the auto-increment keys of one transaction. All dictionaries are keyed by table."""

    def __init__(self, local: LocalTransaction) -> None:
        self._local = local
        self._counter_at_begin: dict[str, int] = {}
        """The value of SQLite's counter when the local transaction began."""
        self._max_key_at_begin: dict[str, int] = {}
        """The largest key that had been used or leased when the local transaction began."""
        self._counter_at_end: dict[str, int] = {}
        """The value of SQLite's counter at the end of the local transaction, if keys were used."""
        self._max_own_key: dict[str, int] = {}
        """The largest key that this transaction has used."""
        self._first_unreserved_key: dict[str, int] = {}
        """The first key that was returned to the application but is not protected by a lease."""
        self._lease_by_table: dict[str, range] = {}

    @property
    def are_reserved(self) -> bool:
        """Whether leases protect all the keys that were returned to the application."""
        return not self._first_unreserved_key

    def advance_past_leases(self) -> str | None:
        """Advance SQLite's counters past all leased keys at the start of a local transaction.

        If another transaction has used a key that this transaction has already returned to the
        application, return the name of the affected table.
        """
        connection = self._local.connection
        counters = self._read_counters()
        self._max_key_at_begin = dict(counters)
        self._max_own_key = {}
        for table, last_leased in connection.rows(_LEASES_SQL):
            self._max_key_at_begin[table] = max(last_leased, counters.get(table, 0))
            own_lease = self._lease_by_table.get(table, range(0))
            # If this transaction owns the latest lease, stop just before that lease. SQLite then
            # assigns the same keys again, even for raw SQL.
            new_counter = own_lease.start - 1 if last_leased in own_lease else last_leased
            # Tables without AUTOINCREMENT have leases too, so `sqlite_sequence` may not exist.
            if new_counter > counters.get(table, 0) and (counters or self._has_counter_table()):
                connection.unguarded(
                    "DELETE FROM main.sqlite_sequence WHERE name = ?2",
                    "INSERT INTO main.sqlite_sequence VALUES (?2, ?1)",
                    parameters=(new_counter, table),
                )
                counters[table] = new_counter
        self._counter_at_begin = counters
        for table, key in self._first_unreserved_key.items():
            if key <= self._max_key_at_begin.get(table, 0):
                return table
        return None

    def pin(self, returned_keys: ReturnedKeys, step: HistoryStep) -> HistoryStep:
        """Return a copy of an INSERT step, with NULL parameters replaced by the assigned keys."""
        table = returned_keys.table
        params = list(step.params)
        counter = self._counter_at_begin.get(table, 0)
        max_key = self._max_key_at_begin.get(table, 0)
        for position, key in returned_keys.by_position:
            # Skip the keys of existing rows, which an upsert also returns.
            if params[position : position + 1] == [None] and key > counter:
                params[position] = key
                if key > max_key:
                    self._first_unreserved_key.setdefault(table, key)
                    self._max_own_key[table] = max(key, self._max_own_key.get(table, 0))
        return HistoryStep(step.sql, tuple(params), step.many, step.as_statement, step.result)

    def record_used_keys(self) -> None:
        """Save SQLite's counters before the local transaction is rolled back."""
        self._counter_at_end = {}
        for table, counter in self._read_counters().items():
            if counter > self._max_key_at_begin.get(table, 0):
                self._counter_at_end[table] = counter
                self._max_own_key[table] = max(counter, self._max_own_key.get(table, 0))

    def reserve_ignored(
        self, proposer: Proposer, token: bytes, operations: Sequence[Operation]
    ) -> None:
        """Before a commit, lease the keys that SQLite allocated to rows that were not inserted.

        The entry does not contain those rows, so without a lease the counters on the nodes would be
        lower than with stock SQLite.
        """
        missing_keys = dict(self._counter_at_end)
        if not missing_keys:
            return
        for operation in reversed(operations):
            if type(operation) is not Insert:
                continue
            table = operation.table
            if operation.row[table.key[0]] == missing_keys.get(table.name):
                del missing_keys[table.name]
                if not missing_keys:
                    return
        self._max_own_key = missing_keys
        self.reserve(proposer, token)

    def reserve(self, proposer: Proposer, token: bytes, *, is_yielding: bool = False) -> bool:
        """Lease the used keys while holding the write lock. Return whether all were granted.

        If `is_yielding` is set, the leader may release the lock before this method returns.
        """
        used_keys = self._max_own_key
        self._max_own_key = {}
        if not used_keys:
            return True
        leases = [
            KeyLease(table, last_key - self._max_key_at_begin.get(table, 0))
            for table, last_key in used_keys.items()
        ]
        try:
            first_granted = proposer.propose_leases(
                leases, token, LEASE_TIMEOUT_S, is_yielding=is_yielding
            )
        except OperationalError:
            return False
        all_granted = True
        for table, last_key in used_keys.items():
            first_key = self._max_key_at_begin.get(table, 0) + 1
            first_needed = self._first_unreserved_key.get(table, first_key)
            if table not in first_granted or first_granted[table] > first_needed:
                all_granted = False
                continue
            self._first_unreserved_key.pop(table, None)
            own_lease = self._lease_by_table.setdefault(table, range(first_key, first_key))
            if own_lease.stop == first_key:
                self._lease_by_table[table] = range(own_lease.start, last_key + 1)
        return all_granted

    def _has_counter_table(self) -> bool:
        sql = "SELECT 1 FROM main.sqlite_master WHERE name = 'sqlite_sequence'"
        return bool(self._local.connection.rows(sql))

    def _read_counters(self) -> dict[str, int]:
        try:
            # If a table has several rows, keep the largest value. Sorting is faster than GROUP BY.
            return dict(sorted(self._local.connection.rows(_COUNTERS_SQL), key=itemgetter(1)))
        except sqlite3.OperationalError as error:
            if "no such table" not in str(error):
                raise
            return {}  # No table with AUTOINCREMENT has been created yet.
