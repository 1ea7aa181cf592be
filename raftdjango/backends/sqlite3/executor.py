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

import copy
import sqlite3
import time
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from django.db import OperationalError

from raftdjango.backends.sqlite3 import conflicts, size_checks
from raftdjango.backends.sqlite3.capture.journal import changed_rows
from raftdjango.backends.sqlite3.capture.packing import Packer, PackingFailed
from raftdjango.backends.sqlite3.cursor import BlindResult
from raftdjango.backends.sqlite3.history import History, StatementResult
from raftdjango.backends.sqlite3.keys import KeyTracker
from raftdjango.backends.sqlite3.local_transaction import Interrupted, LocalState
from raftdjango.backends.sqlite3.modes import DEFERRED, Mode
from raftdjango.backends.sqlite3.planner import Planner
from raftdjango.backends.sqlite3.replay import replay
from raftdjango.backends.sqlite3.writes import execute_write
from raftdjango.entries import WaitPolicy
from raftdjango.exceptions import ClusterUnavailable, ReplicationError, TransactionTooLarge
from raftdjango.sql.classify import SAVEPOINT_KINDS, WRITE_KINDS, StatementKind
from raftdjango.sql.row_names import row_name
from raftdjango.wire.application_pb2 import LockEvent

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction, Snapshot
    from raftdjango.backends.sqlite3.planner import BlindPlan
    from raftdjango.backends.sqlite3.proposer import Proposer
    from raftdjango.backends.sqlite3.write_lock import WriteLock
    from raftdjango.entries import LockedRow
    from raftdjango.exceptions import TransactionConflict

SQLITE_LOCK_TIMEOUT_S = 1.0
"""Time to wait for SQLite's own write lock before yielding the cluster's write lock."""


@dataclass(slots=True)
class TransactionState:
    """The mutable state of a single transaction."""

    mode: Mode
    keys: KeyTracker
    lock_at_next_query: bool
    """Whether the next query acquires the write lock. Queries after a yield don't acquire it."""
    history: History = field(default_factory=History)
    is_caught_up: bool = False
    """Whether the local transaction has executed the whole history. See `Executor.catch_up`."""
    blind_plan: BlindPlan | None = None
    """The pending blind write, if it is the transaction's only statement. Cleared on replay."""
    autocommit_statement: UserStatement | None = None
    """The only statement of an autocommit transaction. Its result is returned after the commit."""
    error_after_commit: sqlite3.Error | None = None
    """The error from an autocommit statement. It is raised after partial changes are committed."""
    is_ending: bool = False
    """Whether a commit or rollback has begun. Once set, no new commit may be started."""
    had_outage: bool = False
    """Whether the transaction ran without the write lock because of a leader or raftnode outage."""
    was_sent_in_chunks: bool = False
    """Whether the transaction has been proposed in chunks.

    If so, a retry proposes the transaction as a single entry while holding the write lock.
    """
    sqlite_lock_wait_s: float = 0.0
    """Total time spent waiting for another connection to release SQLite's own write lock."""


