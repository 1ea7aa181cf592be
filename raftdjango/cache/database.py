"""Runs a cache's reads and transactions on its database.

The cache uses Django's connection to the database, and never consults a router. If the caller has
a transaction open on that database, the cache's writes become part of it. A second connection
could not commit them independently, because it would wait for the caller's write lock.
"""

from __future__ import annotations

import sqlite3
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, TypeVar

from django.db import OperationalError, connections, transaction

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.cache import tables
from raftdjango.cache.event_loop import outside_event_loop
from raftdjango.client.consistency_scopes import active_scope
from raftdjango.client.own_writes import record_write, unrecorded
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.cache.options import Options

T = TypeVar("T")

_SELECT_VALUE_DIRECTLY = tables.SELECT_VALUE.replace("%s", "?")


class CacheDatabase:
    """Provides access to one namespace of the cache tables in a database."""

    def __init__(self, alias: str, options: Options) -> None:
        self.alias = alias
        self.options = options

    @outside_event_loop
    def read(self, key: str) -> bytes | None:
        """Return a value from the local database, or None if it is missing or has expired."""
        connection = connections[self.alias]
        connection.close_if_health_check_failed()
        connection.ensure_connection()
        replication = replication_of(connection)
        current = replication.transaction
        if current.is_open and (current.state.history.has_writes or active_scope(self.alias)):
            # Only the backend can restore a transaction's uncommitted writes after it has yielded
            # the write lock, or move the transaction to a newer snapshot.
            return self._read_through_backend(key)
        params = (self.options.namespace, key, tables.now())
        with connection.wrap_database_errors:
            replication.consistency.before_statement()
            try:
                rows = replication.capture.connection.rows(_SELECT_VALUE_DIRECTLY, params)
            except sqlite3.OperationalError as error:
                tables.raise_unless_missing_table(error)
                return None
        return rows[0][0] if rows else None

    def _read_through_backend(self, key: str) -> bytes | None:
        with connections[self.alias].cursor() as cursor:
            try:
                cursor.execute(tables.SELECT_VALUE, [self.options.namespace, key, tables.now()])
            except OperationalError as error:
                tables.raise_unless_missing_table(error)
                return None
            rows = cursor.fetchall()
        return rows[0][0] if rows else None

    @outside_event_loop
    def write(self, operation: Callable[[tables.CacheWriter], T]) -> T:
        """Run `operation` in a new transaction, or in a savepoint if a transaction is open.

        The operation is repeated only after a conflict, which guarantees that nothing was written.
        `CommitUncertain` is propagated.
        """

        def run() -> T:
            with connections[self.alias].cursor() as cursor:
                writer = tables.CacheWriter(cursor, self.options)
                writer.begin()
                return operation(writer)

        if self._in_transaction():
            with transaction.atomic(self.alias):
                return run()
        return atomic_retry(self.alias)(run)()

    @outside_event_loop
    def try_write(self, write: Callable[[], object]) -> bool:
        """Call `write`, and return False instead of raising if the cluster cannot accept writes.

        A failed write aborts an enclosing transaction. The write is therefore skipped if it is
        known to fail, and any other failure inside a transaction is raised.
        """
        if self._in_transaction():
            if self._is_read_only():
                return False
            write()
            return True
        try:
            with self._as_repeatable_write():
                write()
        except (ClusterUnavailable, CommitUncertain, TransactionConflict):
            return False
        return True

    @contextmanager
    def _as_repeatable_write(self) -> Iterator[None]:
        """Record the block's write for read-your-writes, but not as a commit of the request.

        A request that has only filled the cache can still be retried safely.
        """
        replication = replication_of(connections[self.alias])
        previous_index = replication.last_index
        with unrecorded():
            yield
        if replication.last_index != previous_index:
            record_write(self.alias, replication.last_index)

    def _in_transaction(self) -> bool:
        """Return whether the caller has a transaction open. A `TestCase` does not count as one."""
        connection = connections[self.alias]
        connection.ensure_connection()
        return not replication_of(connection).transaction.router.in_autocommit

    def _is_read_only(self) -> bool:
        """Return whether the local raftnode is rejecting all writes to the database."""
        with suppress(ClusterUnavailable):
            status = replication_of(connections[self.alias]).client.status(timeout_s=0)
            return bool(status.get("read_only"))
        return False
