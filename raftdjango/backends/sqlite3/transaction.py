"""A connection's transaction, from its beginning to its commit.

1. **Begin.** The worker opens a local SQLite transaction. The mode says when it takes the write
   lock.
2. **Plan.** The `Planner` says how a write travels: as its captured rows, unexecuted, or as SQL.
3. **Execute.** The `Executor` waits for the cluster's write lock, and runs the statement in the
   local transaction. If the transaction has read without the lock, or has lost it, a replay comes
   first.
4. **Commit.** The `Committer` rolls the local transaction back and proposes what it has written,
   which releases the lock.

A write outside of transactions is a short transaction of its own, unless it is sent unexecuted.

Two things can break into these steps. The watchdog's thread has an idle transaction yield the lock;
a mutex keeps it out while the connection's own thread is here. And a signal handler can raise an
exception, or use the connection, between any two lines.
"""

from __future__ import annotations

import functools
import sqlite3
import threading
import time
import weakref
from typing import TYPE_CHECKING, Concatenate, ParamSpec, TypeVar

from django.db import OperationalError

from raftdjango.backends.sqlite3 import conflicts, modes, size_checks, unsupported
from raftdjango.backends.sqlite3.local_transaction import LocalState
from raftdjango.client import INTERRUPTED
from raftdjango.entries import Wanted
from raftdjango.sql.classify import SAVEPOINTS, Kind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.backends.sqlite3.committer import Committer
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.executor import Progress
    from raftdjango.backends.sqlite3.history import StatementAnswer
    from raftdjango.backends.sqlite3.keys import ReturnedKeys
    from raftdjango.backends.sqlite3.write_lock import LockHold
    from raftdjango.entries import LockedRow

P = ParamSpec("P")
R = TypeVar("R")


def _without_watchdog(
    method: Callable[Concatenate[Transaction, P], R],
) -> Callable[Concatenate[Transaction, P], R]:
    """Keep the watchdog out while the connection's own thread is in the method.

    However the method ends, restore `refuses_writes` and restart the clock of idle time.
    """

    @functools.wraps(method)
    def guarded(self: Transaction, /, *args: P.args, **kwargs: P.kwargs) -> R:
        with self._mutex:
            refused_before = self.executor.refuses_writes
            try:
                return method(self, *args, **kwargs)
            finally:
                self.executor.refuses_writes, self._idle_since = refused_before, time.monotonic()

    return guarded