class Executor:
    """Executes the transactions of one connection sequentially."""

    def __init__(self, local: LocalTransaction, lock: WriteLock, proposer: Proposer) -> None:
        self.local = local
        self.lock = lock
        self.proposer = proposer
        self.planner = Planner(local, proposer)
        self.packer = Packer(local.capture, lambda: proposer.client)
        self.abort_error: ReplicationError | None = None
        """The error that aborted the transaction. Statements re-raise this error until rollback."""
        self.rejects_writes = False
        """Whether writes are rejected.

        This prevents signal handlers from writing during lock acquisition, a replay or a commit.
        """
        self.start(Mode())

    def start(self, mode: Mode) -> TransactionState:
        """Discard the state of the previous transaction, and return the new transaction's state."""
        self.state = TransactionState(
            mode, KeyTracker(self.local), lock_at_next_query=mode.name != DEFERRED
        )
        return self.state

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
            self._prepare_statement(kind, for_update)
            hold = self.lock.hold
            locked_tables: frozenset[str] = frozenset()
            if hold and kind is StatementKind.WRITE and not has_waited:
                locked_tables = hold.locked_tables
            journal_start = self.local.capture.length() if locked_tables else 0
            if not self._try_execute_locally(statement):
                continue
            # If the statement changed rows that another transaction has locked, wait for those
            # locks and re-execute the statement before the application sees the row count. To avoid
            # starvation, a statement waits only once.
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
        self.state.history.has_writes = True
        self.state.blind_plan = plan

    def _defer_savepoint(self, statement: UserStatement) -> bool:
        """Defer a savepoint statement until the pending replay, to avoid acquiring a lock now.

        Return False if no replay is pending or if the savepoint is unknown.
        """
        state = self.state
        if state.is_caught_up or not self.track_savepoint(statement.kind, statement.parsed.name):
            return False
        state.history.add(statement.step(StatementResult(None)))
        return True

    def _prepare_statement(self, kind: StatementKind, for_update: WaitPolicy | None) -> None:
        state = self.state
        if kind in SAVEPOINT_KINDS and state.is_caught_up:
            return
        may_lock = for_update in (
            None,
            WaitPolicy.WAIT,
        )  # `skip_locked` and `nowait` only lock rows.
        self.prepare(
            writes=kind in WRITE_KINDS, needs_lock=for_update is WaitPolicy.WAIT, may_lock=may_lock
        )
        if may_lock:
            state.lock_at_next_query = False

    def _try_execute_locally(self, statement: UserStatement) -> bool:
        """Run a statement. Return False if it was interrupted to yield the write lock."""
        try:
            self.execute_locally(statement)
        except Interrupted:
            self._yield_after_interrupt()
            return False
        except Exception as error:
            if not isinstance(error, ReplicationError):
                self.record(statement, error)
            raise
        return True

    def _lock_changed_rows(self, journal_start: int, tables: frozenset[str]) -> bool:
        """Lock the changed rows. Return False if the statement must be executed again."""
        if not tables:
            return True
        rows = changed_rows(self.local.capture, journal_start, tables)
        return self.lock_rows(rows, WaitPolicy.WAIT) is not None

    def execute_locally(self, statement: UserStatement) -> None:
        """Run a statement in the local transaction, either for the first time or in a replay."""
        kind = statement.kind
        if kind in WRITE_KINDS:
            history = self.state.history
            history.has_writes = True
            if kind is StatementKind.SCHEMA or statement.as_statement:
                history.changes_schema = True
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
            size_checks.check_insert_select_size(statement, self.local, bytes_max)
            self.packer.run(partial(execute_write, self.local, statement, self.planner))
        except TransactionTooLarge as error:
            self._abort(error)
        except PackingFailed as failure:
            cause = failure.cause
            if isinstance(cause, ReplicationError):
                self.roll_back_and_unlock(cause)
            else:
                self.roll_back_and_unlock(conflicts.packing_failed(cause))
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
            self.lock.hold.has_progressed = True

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
        self.rejects_writes = True
        while True:
            try:
                self._ensure_lock(is_required=writes or needs_lock, may_lock=may_lock)
                if writes and not self.lock.begin_writing():
                    continue
                must_upgrade = writes and self.local.state is not LocalState.WRITING
                if must_upgrade or not state.is_caught_up:
                    self.catch_up(writes=writes)
            except Interrupted:
                self._yield_after_interrupt()
            else:
                self.rejects_writes = state.is_ending
                return

    def _ensure_lock(self, *, is_required: bool, may_lock: bool) -> None:
        """Yield the write lock if a yield was requested, then acquire the lock if it is needed."""
        if self.lock.must_yield():
            self.yield_lock()
        if self.lock.hold is not None:
            return
        if is_required or (may_lock and self.state.lock_at_next_query):
            self.wait_for_lock(optional=not is_required)

    def wait_for_lock(self, *, optional: bool) -> None:
        """Acquire the write lock. On failure, abort the transaction unless `optional` is set."""
        try:
            if self.lock.acquire(self.state.mode, optional=optional):
                self.close_local()
            else:
                self.state.had_outage = True
        except ClusterUnavailable as error:
            if not optional:
                self._abort(error)

    def yield_lock(self) -> None:
        """Release the write lock. A transaction that has only read keeps its snapshot."""
        try:
            if self.local.state is LocalState.WRITING:
                self.close_local()
            self.reserve_keys()
        finally:
            self.lock.release_write_lock()

    def reserve_keys(self) -> None:
        """Lease the primary keys that the transaction has used, if it still holds the lock."""
        hold = self.lock.hold
        if hold is None:
            return
        if hold.is_lost:
            self.state.had_outage = True
        elif self.state.autocommit_statement is None:
            self.state.keys.reserve(self.proposer, hold.token)

    def _yield_after_interrupt(self) -> None:
        hold = self.lock.hold
        if hold and not hold.has_progressed:
            limit_s = hold.limits.total_s
            # The statement did not finish within the full time limit, so a retry would not help.
            if time.monotonic() - hold.granted_at >= limit_s:
                self.lock.report_event(LockEvent.CONFLICT_TOO_LONG)
                self._abort(conflicts.held_too_long(limit_s))
        self.yield_lock()

    def lock_rows(self, rows: list[LockedRow], wait_policy: WaitPolicy) -> list[LockedRow] | None:
        """Lock rows, and return the rows that other transactions have already locked.

        Return None if the rows may have changed since they were read.
        """
        lock = self.lock
        is_writing = self.local.state is LocalState.WRITING
        # Never wait for rows while holding the write lock, because the transaction that has locked
        # the rows needs the write lock to finish.
        initial_policy = wait_policy
        if lock.hold is not None and wait_policy is WaitPolicy.WAIT:
            initial_policy = WaitPolicy.NOWAIT
        log_index, unavailable_rows = lock.acquire_rows(rows, initial_policy, at_once=is_writing)
        if unavailable_rows:
            if wait_policy is WaitPolicy.NOWAIT:
                raise _row_locked_error(unavailable_rows[0])
            if wait_policy is WaitPolicy.WAIT:
                self.yield_lock()
                lock.acquire_rows(rows, WaitPolicy.WAIT, at_once=True)
                return None
        if log_index and not is_writing and log_index > self.local.snapshot().index:
            self.close_local()
            return unavailable_rows or None
        return unavailable_rows

    # -- The local transaction and replay ---------------------------------------------------------

    def close_local(self) -> None:
        """Roll back the local transaction. A later replay can restore the transaction's state."""
        state = self.state
        history = state.history
        local_state = self.local.state
        if state.is_caught_up:
            if local_state is LocalState.WRITING:
                state.keys.record_used_keys()
            elif local_state is LocalState.READING and history.count and not history.snapshot.index:
                # The snapshot is only recorded in advance if `catch_up` opened the transaction.
                history.snapshot = self.local.snapshot()
        state.is_caught_up = False
        self.local.close()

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
        if state.autocommit_statement is not None:
            try:
                state.error_after_commit = None
                self.execute_locally(state.autocommit_statement)
            except sqlite3.Error as error:
                state.error_after_commit = error
        state.history.snapshot = snapshot
        state.is_caught_up = True

    def _open_local(self, *, writes: bool) -> Snapshot:
        """Roll back the local transaction, begin a new transaction, and return its snapshot."""
        self.close_local()
        self.state.blind_plan = None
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
            had_outage = state.had_outage
            conflicts.add_advice(conflict, state.mode, snapshot.index, had_outage=had_outage)
            self.lock.report_event(conflicts.lock_event(state.mode, had_outage=had_outage))
            self._abort(conflict)

    def _begin_write(self) -> bool:
        timeout_s = SQLITE_LOCK_TIMEOUT_S if self.lock.hold else self.lock.timeout_s
        if self.local.begin_write(timeout_s):
            return True
        self.state.sqlite_lock_wait_s += timeout_s
        if self.state.sqlite_lock_wait_s >= self.lock.timeout_s:
            self.lock.report_event(LockEvent.CONFLICT_LOCAL_FILE)
            self._abort(conflicts.local_file_locked(self.state.sqlite_lock_wait_s))
        return False

    def renew_snapshot(self, wait: Callable[[], object]) -> None:
        """Call `wait` to wait for newer data, then move the transaction to a new snapshot."""
        if self.local.state is LocalState.WRITING:
            self.close_local()  # Holding SQLite's write lock would block the applier.
        wait()
        self.close_local()

    def sync_schema(self, *, needs_lock: bool) -> None:
        """Ensure that `local.spec()` matches the schema that the next query will see."""
        self.prepare(needs_lock=needs_lock)
        while self.local.state is LocalState.READING and not self.local.capture.is_current:
            self.close_local()
            self.prepare()

    # -- Ending a transaction ---------------------------------------------------------------------

    def _abort(self, error: ReplicationError) -> NoReturn:
        self.roll_back_and_unlock(error)
        raise error

    def roll_back_and_unlock(self, error: ReplicationError | None) -> None:
        """Roll back and release all locks. If `error` is given, mark the transaction as aborted."""
        self.abort_error = error
        self.state.is_caught_up = False
        try:
            self.local.close()
        finally:
            self.lock.release_all()

    def raise_if_aborted(self) -> None:
        if self.abort_error is not None:
            raise copy.copy(self.abort_error) from self.abort_error.__cause__


def _row_locked_error(row: LockedRow) -> OperationalError:
    return OperationalError(
        f"Could not lock {row_name(row.table, row.key)}, because it is locked by another "
        "transaction and the query uses nowait=True."
    )
