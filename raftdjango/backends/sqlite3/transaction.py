"""A connection's transaction, from its beginning to its commit.

1. **Begin.** The worker opens a local SQLite transaction. The mode says when it takes the write
   lock.
2. **Lock.** The worker waits until the leader grants the cluster's write lock, and until this
   machine shows all earlier writes.
3. **Execute.** Statements run in the local transaction, where triggers capture the rows that they
   change. The history keeps each statement with the answer that the project's code got.
4. **Commit.** The worker rolls the local transaction back and proposes the captured rows, which
   releases the lock. The entry names its snapshot, and the appliers reject it if another write came
   in between.
5. **Replay.** A transaction that has read without the lock, or has lost it, takes the lock and
   executes its history again, without the project's code. If an answer has changed, the project's
   code gets a `TransactionConflict`.

A write outside of transactions is sent unexecuted if it can be (`autocommit.py`). Otherwise it is a
short transaction of its own.

Two things can break into these steps. The watchdog's thread has an idle transaction yield the lock;
a mutex keeps it out while the connection's own thread is here. And a signal handler can raise an
exception, or use the connection, between any two lines.
"""

from __future__ import annotations

import copy
import functools
import sqlite3
import threading
import time
import weakref
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Concatenate, NoReturn, ParamSpec, TypeVar

from django.db import OperationalError

from raftdjango.backends.sqlite3 import (
    conflicts,
    large_deletes,
    large_inserts,
    modes,
    refusals,
    size_checks,
)
from raftdjango.backends.sqlite3.autocommit import BlindWriter
from raftdjango.backends.sqlite3.capture.journal import changed_rows
from raftdjango.backends.sqlite3.capture.packing import Packer, PackingFailed
from raftdjango.backends.sqlite3.history import History, StatementAnswer
from raftdjango.backends.sqlite3.keys import Keys, ReturnedKeys
from raftdjango.backends.sqlite3.local_transaction import Interrupted, LocalState
from raftdjango.backends.sqlite3.modes import Mode
from raftdjango.backends.sqlite3.replay import replay
from raftdjango.backends.sqlite3.verdicts import CAME_FIRST, raise_verdict
from raftdjango.backends.sqlite3.writes import execute_write
from raftdjango.client import INTERRUPTED, LockedOut
from raftdjango.conf import get_settings
from raftdjango.entries import Reads, Wanted, WriteSet
from raftdjango.exceptions import (
    ClusterUnavailable,
    ReplicationError,
    TransactionConflict,
    TransactionTooLarge,
)
from raftdjango.sql.classify import SAVEPOINTS, WRITES, Kind, begin_mode, savepoint_name
from raftdjango.sql.explain import ANY_TABLE
from raftdjango.sql.row_names import row_name
from raftdjango.wire.worker_pb2 import Note

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.backends.sqlite3.capture.triggers import Journal
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.backends.sqlite3.fresh_reads import Freshness
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.backends.sqlite3.proposer import Proposer
    from raftdjango.backends.sqlite3.write_lock import LockHold, WriteLock
    from raftdjango.client import Outcome
    from raftdjango.entries import ChangeWhere, LockedRow

P = ParamSpec("P")
R = TypeVar("R")

LOCAL_WAIT_S = 1.0
"""How long a holder waits for SQLite's own write lock before it lets other machines go first."""
ATTEMPTS_MAX = 50
"""How often the worker proposes a transaction that keeps losing the write lock on its way."""


