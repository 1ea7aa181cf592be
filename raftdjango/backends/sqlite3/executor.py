"""Executes a transaction's statements on the local database, acquiring locks as needed.

The local SQLite transaction may be rolled back at any time, either to yield the write lock or to
move to a newer snapshot. The history records each statement and the result that the application
received, so a replay can bring a new local transaction to the same state. `Executor.prepare`
performs this replay, if necessary, before each statement.

A statement passes through three layers. `Executor.execute` acquires the locks and records the
statement in the history. `Executor.execute_locally` captures the statement's changes, and is also
used by replays. `LocalTransaction.run` passes the statement to SQLite.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, NoReturn

from django.db import OperationalError

from raftdjango.backends.sqlite3 import conflicts, long_readers, size_checks
from raftdjango.backends.sqlite3.capture.journal import changed_rows
from raftdjango.backends.sqlite3.capture.packing import (
    Packer,
    PackingFailed,
    translating_memory_errors,
)
from raftdjango.backends.sqlite3.cursor import BlindResult
from raftdjango.backends.sqlite3.history import StatementResult
from raftdjango.backends.sqlite3.large_batches import LargeBatches
from raftdjango.backends.sqlite3.local_transaction import Interrupted, LocalState
from raftdjango.backends.sqlite3.planner import Planner
from raftdjango.backends.sqlite3.replay import replay
from raftdjango.backends.sqlite3.row_requests import RowPurpose
from raftdjango.backends.sqlite3.transaction_state import TransactionState
from raftdjango.exceptions import ClusterUnavailable, ReplicationError, TransactionTooLarge
from raftdjango.formats.entries import WaitPolicy
from raftdjango.formats.sql.classify import SAVEPOINT_KINDS, WRITE_KINDS, StatementKind
from raftdjango.formats.sql.row_names import row_name
from raftdjango.formats.wire.application_pb2 import LockEvent

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction, Snapshot
    from raftdjango.backends.sqlite3.planner import BlindPlan
    from raftdjango.backends.sqlite3.proposer import Proposer
    from raftdjango.backends.sqlite3.write_lock import WriteLock
    from raftdjango.exceptions import TransactionConflict
    from raftdjango.formats.entries import LockedRow

SQLITE_LOCK_TIMEOUT_S = 1.0
"""Time to wait for SQLite's own write lock before yielding the cluster's write lock."""


class Executor:
    """Executes the transactions of one connection sequentially."""

    def __init__(self, local: LocalTransaction, lock: WriteLock, proposer: Proposer) -> None:
        self.local = local
        self.lock = lock
        self.proposer = proposer
        self.planner = Planner(local, proposer)
        self.packer = Packer(local.capture, lambda: proposer.client)
        self._large_changes = LargeBatches(local, self.planner, self.packer, lock)
        self.state = TransactionState(local)
        lock.state = self.state

    # -- Statements -------------------------------------------------------------------------------

    def execute(self, statement: UserStatement, for_update: WaitPolicy | None) -> None:
        """Execute a statement and add it to the history.

        If the write lock is yielded during the statement, execute the statement again.
        """
        kind = statement.kind
        if kind in SAVEPOINT_KINDS and self._defer_savepoint(statement):
            return
        has_waited = False
        while True:
            self.prepare_statement(kind, for_update)
            hold = self.lock.hold
            locked_tables: frozenset[str] = frozenset()
            if hold and kind is StatementKind.WRITE and not has_waited:
                locked_tables = hold.locked_tables
            journal_start = self.local.capture.length() if locked_tables else 0
            if not self._try_execute_locally(statement):
                continue
            # If the statement changed rows that another transaction has locked, wait for those
            # locks and re-execute the statement before the application sees the row count. To avoid
            # starvation, a statement waits only once. The commit waits for any further rows.
            if self._lock_changed_rows(journal_start, locked_tables):
                break
            has_waited = True
        self.record(statement)

    def defer_blind_write(self, statement: UserStatement, plan: BlindPlan) -> None:
        """Add a write to the history without executing it, so that the commit can propose `plan`.

        If another statement follows, the replay executes the write after all.
        """
        statement.cursor.set_blind_result(BlindResult(plan.row_count))
        self.record(statement)
        self.close_local()
        self.lock.begin_writing()
        self.state.defer_blind_write(plan)

    def _defer_savepoint(self, statement: UserStatement) -> bool:
        """Defer a savepoint statement until the pending replay, to avoid acquiring a lock now.

        Return False if no replay is pending or if the savepoint is unknown.
        """
        state = self.state
        if not state.is_suspended:
            return False
        if not self.track_savepoint(statement.kind, statement.parsed.name):
            return False
        state.history.add(statement.step(StatementResult(None)))
        return True

    def prepare_statement(self, kind: StatementKind, for_update: WaitPolicy | None) -> None:
        """Acquire the write lock if the statement takes it, and replay if that is necessary."""
        state = self.state
        if kind in SAVEPOINT_KINDS and not state.is_suspended:
            return
        may_lock = self._may_lock(for_update)
        self.prepare(
            writes=kind in WRITE_KINDS, needs_lock=for_update is WaitPolicy.WAIT, may_lock=may_lock
        )
        if may_lock:
            state.stop_locking_for_queries()

    def _may_lock(self, for_update: WaitPolicy | None) -> bool:
        # `skip_locked` and `nowait` only lock rows. With `KEEP_LOCK`, that would allow conflicts
        # that the IMMEDIATE mode prevents.
        return for_update in (None, WaitPolicy.WAIT) or self.state.mode.keeps_lock

    def _try_execute_locally(self, statement: UserStatement) -> bool:
        """Run a statement. Return False if it was interrupted to yield the write lock."""
        started_at = time.monotonic()
        try:
            self._execute_and_time(statement)
        except Interrupted:
            self._yield_after_interrupt()
            return False
        except Exception as error:
            if not isinstance(error, ReplicationError):
                self.record(statement, error)
            raise
        finally:
            self.state.record_statement_time(time.monotonic() - started_at)
        return True

    def _execute_and_time(self, statement: UserStatement) -> None:
        """Run a new statement. If it is a long query, the watchdog may release the write lock."""
        hold = self.lock.hold
        if hold is None or not self._may_yield_during(statement):
            self.execute_locally(statement)
            return
        try:
            hold.start_query(reader_limit_s=self.lock.timeout_s)
            self.execute_locally(statement)
        finally:
            hold.finish_query()
        if hold.has_yielded_in_query:
            self.state.record_yield_in_query()
            self.yield_lock()

    def _may_yield_during(self, statement: UserStatement) -> bool:
        """Return whether a statement only reads, in a transaction that can do without the lock."""
        state = self.state
        if statement.kind in WRITE_KINDS or self.local.state is not LocalState.READING:
            return False
        # A later write would fail if the transaction could not be replayed.
        return (
            state.mode.yields_in_long_queries
            and state.history.is_complete
            and not self.local.is_migrating
        )

    def _lock_changed_rows(self, journal_start: int, tables: frozenset[str]) -> bool:
        """Lock the changed rows. Return False if the statement must be executed again."""
        if not tables:
            return True
        changed = changed_rows(self.local.capture, journal_start)
        rows = [row for row in changed if row.table in tables]
        with self._aborting_on_failure():
            return self._lock_rows(rows, WaitPolicy.WAIT, RowPurpose.WRITE) is not None

    def execute_locally(self, statement: UserStatement) -> None:
        """Run a statement in the local transaction, either for the first time or in a replay."""
        kind = statement.kind
        if kind in WRITE_KINDS:
            self.state.record_write(statement)
            self._write(statement)
        else:
            self.local.run(statement.run)
            if kind in SAVEPOINT_KINDS:
                self.track_savepoint(kind, statement.parsed.name)

    def _write(self, statement: UserStatement) -> None:
        """Execute a write, and abort the whole transaction if it becomes too large."""
        bytes_max = self.proposer.client.transaction_bytes_max
        try:
            size_checks.check_value_sizes(statement, self.local, bytes_max)
            with (
                translating_memory_errors(),
                size_checks.limiting_values(statement, self.local, bytes_max),
            ):
                size_checks.check_insert_select_size(statement, self.local, bytes_max)
                self._large_changes.execute(statement, must_capture=self.state.must_capture)
        except TransactionTooLarge as error:
            self._abort_and_raise(error)
        except PackingFailed as failure:
            cause = failure.cause
            if isinstance(cause, ReplicationError):
                self.abort(cause)
            else:
                self.abort(conflicts.packing_failed(cause))
            raise cause from None

    def track_savepoint(self, kind: StatementKind, name: str) -> bool:
        """Update the savepoint stack for a statement. Return False if the savepoint is unknown."""
        is_known = self.state.history.track_savepoint(kind, name)
        if is_known and kind is StatementKind.ROLLBACK_TO:
            self.local.capture.sync_after_rollback()
        return is_known

    def record(self, statement: UserStatement, error: Exception | None = None) -> None:
        """Add an executed statement to the history, together with its result or error."""
        result = statement.cursor.last_result(error)
        statement.cursor.recorded_result = result
        self.state.history.add(statement.step(result))
        if self.lock.hold is not None:
            self.lock.hold.record_progress()

    # -- Locks ------------------------------------------------------------------------------------

    def prepare(
        self, *, writes: bool = False, needs_lock: bool = False, may_lock: bool = False
    ) -> None:
        """Acquire the write lock and open a local transaction, if the next statement needs them.

        The lock is required if `writes` or `needs_lock` is set, or if the transaction has already
        written. With `may_lock`, the transaction's first query also tries to acquire the lock.
        """
        state = self.state
        writes |= state.history.has_writes
        state.start_preparing()
        while True:
            try:
                self._ensure_lock(is_required=writes or needs_lock, may_lock=may_lock)
                if writes and not self.lock.begin_writing():
                    continue
                must_upgrade = writes and self.local.state is not LocalState.WRITING
                if must_upgrade or state.is_suspended:
                    self.catch_up(writes=writes)
            except Interrupted:
                self._yield_after_interrupt()
            else:
                state.finish_preparing()
                return

    def _ensure_lock(self, *, is_required: bool, may_lock: bool) -> None:
        """Yield the write lock if a yield was requested, then acquire the lock if it is needed."""
        if self.lock.must_yield():
            self.yield_lock()
        if self.lock.hold is not None:
            return
        if is_required or (may_lock and self.state.lock_at_next_query):
            self.wait_for_lock(optional=not is_required)

    def lock_for_proof(self, *, needs_lock: bool, for_update: WaitPolicy | None = None) -> None:
        """Request the write lock now if the next statement would, as the grant may be a proof."""
        state = self.state
        is_required = needs_lock or for_update is WaitPolicy.WAIT
        if is_required or (self._may_lock(for_update) and state.lock_at_next_query):
            state.start_preparing()
            self.wait_for_lock(optional=not is_required, for_proof=True)
            state.finish_preparing()

    def wait_for_lock(self, *, optional: bool, for_proof: bool = False) -> None:
        """Acquire the write lock. On failure, abort the transaction unless `optional` is set.

        With `KEEP_LOCK`, only an outage lets the transaction continue, as in the IMMEDIATE mode.
        """
        # The grant waits for the applier, which may be waiting for this snapshot to end.
        self.close_local()
        try:
            is_granted = self.lock.acquire(self.state.mode, optional=optional, for_proof=for_proof)
            if not (is_granted or for_proof):
                self.state.record_outage()
        except ClusterUnavailable as error:
            if not optional or self.state.mode.keeps_lock:
                self._abort_and_raise(error)
            self.state.stop_locking_for_queries()

    def yield_lock(self, *, was_idle: bool = False, is_voluntary: bool = False) -> None:
        """Release the write lock. A transaction that has only read keeps its snapshot.

        The arguments only affect the statistics, in which a voluntary yield is not a lost lock.
        """
        try:
            if self.local.state is LocalState.WRITING:
                self.close_local()
            self.reserve_keys()
        finally:
            self.lock.release_write_lock(was_idle=was_idle, is_voluntary=is_voluntary)

    def reserve_keys(self) -> None:
        """Lease the primary keys that the transaction has used, before it gives up the lock."""
        hold = self.lock.hold
        if hold is None:
            return
        if hold.is_lost:
            self.state.record_outage()
        elif self.state.autocommit_write is None:
            self.state.keys.reserve(self.proposer, hold.token, is_yielding=True)

    def _yield_after_interrupt(self) -> None:
        hold = self.lock.hold
        if hold and not hold.has_progressed:
            limit_s = hold.total_limit_s
            # The statement did not finish within the full time limit, so a retry would not help.
            if time.monotonic() - hold.granted_at >= limit_s:
                self.lock.report_event(LockEvent.CONFLICT_TOO_LONG)
                self._abort_and_raise(conflicts.held_too_long(limit_s))
        self.yield_lock()

    def lock_rows(self, rows: list[LockedRow], wait_policy: WaitPolicy) -> list[LockedRow] | None:
        """Lock the rows of a `select_for_update()`, and return those that others have locked.

        Return None if the rows may have changed since they were read.
        """
        with self._aborting_on_failure():
            return self._lock_rows(rows, wait_policy, RowPurpose.SELECT)

    def confirm_rows(self, rows: list[LockedRow]) -> tuple[int, list[LockedRow]]:
        """Request rows without waiting, even if they were requested before. See `acquire_rows`."""
        with self._aborting_on_failure():
            return self.lock.acquire_rows(
                rows, WaitPolicy.NOWAIT, at_once=True, renew=True, purpose=RowPurpose.SELECT
            )

    @contextmanager
    def _aborting_on_failure(self) -> Iterator[None]:
        """Abort the transaction if it cannot lock rows, so that others get its rows at once."""
        try:
            yield
        except ReplicationError as error:
            self.abort(error)
            raise

    def _lock_rows(
        self, rows: list[LockedRow], wait_policy: WaitPolicy, purpose: RowPurpose
    ) -> list[LockedRow] | None:
        lock = self.lock
        is_writing = self.local.state is LocalState.WRITING
        # Never wait for rows while holding the write lock, because the transaction that has locked
        # the rows needs the write lock to finish.
        initial_policy = wait_policy
        if lock.hold is not None and wait_policy is WaitPolicy.WAIT:
            initial_policy = WaitPolicy.NOWAIT
        log_index, unavailable_rows = lock.acquire_rows(
            rows, initial_policy, at_once=is_writing, purpose=purpose
        )
        if unavailable_rows:
            if wait_policy is WaitPolicy.NOWAIT:
                raise _row_locked_error(unavailable_rows[0])
            if wait_policy is WaitPolicy.WAIT:
                self.yield_lock()
                self.close_local()  # The statement will run again, so its snapshot is useless.
                lock.acquire_rows(rows, WaitPolicy.WAIT, at_once=True, purpose=purpose)
                return None
        if log_index and not is_writing and log_index > self.local.snapshot().index:
            self.close_local()
            return unavailable_rows or None
        return unavailable_rows

    # -- The local transaction and replay ---------------------------------------------------------

    def close_local(self) -> None:
        """Roll back the local transaction. A later replay can restore the transaction's state."""
        self._record_reader()
        self.state.suspend()
        self.local.close()

    @property
    def can_release_snapshot(self) -> bool:
        """Whether the transaction expects a replay anyway, and needs no snapshot until then."""
        state = self.state
        history = state.history
        return state.has_called_yield_lock and history.is_complete and not history.has_writes

    def _record_reader(self) -> None:
        """Note how long a snapshot has lasted while other transactions could commit."""
        local = self.local
        if local.state is not LocalState.READING or self.lock.hold is not None:
            return
        if self.state.history.count and not self.can_release_snapshot:
            long_readers.record_reader(self.lock.alias, time.monotonic() - local.began_at)

    def catch_up(self, *, writes: bool) -> None:
        """Open a new local transaction, and replay the statements executed so far.

        There is nothing to replay before a transaction's first statement, or for a statement
        outside `atomic()`.
        """
        state = self.state
        snapshot = self._open_local(writes=writes)
        table_with_lost_keys = state.keys.advance_past_leases() if writes else None
        if state.history.count:
            self._replay(snapshot, table_with_lost_keys)
        else:
            state.history.savepoints.clear()  # The rollback discarded all savepoints.
        write = state.autocommit_write
        if write is not None:
            try:
                write.error = None
                self.execute_locally(write.statement)
            except sqlite3.Error as error:
                write.error = error
        state.resume(snapshot)

    def _open_local(self, *, writes: bool) -> Snapshot:
        """Roll back the local transaction, begin a new transaction, and return its snapshot."""
        self.close_local()
        self.state.pop_blind_plan()  # The replay executes a deferred write like any other.
        if not writes:
            self.local.capture.sync_schema()
            self.local.begin_read()
        elif not self._begin_write():
            raise Interrupted
        return self.local.snapshot()

    def _replay(self, snapshot: Snapshot, table_with_lost_keys: str | None) -> None:
        """Replay the history on `snapshot`, and abort the transaction if a result has changed.

        Also abort if another transaction has used a primary key that this transaction has already
        returned to the application. In that case, `table_with_lost_keys` is the affected table.
        """
        state = self.state
        conflict: TransactionConflict | None
        if table_with_lost_keys:
            conflict = conflicts.key_already_used(table_with_lost_keys)
        else:
            conflict = replay(
                state.history,
                self.local,
                snapshot,
                execute_locally=self.execute_locally,
                must_yield=self.lock.must_yield,
            )
        if conflict is not None:
            is_reading = self.local.state is LocalState.READING
            conflicts.add_advice(conflict, state, snapshot.index, is_reading=is_reading)
            self.lock.report_event(conflicts.lock_event(state))
            self._abort_and_raise(conflict)

    def _begin_write(self) -> bool:
        timeout_s = SQLITE_LOCK_TIMEOUT_S if self.lock.hold else self.lock.timeout_s
        if self.local.begin_write(timeout_s):
            return True
        self.state.record_sqlite_lock_wait(timeout_s)
        if self.state.sqlite_lock_wait_s >= self.lock.timeout_s:
            self.lock.report_event(LockEvent.CONFLICT_LOCAL_FILE)
            self._abort_and_raise(conflicts.local_file_locked(self.state.sqlite_lock_wait_s))
        return False

    def renew_snapshot(self, wait: Callable[[], object]) -> None:
        """Call `wait` to wait for newer data, then move the transaction to a new snapshot."""
        # Holding SQLite's write lock would block the applier. A transaction that has only read
        # keeps its snapshot in case the wait fails.
        if self.local.state is LocalState.WRITING or not self.state.history.count:
            self.close_local()
        wait()
        self.close_local()

    def sync_schema(self, *, needs_lock: bool) -> None:
        """Ensure that `local.spec()` matches the schema that the next query will see."""
        self.prepare(needs_lock=needs_lock)
        while self.local.state is LocalState.READING and not self.local.capture.is_current:
            self.close_local()
            self.prepare()

    # -- Ending a transaction ---------------------------------------------------------------------

    def _abort_and_raise(self, error: ReplicationError) -> NoReturn:
        self.abort(error)
        raise error

    def abort(self, error: ReplicationError) -> None:
        """Undo the transaction, and make its later statements raise `error`."""
        self.state.abort(error)
        self.roll_back_and_unlock()

    def roll_back_and_unlock(self) -> None:
        """Roll back locally and release all locks. The transaction must be ending or aborted."""
        try:
            self._record_reader()
            self.local.close()
        finally:
            self.lock.release_all()


def _row_locked_error(row: LockedRow) -> OperationalError:
    return OperationalError(
        f"Could not lock {row_name(row.table, row.key)}, because it is locked by another "
        "transaction and the query uses nowait=True."
    )