class Transaction:
    """Runs the transactions of one connection, one after the other."""

    def __init__(self, committer: Committer) -> None:
        self.committer, self.executor = committer, committer.executor
        self.django, self.freshness = committer.django, committer.freshness
        self.local = self.executor.local
        self.lock = lock = self.executor.lock
        weak = weakref.proxy(self)  # The watchdog must not keep a finished thread's connection.
        lock.ask_to_yield = lambda hold, idle_s: weak.yield_lock(hold, idle_s=idle_s)
        lock.idle_s = lambda: weak.idle_s
        self.is_open = False
        self.for_update: Wanted | None = None
        """The compiler sets this while it executes a query with `select_for_update()`."""
        self._mutex = threading.RLock()
        self._idle_since = 0.0
        self._is_forgotten = False

    @property
    def progress(self) -> Progress:
        return self.executor.progress

    @property
    def takes_locks(self) -> bool:
        return self.committer.takes_locks

    # -- begin, execute, commit -------------------------------------------------------------------

    @_without_watchdog
    def begin(self, mode_name: str | None = None) -> None:
        """Begin a transaction, in the mode that its BEGIN names unless the project chose one."""
        if self.is_open:
            self.roll_back()
        self.freshness.before_transaction()
        progress, self.is_open = self.executor.start(self.django.next_mode(mode_name)), True
        try:
            if progress.mode.name == modes.IMMEDIATE:
                progress.met_outage = not self.lock.take(progress.mode, optional=True)
                progress.lock_at_next_query = not progress.met_outage
            self.local.open_to_read()
            progress.is_caught_up = True
        except BaseException:
            self.roll_back()
            raise

    def _ensure_begun(self) -> None:
        """Begin a transaction with its first statement, as SQLite does when autocommit is off."""
        self.executor.raise_if_aborted()
        if not self.is_open or self.executor.progress.is_ending:
            self.begin()

    @_without_watchdog
    def execute(self, statement: UserStatement) -> None:
        """Execute one of the project's statements."""
        django, kind = self.django, statement.kind
        statement.as_statement = django.writes_as_statements
        if self.executor.refuses_writes:  # Only a signal handler gets here.
            if kind is not Kind.READ:
                raise OperationalError(INTERRUPTED)
            self.local.run(statement.run)
            return
        if self.is_open and django.wrapper.autocommit and not django.is_beginning:
            self.roll_back()  # A signal handler's exception has broken off a begin or an end.
        if self.executor.aborted is not None:
            # If a SAVEPOINT failed with autocommit off, Django would stay in `atomic()` for ever.
            if kind is not Kind.SAVEPOINT:
                self.executor.raise_if_aborted()
            return
        self.committer.settle(kind)
        if django.is_beginning and statement.parsed.keyword == "BEGIN":
            self.begin(statement.parsed.name)
            return
        local = self.local
        if kind is not Kind.READ and kind is not Kind.WRITE:
            unsupported.check_replicable(statement, django, in_transaction=self.is_open)
            may_wait = local.state is not LocalState.WRITING  # A writer keeps the applier waiting.
            unsupported.check_triggers_supported(
                statement, self.executor.proposer, may_wait=may_wait
            )
        try:
            self._dispatch(statement)
        except (sqlite3.Error, MemoryError) as error:
            if local.state is not LocalState.IDLE and not local.connection.in_transaction:
                self.executor.end_with(conflicts.rolled_back(error))
            raise

    def _dispatch(self, statement: UserStatement) -> None:
        kind = statement.kind
        if kind is Kind.PRAGMA and not self.is_open:
            self.local.run(statement.run)
        elif kind is Kind.PRAGMA or kind in SAVEPOINTS or not self.committer.in_autocommit:
            self._ensure_begun()
            if kind is Kind.READ:
                self.freshness.inside_transaction(self.committer.renew)
            self.committer.execute(statement, self.for_update)
        elif kind is Kind.READ:
            self.freshness.before_statement()
            self.local.run(statement.run)
        else:
            self._write_in_autocommit(statement)

    def _write_in_autocommit(self, statement: UserStatement) -> None:
        """Have the committer write at once, or else commit a transaction of this one statement."""
        bytes_max = self.executor.proposer.client.transaction_bytes_max
        size_checks.check_value_sizes(statement, self.local, bytes_max)
        if self.committer.write_alone(statement):
            return
        progress = self.executor.start(self.django.next_mode(None))
        progress.autocommit_statement, progress.history.writes, self.is_open = statement, True, True
        self.commit()
        if progress.error_after_commit is not None:
            raise progress.error_after_commit

    @_without_watchdog
    def commit(self) -> None:
        """Commit the transaction. Afterwards it is over, whether the commit has failed or not."""
        self.executor.raise_if_aborted()
        progress, self.executor.refuses_writes = self.progress, True
        is_due = self.is_open and progress.history.writes and not progress.is_ending
        progress.is_ending = True
        try:
            if is_due:
                self.committer.commit()
        finally:
            self.roll_back()

    @_without_watchdog
    def roll_back(self) -> None:
        """End the transaction, and forget the error that has aborted it."""
        self.executor.refuses_writes = self.progress.is_ending = True
        if not self._is_forgotten:  # A signal handler may have closed the connection.
            self.executor.end_with(None)
        self.is_open, self.executor.aborted = False, None
        self.executor.start(modes.Mode())
        self.committer.forget()

    def forget(self, *, in_child: bool = False) -> None:
        """Reset the transaction's state without executing any SQL.

        The connection is being closed or, with `in_child`, was inherited by a forked process.
        """
        if in_child:
            self._mutex = threading.RLock()
            self.lock.forget()
        with self._mutex:
            self._is_forgotten, self.is_open, self.executor.aborted = True, False, None
            self.local.state = LocalState.IDLE
            self.lock.forget()
        self.committer.forget()

    # -- yielding the write lock ------------------------------------------------------------------

    @property
    def idle_s(self) -> float:
        """For how long the project's code has executed no statement. For the watchdog's thread."""
        if not self._mutex.acquire(blocking=False):
            return 0.0
        self._mutex.release()
        return time.monotonic() - self._idle_since

    def yield_lock(self, hold: LockHold | None = None, *, idle_s: float | None = None) -> None:
        """Give the write lock up at once, or only after `idle_s` without a statement.

        Any thread may call this. If the connection's own thread is busy, that one yields.
        """
        hold = hold or self.lock.hold
        if hold is None or hold is not self.lock.hold:
            return
        if idle_s is None:
            hold.is_over = True
            self.local.interrupt()
        if self._mutex.acquire(blocking=False):
            try:
                is_idle = time.monotonic() - self._idle_since >= (idle_s or 0)
                if hold is self.lock.hold and is_idle:
                    hold.was_idle = idle_s is not None
                    self.executor.yield_lock()
            finally:
                self._mutex.release()

    # -- for the compilers and for named locks ----------------------------------------------------

    @_without_watchdog
    def take_lock(self) -> None:
        """Take the write lock now, whatever the mode is."""
        self._ensure_begun()
        if self.takes_locks:
            self.executor.prepare(needs_lock=True)

    @_without_watchdog
    def lock_rows(
        self, rows: Iterable[LockedRow], wanted: Wanted, answer: StatementAnswer
    ) -> list[LockedRow] | None:
        """Lock the rows that a query has given as this answer.

        Return one of three things:

        * An empty list: all rows are locked.
        * The rows that were refused because others have them, for `skip_locked`.
        * None: the rows may have changed since the query has read them.

        In the last two cases the history forgets the query, and the caller executes it again.
        """
        refused = None
        try:
            if self.progress.is_caught_up:
                refused = self.executor.lock_rows(list(rows), wanted)
        finally:
            if refused != []:
                self.progress.history.forget(answer)
        return refused

    @_without_watchdog
    def keeping_keys(self, insert: Callable[[], R], returned: Callable[[R], ReturnedKeys]) -> R:
        """Call `insert`, and have a replay give the keys that it returned as parameters.

        SQLite would not choose the same keys again once another transaction has used larger ones.
        """
        result = insert()
        if self.lock.hold is not None:
            keys, progress = returned(result), self.progress
            progress.history.rewrite(keys.sql, functools.partial(progress.keys.pin, keys))
        return result

    @_without_watchdog
    def follow_schema(self) -> None:
        """Have `local.spec()` describe the tables as the next query will find them."""
        self._ensure_begun()
        self.executor.follow_schema(needs_lock=self.for_update is Wanted.WAIT)