@dataclass(slots=True)
class Progress:
    """How far one transaction has come. Each transaction gets a new one."""

    mode: Mode
    keys: Keys
    lock_at_next_query: bool
    """Whether the next query takes the write lock. After a yield, queries go on without it."""
    history: History = field(default_factory=History)
    is_caught_up: bool = False
    """Whether the local transaction has executed the whole history. If not, a replay is due."""
    large_delete: ChangeWhere | None = None
    """The transaction's only statement, if that is a large DELETE whose rows were only counted."""
    autocommit_statement: UserStatement | None = None
    """The statement, if it is a transaction of its own. Its answer is given after the commit."""
    error_after_commit: sqlite3.Error | None = None
    """The error that this statement raises once the rows before the error are committed."""
    is_ending: bool = False
    """Whether commit or rollback has begun. If a signal breaks that off, no commit may follow."""
    met_outage: bool = False
    """Whether the transaction was without the lock because the leader or raftnode was away."""
    was_in_pieces: bool = False
    """Whether it was proposed in pieces. After a replay it is sent whole, under the lock."""
    local_wait_s: float = 0.0
    """How long another program has kept the transaction from writing to the local file."""


def _without_watchdog(
    method: Callable[Concatenate[Transaction, P], R],
) -> Callable[Concatenate[Transaction, P], R]:
    """Keep the watchdog out while the connection's own thread is in the method.

    However the method ends, restore `_refuses_writes` and restart the clock of idle time.
    """

    @functools.wraps(method)
    def guarded(self: Transaction, /, *args: P.args, **kwargs: P.kwargs) -> R:
        with self._mutex:
            refused_before = self._refuses_writes
            try:
                return method(self, *args, **kwargs)
            finally:
                self._refuses_writes, self._idle_since = refused_before, time.monotonic()

    return guarded


