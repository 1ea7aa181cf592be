"""Confirms, under the write lock, that the lookup of a `get_or_create()` still finds nothing.

The lookup may have run without the lock, on data that was stale even then. Before the row is
created, the transaction therefore acquires the lock and catches up:

* If any write has been applied since the lookup, the caller must repeat the lookup. The first
  lookup is left out of the replay, because a row that has appeared is an answer and not a conflict.
* The same applies if no query has missed, because the answer came from a cache of unknown age.
* Otherwise, the first lookup becomes part of the transaction without being executed again.

Either way, the transaction's history contains the lookup. If the lock is yielded or lost before the
commit, the replay detects a duplicate.
"""

from __future__ import annotations

import sqlite3
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3.cursor import UserStatement
from raftdjango.backends.sqlite3.history import ResultDigest, StatementResult
from raftdjango.backends.sqlite3.local_transaction import STATE_SQL, Snapshot
from raftdjango.backends.sqlite3.parameters import copy_params
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.formats.sql.explain import ANY_TABLE
from raftdjango.formats.system_tables.changes import TableChanges

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.backends.sqlite3.history import HistoryStep
    from raftdjango.backends.sqlite3.transaction import Transaction


@contextmanager
def wrapping_queries(connection: Any, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Install an execute wrapper for the block.

    Django's `execute_wrapper()` removes the last wrapper, which belongs to a monitoring tool if the
    block has opened the connection and that tool has added its own in `connection_created`.
    """
    connection.execute_wrappers.append(wrapper)
    try:
        yield
    finally:
        connection.execute_wrappers.remove(wrapper)


class Lookup:
    """One search for a row. Install `watch()` as an execute wrapper while the search runs."""

    def __init__(self, connection: Any, table: str) -> None:
        self._connection = connection
        self._table = table
        self._misses: list[HistoryStep] = []
        self._snapshot: Snapshot | None = None
        """The database's state just before the search, if it ran outside a transaction."""

    def watch(
        self, execute: Callable[..., Any], sql: str, params: Any, many: Any, context: Any
    ) -> Any:
        """Execute a query, and remember it if it finds nothing in the table."""
        if self._snapshot is None and self._connection.autocommit:
            self._snapshot = _peek_at_snapshot(replication_of(self._connection).transaction)
        returned = execute(sql, params, many, context)
        cursor = context["cursor"].cursor
        # The search can include unrelated queries, such as those that evaluate `request.user`.
        if cursor.has_empty_result and self._connection.ops.quote_name(self._table) in sql:
            result = cursor.recorded_result or StatementResult(ResultDigest(()))
            self._misses.append(UserStatement(cursor, sql, copy_params(params)).step(result))
        return returned

    def confirm_miss(self) -> bool:
        """Make the open transaction acquire the lock. Return False if the search is outdated."""
        transaction = replication_of(self._connection).transaction
        if not transaction.needs_locks:
            return True
        state = transaction.state
        with self._connection.wrap_database_errors, state.mutex:
            searched = self._snapshot or _snapshot_of(transaction)
            for step in self._misses:
                state.history.forget(step.result)
            transaction.acquire_write_lock()
            if not self._misses or _has_changed(transaction, since=searched):
                return False
            for step in self._misses:
                state.history.add(step)
            return True


def _peek_at_snapshot(transaction: Transaction) -> Snapshot:
    """Return the database's state, without setting up a database that is not initialized."""
    try:
        rows = transaction.local.connection.rows(STATE_SQL)
    except sqlite3.Error:
        rows = []  # If the error matters, the search raises it too.
    return Snapshot(*rows[0]) if rows else Snapshot()


def _snapshot_of(transaction: Transaction) -> Snapshot:
    """Return the snapshot for which the results of an open transaction are valid."""
    state = transaction.state
    return state.history.snapshot if state.is_suspended else transaction.local.snapshot()


def _has_changed(transaction: Transaction, *, since: Snapshot) -> bool:
    current = transaction.local.snapshot()
    if current == since:
        return False
    # Some entries, such as that of a new leader, change no data.
    last_write_index = TableChanges(transaction.local.connection.cursor()).last(ANY_TABLE)
    return current.schema_version != since.schema_version or last_write_index > since.index
