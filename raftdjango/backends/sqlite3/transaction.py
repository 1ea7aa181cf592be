"""Coordinates a connection's transaction from BEGIN to COMMIT.

1. **Begin.** The application process opens a local SQLite transaction. The transaction mode
   determines when it acquires the write lock. Before its first statement, the transaction needs a
   proof of current data, which the grant of the lock can provide (see `read_waits.py`).
2. **Plan.** The `Planner` decides how to replicate each write: as captured rows, as a blind write,
   or as SQL. The `StatementRouter` passes everything except blind writes to the next step.
3. **Execute.** The `Executor` waits for the cluster's write lock and runs the statement in the
   local transaction. If the transaction has read without the lock or has lost the lock, it is
   replayed first.
4. **Commit.** The `Committer` rolls back the local transaction and proposes its changes, which
   releases the lock.

A write in autocommit mode runs as a short transaction of its own, unless it is a blind write.

The watchdog thread and signal handlers can interrupt these steps. `transaction_state.py` describes
the phases of a transaction, and the rules that make such interruptions safe.
"""

from __future__ import annotations

import functools
import sqlite3
import time
import weakref
from typing import TYPE_CHECKING, TypeVar

from django.db import OperationalError

from raftdjango.backends.node_client import INTERRUPTED
from raftdjango.backends.sqlite3 import conflicts, long_readers, modes, routing, size_checks
from raftdjango.backends.sqlite3.capture.written_tables import tables_of_current_caller
from raftdjango.backends.sqlite3.local_transaction import LocalState
from raftdjango.backends.sqlite3.transaction_state import AutocommitWrite, Phase, exclusive
from raftdjango.backends.sqlite3.voluntary_yields import VoluntaryYields
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.entries import WaitPolicy
from raftdjango.formats.sql.classify import (
    SAVEPOINT_KINDS,
    WRITE_KINDS,
    StatementKind,
    explains_pragma,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.backends.sqlite3.consistent_reads import ConsistencyTracker
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.history import HistoryStep, StatementResult
    from raftdjango.backends.sqlite3.keys import ReturnedKeys
    from raftdjango.backends.sqlite3.lock_hold import LockHold
    from raftdjango.backends.sqlite3.read_waits import ReadWaiter
    from raftdjango.backends.sqlite3.routing import StatementRouter
    from raftdjango.formats.entries import LockedRow

R = TypeVar("R")

SNAPSHOT_AGE_FACTOR = 4
"""A snapshot is released only if it is this many times older than its replay would take."""
RELEASE_FILE_IDLE_S = 2.0
"""How long a writer that blocks the local applier may be idle before it is rolled back locally."""


class Transaction:
    """Runs the transactions of one connection sequentially."""

    def __init__(
        self, router: StatementRouter, consistency: ConsistencyTracker, waiter: ReadWaiter
    ) -> None:
        self.router = router
        self.consistency = consistency
        self.waiter = waiter
        self.committer = router.committer
        self.executor = router.executor
        self.django = router.django
        self.state = self.executor.state
        self.local = self.executor.local
        self.lock = self.executor.lock
        self.yields = VoluntaryYields(router)
        # Use a weak proxy so that the watchdog does not keep an exited thread's connection alive.
        proxy = weakref.proxy(self)
        self.lock.ask_to_yield = lambda hold, idle_s: proxy.yield_lock(hold, idle_s=idle_s)
        self.lock.ask_to_release_file = lambda hold: proxy.release_file(hold)
        self.lock.idle_s = lambda: proxy.idle_s
        self.for_update: WaitPolicy | None = None
        """The wait policy of the running `select_for_update()` query. The compiler sets this."""

    @property
    def is_open(self) -> bool:
        return self.state.phase is not Phase.IDLE

    @property
    def needs_locks(self) -> bool:
        return self.router.needs_locks

    # -- Begin, execute and commit ----------------------------------------------------------------

    @exclusive
    def begin(self, mode_name: str | None = None) -> None:
        """Begin a transaction in the given mode, unless the application has overridden the mode."""
        if self.is_open:
            self.roll_back()
        long_readers.wait_for_drain(self.lock.alias)
        self.consistency.before_transaction()
        state = self.state
        mode = self.django.next_mode(mode_name)
        try:
            state.begin(mode)
            state.start_preparing()
            self._prepare_triggers()
            if mode.name == modes.IMMEDIATE:
                self._try_to_lock_at_begin()
            self.local.begin_read()
            state.resume(snapshot=None)
            state.finish_preparing()
        except BaseException:
            self.roll_back()
            raise

    def _try_to_lock_at_begin(self) -> None:
        acquire = functools.partial(self.lock.acquire, self.state.mode, optional=True)
        if self._must_wait():
            self._wait(functools.partial(acquire, for_proof=True), is_write=True)
        if self.lock.hold is None and not acquire():
            self.state.record_outage()
            self.state.stop_locking_for_queries()

    def _prepare_triggers(self) -> None:
        """Create the triggers that the transaction is likely to need, before it takes the lock."""
        if not self.local.connection.in_transaction:
            # Every schema change drops the triggers, so a migration would gain nothing.
            is_migrating = self.local.is_migrating
            tables = [] if is_migrating else tables_of_current_caller(self.django.alias)
            self.local.capture.prepare_triggers(tables)

    def _ensure_begun(self) -> None:
        """Begin a transaction implicitly, as `sqlite3` does when autocommit is disabled."""
        if self.state.phase is not Phase.ACTIVE:
            self.state.raise_if_aborted()
            self.begin()

    @exclusive
    def execute(self, statement: UserStatement) -> None:
        """Execute a statement on behalf of the application."""
        django = self.django
        kind = statement.kind
        state = self.state
        statement.as_statement = django.writes_as_statements
        if state.rejects_writes:  # Only a signal handler can reach this branch.
            if kind is not StatementKind.READ:
                raise OperationalError(INTERRUPTED)
            self.local.run(statement.run)
            return
        if state.phase is not Phase.IDLE and django.wrapper.autocommit and not django.is_beginning:
            # A signal handler raised an exception during a BEGIN, COMMIT or ROLLBACK.
            self.roll_back()
        if state.phase is Phase.ABORTED:
            # SAVEPOINT must not fail. If it failed with autocommit disabled, Django would never
            # exit the `atomic()` block.
            if kind is not StatementKind.SAVEPOINT:
                state.raise_if_aborted()
            return
        self.router.commit_pending_block(kind)
        if django.is_beginning and statement.parsed.keyword == "BEGIN":
            self.begin(statement.parsed.name)
        else:
            self._check_and_dispatch(statement)

    def _check_and_dispatch(self, statement: UserStatement) -> None:
        """Execute a statement if it is supported. Abort the transaction if SQLite rolls it back."""
        local = self.local
        if statement.kind is StatementKind.PRAGMA and statement.parsed.name == "query_only":
            # The setting outlasts the transaction, so a replay must not repeat the statement.
            local.run_query_only_pragma(statement.run)
            return
        self._check(statement)
        try:
            self._dispatch(statement)
        except (sqlite3.Error, MemoryError) as error:
            if local.state is not LocalState.IDLE and not local.connection.in_transaction:
                self.executor.abort(conflicts.rolled_back(error))
            raise

    def _check(self, statement: UserStatement) -> None:
        """Raise an exception if the statement is unsupported, or is a write that is not allowed."""
        local = self.local
        kind = statement.kind
        if kind in WRITE_KINDS:
            local.check_writable()
            self.django.record_write_attempt(statement.sql)
        if kind is not StatementKind.READ and kind is not StatementKind.WRITE:
            routing.check_replicable(statement, self.django, in_transaction=self.is_open)
            # Waiting during a write would block the applier.
            may_wait = local.state is not LocalState.WRITING
            routing.check_triggers_supported(statement, self.executor.proposer, may_wait=may_wait)

    def _dispatch(self, statement: UserStatement) -> None:
        kind = statement.kind
        if statement.parsed.keyword == "EXPLAIN" and not explains_pragma(statement.sql):
            self._explain(statement)
        elif kind is StatementKind.PRAGMA and not self.is_open:
            self.local.run(statement.run)
        elif (
            kind is StatementKind.PRAGMA or kind in SAVEPOINT_KINDS or not self.router.in_autocommit
        ):
            self._ensure_begun()
            self._before_statement_in_transaction(kind)
            self.router.execute(statement, self.for_update)
        elif kind is StatementKind.READ:
            self.consistency.before_statement()
            self.waiter.wait()
            self.local.run(statement.run)
        else:
            self._write_in_autocommit(statement)

    def _before_statement_in_transaction(self, kind: StatementKind) -> None:
        """Move the open transaction to a newer snapshot if its next statement requires that."""
        if kind is StatementKind.READ:
            self.consistency.inside_transaction(self.router.renew_snapshot)
        if kind in WRITE_KINDS:
            self._wait_before_required_lock(self._lock_for_write)
        elif kind not in SAVEPOINT_KINDS:
            self._wait_before_read(self._lock_for_query if self.needs_locks else None)

    def _lock_for_query(self) -> None:
        self.executor.lock_for_proof(needs_lock=False, for_update=self.for_update)

    def _lock_for_write(self) -> None:
        self.executor.lock_for_proof(needs_lock=True)

    def _must_wait(self) -> bool:
        """Return whether the open transaction needs a proof of current data, and has none yet."""
        if self.state.has_proof:
            return False
        if self.waiter.is_settled:
            self._record_proof()
            return False
        return self.waiter.is_required

    def _wait(self, request_lock: Callable[[], object] | None, *, is_write: bool = False) -> None:
        self.waiter.wait(request_lock, is_write=is_write)
        self._record_proof()

    def _record_proof(self) -> None:
        if self.needs_locks:  # A `TestCase` has one transaction for many requests.
            self.state.record_proof()

    def _wait_before_read(self, request_lock: Callable[[], object] | None = None) -> None:
        """Wait for a proof. If earlier statements have run without one, they are replayed."""
        if self._must_wait():
            self.router.renew_snapshot(functools.partial(self._wait, request_lock))

    def _wait_before_required_lock(self, request_lock: Callable[[], object]) -> None:
        """Wait before a statement that needs a lock. Abort the transaction if that fails."""
        if self.needs_locks and self._must_wait():
            try:
                self.router.renew_snapshot(
                    functools.partial(self._wait, request_lock, is_write=True)
                )
            except ClusterUnavailable as error:
                self.executor.abort(error)
                raise

    @exclusive
    def before_direct_query(self) -> None:
        """Wait as a query would, before a read that bypasses `execute()` and takes no lock."""
        self.consistency.before_statement()
        if not self.is_open:
            self.waiter.wait()
        elif not self.state.rejects_writes:
            self._wait_before_read()

    def _explain(self, statement: UserStatement) -> None:
        """Run an EXPLAIN statement without making it part of the transaction.

        Profilers such as django-silk explain every query, including writes. A plan reads no rows,
        so it needs no lock, and a different plan in a replay must not cause a conflict.
        """
        state = self.state
        if self.router.in_autocommit:
            self.consistency.before_statement()
        elif state.is_suspended and state.history.changes_schema:
            self.executor.prepare()  # The statement may refer to the transaction's new tables.
        state.start_preparing()  # A signal handler must not write while the guard is relaxed.
        self.local.capture.explain_for_application(statement.run)

    def _write_in_autocommit(self, statement: UserStatement) -> None:
        """Commit a write directly if possible, or else as a single-statement transaction."""
        bytes_max = self.executor.proposer.client.transaction_bytes_max
        size_checks.check_value_sizes(statement, self.local, bytes_max)
        if self.router.try_autocommit_write(statement):
            return
        self.state.start_preparing()
        self._prepare_triggers()
        write = AutocommitWrite(statement)
        self.state.begin(self.django.next_mode(None), write)
        self.commit()
        if write.error is not None:
            raise write.error

    @exclusive
    def commit(self) -> None:
        """Commit the transaction. The transaction ends even if the commit fails."""
        self.state.raise_if_aborted()
        try:
            if self.state.start_commit():
                self.committer.commit()
            elif self.state.is_detached and self.state.history.has_writes:
                raise OperationalError(
                    "The transaction was rolled back, because a signal handler closed the database "
                    "connection before the commit. Run the transaction again."
                )
        finally:
            self.roll_back()

    @exclusive
    def roll_back(self) -> None:
        """Roll back the transaction, and clear any error that aborted it."""
        self.state.start_rollback()
        if self.state.is_detached:
            # A signal handler closed the connection, possibly before the lock was requested.
            self.lock.release_all()
        else:
            self.executor.roll_back_and_unlock()
        self.state.finish()
        self.router.forget()
        long_readers.unwatch(self)

    def forget(self, *, in_child: bool = False) -> None:
        """Reset the transaction's state without executing any SQL.

        Call this when the connection is closed, or with `in_child=True` in a forked child.
        """
        if in_child:
            self.state.after_fork()
            self.lock.forget()
        with self.state.mutex:
            self.state.detach()
            self.local.state = LocalState.IDLE
            self.lock.forget()
        self.router.forget()
        long_readers.unwatch(self)

    # -- Yielding the write lock ------------------------------------------------------------------

    @property
    def idle_s(self) -> float:
        """The time since the last statement finished, or 0 while a statement is running."""
        if not self.state.mutex.acquire(blocking=False):
            return 0.0
        self.state.mutex.release()
        return time.monotonic() - self.state.idle_since

    def yield_lock(self, hold: LockHold | None = None, *, idle_s: float | None = None) -> None:
        """Yield the write lock if the transaction has been idle for `idle_s` seconds.

        If `idle_s` is None, yield unconditionally. In that case, if the connection's own thread is
        busy, it yields the lock at its next opportunity. Any thread may call this method.
        """
        hold = hold or self.lock.hold
        if hold is None or hold is not self.lock.hold:
            return
        if idle_s is None:
            hold.request_yield()
            self.local.interrupt()
        if self.state.mutex.acquire(blocking=False):
            try:
                is_idle = time.monotonic() - self.state.idle_since >= (idle_s or 0)
                if hold is self.lock.hold and is_idle:
                    self.executor.yield_lock(was_idle=idle_s is not None)
            finally:
                self.state.mutex.release()

    def release_file(self, hold: LockHold) -> None:
        """Let the local applier proceed while an idle writer keeps the cluster's write lock.

        The applier's entries, such as a new leader's first, change no rows, so the replay that
        follows gives the same results, unless SQLite computes random values. A migration keeps the
        file, because each renewal of its lock is such an entry, and would cost a whole replay.

        The watchdog calls this method.
        """
        state = self.state
        if self.local.is_migrating or not state.mutex.acquire(blocking=False):
            return
        try:
            is_idle = time.monotonic() - state.idle_since >= RELEASE_FILE_IDLE_S
            is_writing = state.phase is Phase.ACTIVE and self.local.state is LocalState.WRITING
            if hold is self.lock.hold and is_idle and is_writing and state.history.is_complete:
                state.record_outage()
                self.executor.close_local()
        finally:
            state.mutex.release()

    # -- Releasing the snapshot -------------------------------------------------------------------

    def offer_snapshot(self) -> None:
        """Let `long_readers.py` release the snapshot, if the transaction can do without it."""
        if self.needs_locks and self.executor.can_release_snapshot:
            long_readers.watch(self, self.lock.alias)

    def release_snapshot(self) -> None:
        """End the local transaction, so that the next statement replays. Any thread may call it."""
        state = self.state
        with long_readers.releasing:
            if not state.mutex.acquire(timeout=long_readers.POLL_INTERVAL_S):
                return
            try:
                if self._should_release_snapshot():
                    state.record_released_snapshot()
                    self.executor.close_local()
            finally:
                state.mutex.release()

    def _should_release_snapshot(self) -> bool:
        state = self.state
        return (
            state.phase is Phase.ACTIVE
            and self.local.state is LocalState.READING
            and self.lock.hold is None
            and self.executor.can_release_snapshot
            and time.monotonic() - self.local.began_at >= SNAPSHOT_AGE_FACTOR * state.statements_s
        )

    # -- Methods for the SQL compilers and named locks --------------------------------------------

    @exclusive
    def acquire_write_lock(self) -> None:
        """Acquire the write lock now, regardless of the transaction mode."""
        self._ensure_begun()
        if self.needs_locks:
            self._wait_before_required_lock(self._lock_for_write)
            self.executor.prepare(needs_lock=True)

    @exclusive
    def lock_rows(
        self, rows: Iterable[LockedRow], wait_policy: WaitPolicy, result: StatementResult
    ) -> list[LockedRow] | None:
        """Lock the rows returned by the query whose recorded result is `result`.

        Return one of the following:

        * An empty list, if all rows were locked.
        * The rows that other transactions have locked, if the query uses `skip_locked`.
        * None, if the rows may have changed since the query read them.

        In the last two cases, the query is removed from the history and must be executed again.
        """
        unavailable_rows = None
        try:
            if not self.state.is_suspended:
                unavailable_rows = self.executor.lock_rows(list(rows), wait_policy)
        finally:
            all_locked = unavailable_rows is not None and not unavailable_rows
            if not all_locked:
                self.state.history.forget(result)
        return unavailable_rows

    @exclusive
    def forget_query(self, result: StatementResult) -> None:
        """Leave the query whose recorded result is `result` out of any replay.

        The caller's later statements must be correct even if that result is outdated.
        """
        self.state.history.forget(result)

    @exclusive
    def rewrite_query(self, sql: str, rewrite: Callable[[HistoryStep], HistoryStep]) -> None:
        """Change what a replay executes in place of the latest query that contains `sql`."""
        self.state.history.rewrite(sql, rewrite)

    @exclusive
    def stop_locking_for_queries(self) -> None:
        """Let the transaction's later queries run without the write lock."""
        self.state.stop_locking_for_queries()

    @exclusive
    def insert_and_pin_keys(
        self, insert: Callable[[], R], get_keys: Callable[[R], ReturnedKeys]
    ) -> R:
        """Call `insert`, and record the assigned primary keys so that a replay reuses them.

        Otherwise, a replay would get different keys if another transaction had inserted rows.
        """
        result = insert()
        if self.lock.hold is not None:
            keys = get_keys(result)
            state = self.state
            state.history.rewrite(keys.sql, functools.partial(state.keys.pin, keys))
        return result

    @exclusive
    def sync_schema(self) -> None:
        """Ensure that `local.spec()` matches the schema that the next query will see."""
        self._ensure_begun()
        self._wait_before_required_lock(self._lock_for_query)
        self.executor.sync_schema(needs_lock=self.for_update is WaitPolicy.WAIT)