class Transaction:
    """Runs the transactions of one connection, one after the other."""

    def __init__(
        self,
        django: DjangoState,
        local: LocalTransaction,
        lock: WriteLock,
        proposer: Proposer,
        freshness: Freshness,
    ) -> None:
        self.django = django
        self.local = local
        self.lock = lock
        self.proposer = proposer
        self.freshness = freshness
        self.blind = BlindWriter(local, proposer, lock)
        self._packer = Packer(local.capture, lambda: proposer.client)
        weak = weakref.proxy(self)  # The watchdog must not keep a finished thread's connection.
        lock.ask_to_yield = lambda hold, idle_s: weak.yield_lock(hold, idle_s=idle_s)
        lock.idle_s = lambda: weak.idle_s
        self.progress = self._new_progress(Mode())
        self.is_open = False
        self.aborted: ReplicationError | None = None
        """The error that ended the transaction. Every statement raises it until the rollback."""
        self.for_update: Wanted | None = None
        """The compiler sets this while it executes a query with `select_for_update()`."""
        self._mutex = threading.RLock()
        self._idle_since = 0.0
        self._refuses_writes = False
        """Set while the worker locks, replays or commits, when a signal handler must not write."""
        self._is_forgotten = False

    @property
    def takes_locks(self) -> bool:
        """Whether other transactions may run beside this one, so that it has to take locks.

        Only the subclass in `raftdjango.testing` ever says no, here and in `pins_keys`.
        """
        return True

    @property
    def pins_keys(self) -> bool:
        """Whether an INSERT needs a parameter for its automatic key, for the sake of a replay."""
        return True

    # -- 1. begin -------------------------------------------------------------------------------

    @_without_watchdog
    def begin(self, mode_name: str | None = None) -> None:
        """Begin a transaction, in the mode that its BEGIN names unless the project chose one."""
        self.roll_back()
        self.freshness.before_transaction()
        progress = self._new_progress(self.django.next_mode(mode_name))
        self.progress, self.is_open = progress, True
        try:
            if progress.mode.name == modes.IMMEDIATE:
                progress.met_outage = not self.lock.take(progress.mode, optional=True)
                progress.lock_at_next_query = not progress.met_outage
            self.local.open_to_read()
            progress.is_caught_up = True
        except BaseException:
            self.roll_back()
            raise

    def _new_progress(self, mode: Mode) -> Progress:
        return Progress(mode, Keys(self.local), lock_at_next_query=mode.name != modes.DEFERRED)

    def _ensure_begun(self) -> None:
        """Begin a transaction with its first statement, as SQLite does when autocommit is off."""
        self._raise_if_aborted()
        if not self.is_open or self.progress.is_ending:
            self.begin()

    def begins_implicit_block(self) -> bool:
        """Return whether the next statement is the first of a `delete()` or `bulk_create()`."""
        return self.django.in_implicit_block() and not self.progress.history.count

    # -- 2. lock --------------------------------------------------------------------------------

    @_without_watchdog
    def take_lock(self) -> None:
        """Take the write lock now, whatever the mode is."""
        self._ensure_begun()
        if self.takes_locks:
            self._prepare(needs_lock=True)

    def _prepare(
        self, *, writes: bool = False, needs_lock: bool = False, may_lock: bool = False
    ) -> None:
        """Take the lock if the next statement needs it, and replay the history if that is due."""
        progress, lock = self.progress, self.lock
        writes |= progress.history.writes
        self._refuses_writes = True
        while True:
            try:
                if lock.must_yield():
                    self._yield()
                if lock.hold is None and (
                    writes or needs_lock or (may_lock and progress.lock_at_next_query)
                ):
                    self._wait_for_lock(optional=not (writes or needs_lock))
                if writes and not lock.begin_writing():
                    continue
                if not progress.is_caught_up or (
                    writes and self.local.state is not LocalState.WRITING
                ):
                    self._replay(writes=writes)
            except Interrupted:
                self._yield_in_statement()
            else:
                self._refuses_writes = progress.is_ending
                return

    def _wait_for_lock(self, *, optional: bool) -> None:
        try:
            if self.lock.take(self.progress.mode, optional=optional):
                self._close_local()
            else:
                self.progress.met_outage = True
        except ClusterUnavailable as error:
            if not optional:
                self._abort(error)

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
                    self._yield()
            finally:
                self._mutex.release()

    def _yield(self) -> None:
        """Pass the write lock on. A transaction that has only read keeps its snapshot."""
        try:
            if self.local.state is LocalState.WRITING:
                self._close_local()
            self._reserve_keys()
        finally:
            self.lock.give_back()

    def _reserve_keys(self) -> None:
        hold = self.lock.hold
        if hold is not None and hold.is_lost:
            self.progress.met_outage = True
        elif hold is not None and self.progress.autocommit_statement is None:
            self.progress.keys.reserve(self.proposer.client, hold.token)

    def _yield_in_statement(self) -> None:
        hold = self.lock.hold
        if hold and not hold.has_progressed and time.monotonic() - hold.since >= hold.limit_s:
            self.lock.note(Note.CONFLICT_TOO_LONG)
            self._abort(conflicts.too_long(hold.limit_s))
        self._yield()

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
            refused = self._lock_rows(list(rows), wanted) if self.progress.is_caught_up else None
        finally:
            if refused != []:
                self.progress.history.forget(answer)
        return refused

    def _lock_rows(self, rows: list[LockedRow], wanted: Wanted) -> list[LockedRow] | None:
        lock, is_writing = self.lock, self.local.state is LocalState.WRITING
        # A holder must not wait for rows: their holder needs the write lock to finish.
        at_first = Wanted.NOWAIT if lock.hold is not None and wanted is Wanted.WAIT else wanted
        index, refused = lock.take_rows(rows, at_first, at_once=is_writing)
        if refused and wanted is Wanted.NOWAIT:
            raise OperationalError(
                f"{row_name(refused[0].table, refused[0].key)} is taken by another transaction, and the query "
                "was not to wait for it (nowait=True)."
            )
        if refused and wanted is Wanted.WAIT:
            self._yield()
            lock.take_rows(rows, Wanted.WAIT, at_once=True)
            return None
        if index and not is_writing and index > self.local.snapshot().index:
            self._close_local()
            return refused or None
        return refused

    # -- 3. execute -----------------------------------------------------------------------------

    @_without_watchdog
    def execute(self, statement: UserStatement) -> None:
        """Execute one of the project's statements."""
        django, kind = self.django, statement.kind
        statement.as_statement = django.writes_as_statements
        if self._refuses_writes:  # Only a signal handler gets here.
            if kind is not Kind.READ:
                raise OperationalError(INTERRUPTED)
            self.local.run(statement.run)
            return
        if self.is_open and django.wrapper.autocommit and not django.is_beginning:
            self.roll_back()  # A signal handler's exception has broken off a begin or an end.
        if self.aborted is not None and kind is Kind.SAVEPOINT:
            return  # If this failed with autocommit off, Django would stay in `atomic()` for ever.
        self._raise_if_aborted()
        self._check_and_execute(statement)

    def _check_and_execute(self, statement: UserStatement) -> None:
        local, kind = self.local, statement.kind
        if self.django.is_beginning and (mode := begin_mode(statement.sql)) is not None:
            self.begin(mode)
            return
        if kind is not Kind.READ and kind is not Kind.WRITE:
            refusals.refuse_unreplicable(statement, self.django, in_transaction=self.is_open)
            may_wait = local.state is not LocalState.WRITING  # A writer keeps the applier waiting.
            refusals.refuse_early_trigger(statement, self.proposer, may_wait=may_wait)
        try:
            self._dispatch(statement)
        except (sqlite3.Error, MemoryError) as error:
            if local.state is not LocalState.IDLE and not local.connection.in_transaction:
                self._end_with(conflicts.rolled_back(error))
            raise

    def _dispatch(self, statement: UserStatement) -> None:
        kind = statement.kind
        if kind is Kind.PRAGMA and not self.is_open:
            self.local.run(statement.run)
        elif kind is Kind.PRAGMA or kind in SAVEPOINTS or not self._in_autocommit():
            self._ensure_begun()
            if kind is Kind.READ:
                self.freshness.inside_transaction(self._renew)
            self._execute_in_transaction(statement)
        elif kind is Kind.READ:
            self.freshness.before_statement()
            self.local.run(statement.run)
        else:
            self._write_in_autocommit(statement)

    def _in_autocommit(self) -> bool:
        return self.django.wrapper.autocommit

    def _write_in_autocommit(self, statement: UserStatement) -> None:
        """Send the statement unexecuted, or else commit it as a transaction of its own."""
        bytes_max = self.proposer.client.transaction_bytes_max
        size_checks.refuse_huge_value(statement, self.local, bytes_max)
        if self.blind.send(statement, self._schema_version):
            return
        progress = self.progress = self._new_progress(self.django.next_mode(None))
        progress.autocommit_statement, progress.history.writes, self.is_open = statement, True, True
        self.commit()
        if progress.error_after_commit is not None:
            raise progress.error_after_commit

    def _schema_version(self) -> int:
        return self.local.capture.follow_version(self.local.snapshot().schema_version)

    def _execute_in_transaction(self, statement: UserStatement) -> None:
        if statement.kind is not Kind.WRITE or not self._count_large_delete(statement):
            while not self._try_in_transaction(statement):
                pass

    def _try_in_transaction(self, statement: UserStatement) -> bool:
        """Execute a statement and add it to the history. Return False if it must begin again."""
        progress, kind = self.progress, statement.kind
        if (
            kind in SAVEPOINTS
            and not progress.is_caught_up
            and self._note_savepoint(kind, savepoint_name(statement.sql))
        ):
            # The replay will execute it, so it needs no lock now.
            progress.history.add(statement.step(StatementAnswer(None)))
            return True
        if kind not in SAVEPOINTS or not progress.is_caught_up:
            # Queries with `skip_locked` or `nowait` lock rows only.
            may_lock = self.for_update in (None, Wanted.WAIT)
            self._prepare(
                writes=kind in WRITES, needs_lock=self.for_update is Wanted.WAIT, may_lock=may_lock
            )
            if may_lock:
                progress.lock_at_next_query = False
        capture, hold = self.local.capture, self.lock.hold
        locked = (
            hold.locked_tables if hold and kind is Kind.WRITE and not statement.has_waited else ()
        )
        before = capture.length() if locked else 0
        try:
            self._perform(statement)
        except Interrupted:
            self._yield_in_statement()
            return False
        except ReplicationError:
            raise
        except Exception as error:
            self._remember(statement, error)
            raise
        # A writer of a locked row waits before its code learns how many rows it has changed.
        if locked and self._lock_rows(changed_rows(capture, before, locked), Wanted.WAIT) is None:
            statement.has_waited = True
            return False
        self._remember(statement)
        return True

    def _count_large_delete(self, statement: UserStatement) -> bool:
        """Answer a large `QuerySet.delete()` by counting its rows, or else return False."""
        progress = self.progress
        if not (self.begins_implicit_block() and statement.sql.startswith("DELETE")):
            return False
        self._prepare(needs_lock=True)
        self.follow_schema()
        large_delete = large_deletes.count_instead(self.local, self.blind, statement)
        if large_delete is not None:
            self._remember(statement)
            self._close_local()
            self.lock.begin_writing()
            progress.history.writes, progress.large_delete = True, large_delete
        return large_delete is not None

    def _perform(self, statement: UserStatement) -> None:
        """Run a statement in the local transaction, for the first time or in a replay."""
        kind, history = statement.kind, self.progress.history
        if kind in WRITES:
            history.writes = True
            history.changes_schema |= kind is Kind.SCHEMA or statement.as_statement
            self._write(statement)
        else:
            self.local.run(statement.run)
            if kind in SAVEPOINTS:
                self._note_savepoint(kind, savepoint_name(statement.sql))

    def _write(self, statement: UserStatement) -> None:
        """Execute a write. If that makes the transaction too large, end all of it."""
        bytes_max = self.proposer.client.transaction_bytes_max
        try:
            size_checks.refuse_huge_value(statement, self.local, bytes_max)
            size_checks.refuse_huge_select(statement, self.local, bytes_max)
            self._packer.run(lambda: execute_write(self.local, statement))
        except TransactionTooLarge as error:
            self._abort(error)
        except PackingFailed as failed:
            cause = failed.cause
            self._end_with(
                cause if isinstance(cause, ReplicationError) else conflicts.broken_off(cause)
            )
            raise cause from None

    def _note_savepoint(self, kind: Kind, name: str) -> bool:
        is_known = self.progress.history.note_savepoint(kind, name)
        if is_known and kind is Kind.ROLLBACK_TO:
            self.local.capture.undone()
        return is_known

    def _remember(self, statement: UserStatement, error: Exception | None = None) -> None:
        answer = statement.cursor.answer = statement.answer(error)
        self.progress.history.add(statement.step(answer))
        if self.lock.hold is not None:
            self.lock.hold.has_progressed = True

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

    # -- 4. commit ------------------------------------------------------------------------------

    @_without_watchdog
    def commit(self) -> None:
        """Commit the transaction. Afterwards it is over, whether the commit has failed or not."""
        self._raise_if_aborted()
        progress, attempts, self._refuses_writes = self.progress, 0, True
        is_due = self.is_open and progress.history.writes and not progress.is_ending
        progress.is_ending = True
        try:
            while is_due:
                try:
                    conflict = self._try_commit(progress)
                except LockedOut:
                    self._reserve_keys()
                    # The leader grants the write lock once the rows are free.
                    self._wait_for_lock(optional=False)
                    continue
                attempts += 1
                if conflict is None:
                    return
                # A rejected entry usually means that the lock was lost with a leader or raftnode.
                progress.met_outage = True
                self.lock.note(Note.LOST_OUTAGE)
                if attempts == ATTEMPTS_MAX:
                    raise conflict
        finally:
            self.roll_back()

    def _try_commit(self, progress: Progress) -> TransactionConflict | None:
        """Propose what the transaction has changed. Return the conflict if a replay is due."""
        self.freshness.check_file()  # In a cluster that has gone back, indexes mean other entries.
        large_delete, progress.large_delete = progress.large_delete, None
        # A large DELETE's count holds only under the lock. Otherwise a replay executes it.
        if large_delete is None or self.lock.hold is None:
            large_delete = None
            if not progress.is_caught_up:
                self._prepare()
        journal = self.local.capture.read_journal()
        if large_delete is None and self._fits_pieces(journal):
            self._close_local()
            if self.lock.hold and progress.keys.reserve(self.proposer.client, self.lock.token):
                return self._commit_in_pieces(journal)
            self._prepare()  # Without a lease of its keys, the insert is sent whole.
        write_set = self._collect(journal, large_delete)
        self._close_local()
        if self.lock.hold is not None and not progress.history.changes_schema:
            changes = write_set.operations if write_set else ()
            progress.keys.reserve_ignored(self.proposer.client, self.lock.token, changes)
        if write_set is not None:
            return self._propose(write_set)
        # No row has changed. Answers such as "no such row" are true of the whole cluster, unless
        # the leader that granted the lock had been deposed.
        self.lock.end()
        self.freshness.refresh(get_settings().commit_timeout_s)
        is_same_term = self.local.snapshot().term == progress.history.snapshot.term
        return None if is_same_term else TransactionConflict(CAME_FIRST)

    def _collect(
        self, journal: Journal, large_delete: ChangeWhere | None = None
    ) -> WriteSet | None:
        """Return the write-set of the journal or of a large DELETE, or None if no row changed."""
        changes = self._packer.operations(journal) if large_delete is None else (large_delete,)
        if not changes:
            return None
        snapshot = self.progress.history.snapshot
        return WriteSet(
            snapshot.schema_version,
            changes,
            foreign_keys_off=journal.needs_no_foreign_keys
            or not self.local.capture.foreign_keys_enabled(),
            # Safety rests on this, not on the lock: the entry is void if any write came in between.
            reads=Reads(snapshot.index, (ANY_TABLE,), ()),
        )

    def _propose(self, write_set: WriteSet) -> TransactionConflict | None:
        """Propose the write-set. That ends the transaction's locks, unless it
        raises `LockedOut`."""
        outcome = self.proposer.propose(write_set, self.lock.token, may_send_back=True)
        self.lock.forget()
        return self._conflict_of(outcome, write_set)

    def _conflict_of(self, outcome: Outcome, write_set: WriteSet) -> TransactionConflict | None:
        """Return the conflict if a replay may help, and raise any other error of the verdict."""
        try:
            raise_verdict(outcome, nothing_between=write_set.reads is not None)
        except TransactionConflict as conflict:
            return conflict
        return None

    def _fits_pieces(self, journal: Journal) -> bool:
        progress = self.progress
        statements: Any = (
            [progress.autocommit_statement]
            if progress.autocommit_statement
            else progress.history.steps
        )
        return not progress.was_in_pieces and large_inserts.fits(
            self.local, self.proposer, statements, journal
        )

    def _commit_in_pieces(self, journal: Journal) -> TransactionConflict | None:
        """Commit a large insert without the write lock, so that other writes get in between."""
        progress = self.progress
        self.lock.end()
        progress.was_in_pieces = True
        with large_inserts.staged(self.proposer, self._packer.operations(journal)) as inserts:
            write_set = WriteSet(progress.history.snapshot.schema_version, inserts)
            while True:
                try:
                    return self._propose(write_set)
                except LockedOut:
                    self.lock.take(progress.mode)

    @_without_watchdog
    def roll_back(self) -> None:
        """End the transaction, and forget the error that has aborted it."""
        self._refuses_writes = self.progress.is_ending = True
        if not self._is_forgotten:  # A signal handler may have closed the connection.
            self._end_with(None)
        self.is_open, self.aborted = False, None
        self.progress = self._new_progress(Mode())

    # -- 5. replay ------------------------------------------------------------------------------

    def _close_local(self) -> None:
        """Roll the local transaction back. A replay can bring it to the same point again."""
        progress, state = self.progress, self.local.state
        if progress.is_caught_up and state is LocalState.WRITING:
            progress.keys.note_used()
        elif progress.is_caught_up and state is LocalState.READING and progress.history.count:
            progress.history.snapshot = self.local.snapshot()
        progress.is_caught_up = False
        self.local.close()

    def _replay(self, *, writes: bool) -> None:
        """Open a local transaction on the latest snapshot, and execute the history in it."""
        progress, history, local = self.progress, self.progress.history, self.local
        self._close_local()
        progress.large_delete = None
        if not writes:
            local.capture.follow_schema()
            local.open_to_read()
        elif not self._open_to_write():
            raise Interrupted
        snapshot = local.snapshot()
        lost_keys_of = progress.keys.advance_past_leases() if writes else None
        if lost_keys_of and history.count:
            conflict: TransactionConflict | None = conflicts.key_taken(lost_keys_of)
        else:
            conflict = replay(
                history,
                local,
                snapshot,
                perform=self._perform,
                must_yield=self.lock.must_yield,
            )
        if conflict is not None:
            conflicts.add_advice(
                conflict, progress.mode, snapshot.index, met_outage=progress.met_outage
            )
            self.lock.note(conflicts.event_of(progress.mode, met_outage=progress.met_outage))
            self._abort(conflict)
        if progress.autocommit_statement is not None:
            try:
                progress.error_after_commit = None
                self._perform(progress.autocommit_statement)
            except sqlite3.Error as error:
                progress.error_after_commit = error
        history.snapshot, progress.is_caught_up = snapshot, True

    def _open_to_write(self) -> bool:
        wait_s = LOCAL_WAIT_S if self.lock.hold else self.lock.timeout_s
        if self.local.open_to_write(wait_s):
            return True
        self.progress.local_wait_s += wait_s
        if self.progress.local_wait_s >= self.lock.timeout_s:
            self.lock.note(Note.CONFLICT_LOCAL_FILE)
            self._abort(conflicts.locked_here(self.progress.local_wait_s))
        return False

    def _renew(self, wait: Callable[[], object]) -> None:
        """Have the transaction go on at the newer snapshot that `wait` waits for."""
        if self.local.state is LocalState.WRITING:
            self._close_local()  # SQLite's write lock would keep the applier waiting.
        wait()
        self._close_local()

    @_without_watchdog
    def follow_schema(self) -> None:
        """Have `local.spec()` describe the tables as the next query will find them."""
        self._ensure_begun()
        self._prepare(needs_lock=self.for_update is Wanted.WAIT)
        while self.local.state is LocalState.READING and not self.local.capture.is_current:
            self._close_local()
            self._prepare()

    # -- the end of a transaction that cannot go on ---------------------------------------------

    def _abort(self, error: ReplicationError) -> NoReturn:
        self._end_with(error)
        raise error

    def _end_with(self, error: ReplicationError | None) -> None:
        self.aborted, self.progress.is_caught_up = error, False
        try:
            self.local.close()
        finally:
            self.lock.end()

    def _raise_if_aborted(self) -> None:
        if self.aborted is not None:
            raise copy.copy(self.aborted) from self.aborted.__cause__

    def forget(self, *, in_child: bool = False) -> None:
        """Reset the transaction's state without executing any SQL.

        The connection is being closed or, with `in_child`, was inherited by a forked process.
        """
        if in_child:
            self._mutex = threading.RLock()
            self.lock.forget()
        with self._mutex:
            self._is_forgotten, self.is_open, self.aborted = True, False, None
            self.local.state = LocalState.IDLE
            self.lock.forget()
