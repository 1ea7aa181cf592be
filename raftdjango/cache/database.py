"""Runs a cache's reads and writes on its database.

The cache uses Django's connection to the database, and never consults a router. If the caller has
a transaction open on that database, the cache's writes become part of it. A second connection
could not commit them independently, because it would wait for the caller's write lock.
"""

from __future__ import annotations

import sqlite3
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from django.db import OperationalError, connections, transaction

from raftdjango.backends.node_client import LockedOut
from raftdjango.backends.node_client.consistency_scopes import (
    active_scope,
    is_explicitly_local,
    unchecked,
)
from raftdjango.backends.node_client.work import wait_again
from raftdjango.backends.sqlite3.apply_errors import raise_apply_error
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.cache import blind, known_outages, marks, refills, restores, tables
from raftdjango.cache.dropped_values import Reason, log_dropped_value
from raftdjango.cache.event_loop import outside_event_loop
from raftdjango.cache.failures import FailurePolicy
from raftdjango.cache.sessions import session_key_prefix
from raftdjango.exceptions import ClusterUnavailable, TransactionConflict
from raftdjango.formats.entries import WriteSet
from raftdjango.transaction import atomic_retry
from raftdjango.transaction.positions import (
    current_positions,
    other_databases,
    schema_position,
    used_databases,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.cache.options import Options
    from raftdjango.formats.entries import Operation
    from raftdjango.transaction.positions import Position

T = TypeVar("T")


class CacheDatabase:
    """Provides access to one namespace of the cache tables in a database."""

    def __init__(self, alias: str, options: Options) -> None:
        self.alias = alias
        self.options = options

    # -- Reads ---------------------------------------------------------------------------------

    def read(self, key: str) -> bytes | None:
        """Return a value from the local database, or None if it is missing or has expired."""
        return self.read_many([key])[key]

    @outside_event_loop
    def read_many(self, keys: Iterable[str]) -> dict[str, bytes | None]:
        """Read several values, and wait briefly for the data that their writers had seen."""
        known_outages.check_read(self.alias)
        connection = self._connect()
        replication = replication_of(connection)
        current = replication.transaction
        query: marks.Query = partial(_query_directly, replication)
        with connection.wrap_database_errors:
            if current.is_open and (current.state.history.has_writes or active_scope(self.alias)):
                # Only the backend can restore a transaction's uncommitted writes after it has
                # yielded the write lock, or move the transaction to a newer snapshot.
                query = self._query_through_backend
            else:
                current.before_direct_query()
            values = {key: self._read_value(query, key) for key in keys}
            has_marks = bool(other_databases(self.alias))
            positions = _check_marks(replication, values) if has_marks else {}
        if has_marks or self.options.fill_only or is_explicitly_local(self.alias):
            refills.observe(values, positions)
        return values

    @outside_event_loop
    def query(self, sql: str, *params: Any) -> list[Any]:
        """Query the local database without waiting for writers. The namespace precedes `params`."""
        known_outages.check_read(self.alias)
        if self._is_obsolete():
            return []
        try:
            return self._query_through_backend(sql, [self.options.namespace, *params])
        except OperationalError as error:
            tables.raise_unless_missing_table(error)
            return []

    def _is_obsolete(self) -> bool:
        positions = current_positions(used_databases(other_databases(self.alias)))
        if not positions:
            return False
        connection = self._connect()
        query = partial(_query_directly, replication_of(connection))
        with connection.wrap_database_errors:
            try:
                return bool(restores.read_state(query, positions).replaced_aliases)
            except sqlite3.OperationalError as error:
                tables.raise_unless_missing_table(error)
                return False

    def _read_value(self, query: marks.Query, key: str) -> bytes | None:
        try:
            rows = query(tables.SELECT_VALUE, (self.options.namespace, key, tables.now()))
        except (sqlite3.OperationalError, OperationalError) as error:
            tables.raise_unless_missing_table(error)
            return None
        return rows[0][0] if rows and not rows[0][0].endswith(tables.HIDDEN_SUFFIX) else None

    def _query_through_backend(self, sql: str, params: Sequence[Any]) -> list[Any]:
        with connections[self.alias].cursor() as cursor:
            cursor.execute(sql, params)
            return list(cursor.fetchall())

    def _connect(self) -> Any:
        connection = connections[self.alias]
        connection.close_if_health_check_failed()
        connection.ensure_connection()
        return connection

    # -- Writes --------------------------------------------------------------------------------

    @outside_event_loop
    def write(self, operation: Callable[[tables.CacheWriter], T]) -> T:
        """Run `operation` in a new transaction, or in a savepoint if a transaction is open.

        The operation is repeated only after a conflict, which guarantees that nothing was written.
        `CommitUncertain` is propagated.
        """
        others = used_databases(other_databases(self.alias))
        positions = current_positions(others)
        connection = connections[self.alias]
        observed: list[Position] = []

        def run() -> T:
            with connection.cursor() as cursor, connection.wrap_database_errors:
                writer = tables.CacheWriter(cursor, self.options)
                writer.begin()
                if not other_databases(self.alias):
                    return operation(writer)
                query = partial(_query_directly, replication_of(connection))
                _handle_restores(writer, query, positions)
                result = operation(writer)
                for bucket in writer.read_buckets:
                    required, _ = _read_marks(replication_of(connection), bucket)
                    observed.extend(required)
                self._write_marks(writer, positions)
                mark_after_commit(others, writer.written_buckets, self._mark_again)
                return result

        with known_outages.writing(self.alias):
            if self._in_transaction():
                with transaction.atomic(self.alias):
                    result = run()
            else:
                with unchecked():  # The commit confirms the reads (see `CacheWriter.begin()`).
                    result = atomic_retry(self.alias)(run)()
        # For example, the new holder of a lock must see what the previous holder has written.
        if refills.catch_up(observed):
            wait_again()
        return result

    def _in_transaction(self) -> bool:
        """Return whether the caller has a transaction open. A `TestCase` does not count as one."""
        connection = connections[self.alias]
        connection.ensure_connection()
        return not replication_of(connection).transaction.router.in_autocommit

    def _write_marks(self, writer: tables.CacheWriter, positions: list[Position]) -> None:
        query = partial(_query_directly, replication_of(connections[self.alias]))
        try:
            changes = marks.plan(query, writer.written_buckets, positions)
        except sqlite3.OperationalError as error:
            tables.raise_unless_missing_table(error)
            # This transaction has created the table, and has since yielded the write lock.
            changes = marks.plan(lambda sql, params: [], writer.written_buckets, positions)
        writer.change_marks(changes)

    def _mark_again(self, buckets: set[int]) -> None:
        def mark() -> None:
            if not self._write_blindly(lambda query: [], buckets):
                self.write(lambda writer: writer.written_buckets.update(buckets))

        FailurePolicy(self.alias).try_refill(mark)

    def add(
        self, key: str, value: bytes, expiry: Callable[[], float | None], *, is_fill: bool
    ) -> bool:
        """Atomically store a value if the key has none. Return whether the value was stored.

        A stale refill cannot be skipped, because it is indistinguishable from taking a lock or
        starting a counter. The entry is stored, but hidden from reads.
        """
        risk = refills.risk_of_refill(key)
        if not is_fill:
            threshold = refills.Risk.MACHINE_BEHIND
        elif self.options.fill_only:
            threshold = refills.Risk.CALLER_OUTDATED
        else:
            threshold = refills.Risk.KEY_INVALIDATED
        is_stale = risk is not None and risk >= threshold
        if is_stale:
            value += tables.HIDDEN_SUFFIX

        def add_if_missing(writer: tables.CacheWriter) -> bool:
            if is_fill and writer.has_replaced_data:
                log_dropped_value(Reason.RESTORED, is_fill=True)
                return False
            is_added = writer.add(key, value, expiry(), is_fill=is_fill)
            if not is_added and risk is refills.Risk.NONE:
                writer.reveal(key, value)
            return is_added

        is_added = self.write(add_if_missing)
        if is_added:
            if is_stale:
                refills.log_stale_value(key, is_fill=is_fill)
            refills.forget([key])
        return is_added

    @outside_event_loop
    def store(
        self, values: Mapping[str, bytes], expiry: Callable[[], float | None], *, is_fill: bool
    ) -> None:
        """Store values regardless of the current entries, as a blind write if that is possible."""

        def plan(query: marks.Query) -> list[Operation] | None:
            expires = expiry()
            is_expired = expires is not None and expires <= tables.now()
            stored = dict.fromkeys(values) if is_expired else values
            return blind.entry_operations(query, self.options, stored, expires)

        def put_all(writer: tables.CacheWriter) -> None:
            if writer.has_replaced_data and not is_fill and refills.has_only_current_reads():
                raise ClusterUnavailable(
                    "The value was not cached, because it may have been computed from data that a "
                    "restore has just replaced. Nothing was written. Try again."
                )
            if writer.has_replaced_data:
                log_dropped_value(Reason.RESTORED, is_fill=is_fill)
                writer.discard(*values)
            else:
                writer.put_many(values, expiry())

        if not self._write_blindly(plan, set(map(marks.bucket_of, values))):
            self.write(put_all)

    def _write_blindly(
        self, plan: Callable[[marks.Query], list[Operation] | None], buckets: set[int]
    ) -> bool:
        """Commit a blind write. Return False if nothing was written and a transaction is needed."""
        connection = self._connect()
        replication = replication_of(connection)
        if not connection.autocommit or replication.transaction.is_open:
            return False
        others = used_databases(other_databases(self.alias))
        positions = current_positions(others)
        query = partial(_query_directly, replication)
        with connection.wrap_database_errors:
            schema_version = replication.transaction.local.snapshot().schema_version
            try:
                operations = plan(query)
                if operations is None or not _allows_blind_write(query, others, positions):
                    return False
                operations += blind.mark_operations(marks.plan(query, buckets, positions))
            except sqlite3.OperationalError as error:
                tables.raise_unless_missing_table(error)
                return False
        write_set = WriteSet(schema_version, tuple(operations))
        try:
            if operations:
                with known_outages.writing(self.alias):
                    outcome = replication.proposer.propose(write_set, fail_if_locked=True)
                raise_apply_error(outcome)
        except (LockedOut, TransactionConflict):
            return False
        mark_after_commit(others, buckets, self._mark_again)
        return True

    # -- Restores, which affect every namespace ------------------------------------------------

    def announce_restore(self, alias: str) -> None:
        """Record that another database is about to be replaced (see `restores.py`)."""
        self.write(lambda writer: writer.add_marks(marks.RESTORE_PENDING, [schema_position(alias)]))

    def finish_restore(self, aliases: Iterable[str]) -> None:
        """Empty the cache, after this machine has applied the restores of these databases."""
        baselines = [schema_position(alias) for alias in aliases if alias != self.alias]
        self.write(lambda writer: writer.reset(baselines))

    def discard_values(self) -> None:
        """Delete all entries except sessions and the entries of `cache.lock()`."""
        self.write(lambda writer: writer.discard_values(session_key_prefix()))


def _check_marks(
    replication: Replication, values: dict[str, bytes | None]
) -> dict[str, list[Position]]:
    """Return the positions of each key's writers, and discard the values that are obsolete."""
    # Marks only increase, so reading them after the values needs no common snapshot.
    positions = {}
    for key in values:
        positions[key], pending = _read_marks(replication, marks.bucket_of(key))
        if restores.is_obsolete(positions[key], pending):
            values[key] = None
    return positions


def _handle_restores(
    writer: tables.CacheWriter, query: marks.Query, positions: list[Position]
) -> None:
    """Empty the cache if it is obsolete, and record any missing baselines."""
    try:
        state = restores.read_state(query, positions)
    except sqlite3.OperationalError as error:
        tables.raise_unless_missing_table(error)
        writer.create_tables()  # Release 0.5 has created only the other tables.
        state = restores.read_state(lambda sql, params: [], positions)
    writer.add_marks(marks.BASELINES, state.missing_baselines)
    writer.has_replaced_data = state.is_writer_behind
    if state.replaced_aliases:
        baselines = {alias: schema_position(alias) for alias in state.replaced_aliases}
        # A database may have been replaced while the caller was waiting for the write lock.
        for position in positions:
            baseline = baselines.get(position.alias, position)
            if baseline.cluster != position.cluster:
                # The marks must match the baseline. The next writer empties the cache again.
                baselines[position.alias] = position
            elif position.log_index < baseline.log_index:
                writer.has_replaced_data = True
        writer.reset(list(baselines.values()))


def _allows_blind_write(query: marks.Query, others: list[str], positions: list[Position]) -> bool:
    return not others or restores.read_state(query, positions).allows_blind_write


def _query_directly(replication: Replication, sql: str, params: Sequence[Any]) -> list[Any]:
    """Run a query that bypasses Django's query log and is left out of any replay."""
    return replication.capture.connection.rows(sql.replace("%s", "?"), params)


def _read_marks(replication: Replication, bucket: int) -> tuple[list[Position], list[Position]]:
    try:
        return marks.read(partial(_query_directly, replication), bucket)
    except sqlite3.OperationalError as error:
        tables.raise_unless_missing_table(error)
        return [], []


class _PendingMarks:
    """The buckets that one cache has written during a transaction on another database."""

    def __init__(self, alias: str, record: Callable[[set[int]], None]) -> None:
        self.record = record
        self.buckets: set[int] = set()
        self._replication = replication_of(connections[alias])
        self._last_index = self._replication.last_index

    def record_if_written(self) -> None:
        if self._replication.last_index != self._last_index:
            self.record(self.buckets)


def mark_after_commit(
    aliases: Iterable[str], buckets: set[int], record: Callable[[set[int]], None]
) -> None:
    """Call `record` once after each open transaction on these databases has committed a write.

    Code often invalidates a key inside the transaction that changes the data, for example in a
    `post_save` handler. The position that it records then precedes its own commit. With any cache,
    a visitor can refill the key before that commit. Without a second mark, a visitor on a slow
    machine could do so for as long as that machine lags.
    """
    for alias in aliases:
        if buckets and connections[alias].in_atomic_block:
            _pending_marks(alias, record).buckets.update(buckets)


def _pending_marks(alias: str, record: Callable[[set[int]], None]) -> _PendingMarks:
    connection = connections[alias]
    for _, callback, *_ in connection.run_on_commit:
        pending = getattr(callback, "__self__", None)
        if isinstance(pending, _PendingMarks) and pending.record == record:
            return pending
    pending = _PendingMarks(alias, record)
    connection.on_commit(pending.record_if_written, robust=True)
    return pending
