"""A connection's transaction, from its beginning to its commit.

1. **Begin.**  The worker opens a local SQLite transaction.  The mode says when it takes the write lock.
2. **Lock.**  It waits until the leader grants the cluster's write lock, and this machine shows all earlier writes.
3. **Execute.**  Statements run in the local transaction, where triggers capture the rows that they change.  The
   worker remembers each statement, and what the project's code was told of it.
4. **Commit.**  It rolls the local transaction back and proposes the rows, which releases the lock.  The entry
   names its snapshot, and the appliers reject it if another write came in between.
5. **Replay.**  A transaction that has read without the lock, or has lost it, takes the lock and executes its
   statements again, without the project's code.  If an answer has changed, that is a `TransactionConflict`.

A write outside of transactions travels unexecuted if it can.  Otherwise it is a short transaction of its own.

The watchdog's thread has a transaction yield the lock, but never while the owner is in one of these methods.  It
can only ask the owner to yield there.
"""

from __future__ import annotations

import copy
import functools
import sqlite3
import threading
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Concatenate, NoReturn, ParamSpec, TypeVar

from django.db import OperationalError

from raftdjango.backends.sqlite3 import autocommit as unexecuted
from raftdjango.backends.sqlite3 import commit, modes, replay, writes
from raftdjango.backends.sqlite3 import large_inserts as pieces
from raftdjango.backends.sqlite3.capture.journal import changed_rows
from raftdjango.backends.sqlite3.history import Answer, Script, Statement, Step
from raftdjango.backends.sqlite3.keys import Keys, ToldKeys
from raftdjango.backends.sqlite3.local_transaction import (
    Interrupted,
    LocalTransaction,
    Snapshot,
    State,
)
from raftdjango.backends.sqlite3.modes import Mode
from raftdjango.backends.sqlite3.write_lock import WriteLock
from raftdjango.client import INTERRUPTED, LockedOut
from raftdjango.entries import Wanted
from raftdjango.exceptions import ClusterUnavailable, ReplicationError, TransactionConflict
from raftdjango.row_names import row_name
from raftdjango.sql.classify import (
    SAVEPOINTS,
    WRITES,
    Kind,
    begun_mode,
    savepoint_name,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.backends.sqlite3.cursor import ReplicatedCursor
    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.backends.sqlite3.write_lock import Hold
    from raftdjango.entries import ChangeWhere, LockedRow

P = ParamSpec("P")
R = TypeVar("R")

LOCAL_WAIT_S = 1.0
"""How long a holder waits for SQLite's own write lock before it lets other machines go first."""


@dataclass(slots=True)
class Block:
    """What the worker knows of one transaction: an outermost `atomic()`, or a single statement outside of one."""

    mode: Mode
    keys: Keys
    locks_to_read: bool
    """Whether its next query takes the write lock.  One that has read goes on reading its snapshot if it yields."""
    script: Script = field(default_factory=Script)
    savepoints: list[str] = field(default_factory=list)
    snapshot: Snapshot = field(default_factory=Snapshot)
    """The snapshot on which all its answers hold."""
    is_intact: bool = False
    """Whether the local transaction is where the script ends.  If not, the next statement needs a replay."""
    writes: bool = False
    """Whether it has tried to write."""
    changes_schema: bool = False
    condition: ChangeWhere | None = None
    """Its only statement, a large DELETE that was counted and not executed."""
    alone: Statement | None = None
    """The statement outside of transactions.  Its code is told nothing before the commit."""
    failure: sqlite3.Error | None = None
    """What that statement raises once the rows before its error are committed."""
    is_ending: bool = False
    """Whether its commit or rollback has begun.  If a signal handler breaks that off, it is never committed again."""
    met_outage: bool = False
    """Whether it was without the lock because the leader or the raftnode was away."""
    was_in_pieces: bool = False
    """Whether it was proposed in pieces already.  After its replay it travels whole, under the lock."""
    local_wait_s: float = 0.0
    """How long another program has kept it from writing to the local file."""


def _owners(
    method: Callable[Concatenate[Transaction, P], R],
) -> Callable[Concatenate[Transaction, P], R]:
    """Keep the watchdog out while the transaction's own thread is in the method."""

    @functools.wraps(method)
    def guarded(self: Transaction, /, *args: P.args, **kwargs: P.kwargs) -> R:
        with self._mutex:
            was_switching = self._is_switching
            try:
                return method(self, *args, **kwargs)
            finally:
                self._is_switching, self._idle_since = was_switching, time.monotonic()

    return guarded


class Transaction:
    """The transactions of one connection, one after the other."""

    def __init__(self, replication: Replication) -> None:
        self.replication = replication
        self.local = LocalTransaction(replication.capture)
        ((timeout_ms,),) = self.local.connection.rows("PRAGMA busy_timeout")
        self.lock = WriteLock(replication, timeout_ms / 1000)
        self.block = self._new_block(Mode())
        self.is_open = False
        self.aborted: ReplicationError | None = None
        """The error that ended the transaction.  Everything in it raises that again, until it is rolled back."""
        self.for_update: Wanted | None = None
        """Set by the compiler while it executes a query with `select_for_update()`."""
        self._mutex = threading.RLock()
        self._idle_since = 0.0
        self._is_switching = False
        """Whether the worker waits for the lock, replays or commits.  A signal handler cannot write then."""
        self._is_forgotten = False

    # -- begin ----------------------------------------------------------------------------------

    @_owners
    def begin(self, mode_name: str | None = None) -> None:
        """Begin a transaction, in the mode that its BEGIN names unless the project has chosen one."""
        replication = self.replication
        self.roll_back()
        replication.freshness.before_block()
        self.block, self.is_open = self._new_block(replication.mode(mode_name)), True
        try:
            if self.block.mode.name == modes.IMMEDIATE:
                self.block.met_outage = not self.lock.take(self.block.mode, optional=True)
                self.block.locks_to_read = not self.block.met_outage
            self.local.open_to_read()
            self.block.is_intact = True
        except BaseException:
            self.roll_back()
            raise

    def _new_block(self, mode: Mode) -> Block:
        return Block(mode, Keys(self.local.capture), locks_to_read=mode.name != modes.DEFERRED)

    def _ensure_begun(self) -> None:
        """With autocommit switched off, a transaction begins with its first statement."""
        self.check()
        if not self.is_open or self.block.is_ending:
            self.begin()

    # -- lock -----------------------------------------------------------------------------------

    @_owners
    def take_lock(self) -> None:
        """Take the write lock now, whatever the mode is."""
        self._ensure_begun()
        if not self.replication.nested.active:
            self._prepare(needs_lock=True)

    def _prepare(
        self, *, writes: bool = False, needs_lock: bool = False, reads: bool = False
    ) -> None:
        """Have the lock if the next statement needs it, and a local transaction in which all earlier ones have run."""
        block, lock = self.block, self.lock
        writes |= block.writes
        self._is_switching = True
        while True:
            try:
                if lock.hold is not None and lock.hold.must_yield():
                    self._yield()
                if lock.hold is None and (writes or needs_lock or (reads and block.locks_to_read)):
                    self._wait_for_lock(optional=not (writes or needs_lock))
                if not block.is_intact or (writes and self.local.state is not State.WRITING):
                    self._replay(writes=writes)
            except Interrupted:
                self._yield_in_statement()
            else:
                self._is_switching = block.is_ending
                return

    def _wait_for_lock(self, *, optional: bool) -> None:
        try:
            if self.lock.take(self.block.mode, optional=optional):
                self._close_local()
            else:
                self.block.met_outage = True
        except ClusterUnavailable as error:
            if not optional:
                self.abort(error)

    def give_way(self, hold: Hold | None = None, *, idle_s: float | None = None) -> None:
        """From any thread: have the transaction yield the write lock at once, or only if it has been idle so long."""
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
                    self._yield()
            finally:
                self._mutex.release()

    def _yield(self) -> None:
        """Let the next transaction have the write lock.  One that has only read keeps its snapshot."""
        try:
            if self.local.state is State.WRITING:
                self._close_local()
            self._reserve_keys()
        finally:
            self.lock.give_back()

    def _reserve_keys(self) -> None:
        hold = self.lock.hold
        if hold is not None and hold.is_lost:
            self.block.met_outage = True
        elif hold is not None and self.block.alone is None:
            self.block.keys.reserve(self.replication.client, hold.token)

    def _yield_in_statement(self) -> None:
        hold = self.lock.hold
        if hold and not hold.has_progressed and time.monotonic() - hold.since >= hold.limit_s:
            self.abort(replay.too_long(hold.limit_s))
        self._yield()

    @_owners
    def lock_rows(
        self, rows: Iterable[LockedRow], wanted: Wanted, answer: Answer
    ) -> list[LockedRow] | None:
        """Lock the rows that a query has given as this answer.

        Returns those that others have, or None if the rows may have changed.  Unless the result is an empty list,
        the query is forgotten and has to be executed again.
        """
        taken = None
        try:
            taken = self._lock_rows(list(rows), wanted) if self.block.is_intact else None
        finally:
            if taken != []:
                self.block.script.forget(answer)
        return taken

    def _lock_rows(self, rows: list[LockedRow], wanted: Wanted) -> list[LockedRow] | None:
        lock, is_writing = self.lock, self.local.state is State.WRITING
        # A holder must not wait for rows: their holder needs the write lock to finish.
        at_first = Wanted.NOWAIT if lock.hold is not None and wanted is Wanted.WAIT else wanted
        index, taken = lock.take_rows(rows, at_first, at_once=is_writing)
        if taken and wanted is Wanted.NOWAIT:
            raise OperationalError(
                f"{row_name(taken[0].table, taken[0].values)} is taken by another transaction, and the query "
                "was not to wait for it (nowait=True)."
            )
        if taken and wanted is Wanted.WAIT:
            self._yield()
            lock.take_rows(rows, Wanted.WAIT, at_once=True)
            return None
        if index and not is_writing and index > self.local.snapshot().index:
            self._close_local()
            return taken or None
        return taken

    # -- execute --------------------------------------------------------------------------------

    @_owners
    def execute(self, cursor: ReplicatedCursor, sql: str, params: Any, *, many: bool) -> None:
        """Execute one of the project's statements."""
        replication = self.replication
        statement = Statement(cursor, sql, params, many=many, as_statement=replication.copies_rows)
        if self._is_switching:
            if statement.kind is not Kind.READ:
                raise OperationalError(INTERRUPTED)
            self.local.run(statement.run)
            return
        if self.is_open and replication.wrapper.autocommit and not replication.beginning:
            self.roll_back()  # A signal handler's exception has broken off its beginning or its end.
        if self.aborted is not None and statement.kind is Kind.SAVEPOINT:
            return  # If it failed with autocommit off, Django would stay inside `atomic()` for ever.
        self.check()
        replication.nested.settle(statement.kind)
        if replication.beginning and (mode := begun_mode(sql)) is not None:
            self.begin(mode)
            return
        writes.check(replication, statement)
        try:
            self._execute(statement)
        except sqlite3.Error as error:
            if self.local.state is not State.IDLE and not self.local.connection.in_transaction:
                self._end_with(replay.rolled_back(error))
            raise

    def _execute(self, statement: Statement) -> None:
        replication, kind = self.replication, statement.kind
        if kind is Kind.PRAGMA and not self.is_open:
            self.local.run(statement.run)
        elif kind is Kind.PRAGMA or kind in SAVEPOINTS or not replication.in_autocommit():
            self._execute_in_block(statement)
        elif kind is Kind.READ:
            replication.freshness.before_statement()
            self.local.run(statement.run)
        elif unexecuted.send(replication, statement):
            pass
        elif replication.nested.active:
            replication.nested.autocommit(statement)
        else:
            self._execute_alone(statement)

    def _execute_in_block(self, statement: Statement) -> None:
        self._ensure_begun()
        kind, nested = statement.kind, self.replication.nested
        if kind is Kind.READ:
            self.replication.freshness.inside_block()
        if nested.active:
            self.lock.end()  # The transaction that `TestCase` opens takes no lock.
            self.perform(statement)
            if self.local.state is State.READING:
                self._remember(statement)
            return
        if kind is not Kind.WRITE or not self._only_counted(statement):
            while not self._try_in_block(statement):
                pass

    def _try_in_block(self, statement: Statement) -> bool:
        """Execute and remember a statement; return False if it has to begin anew."""
        block, kind = self.block, statement.kind
        if (
            kind in SAVEPOINTS
            and not block.is_intact
            and self.note_savepoint(statement.kind, savepoint_name(statement.sql))
        ):
            block.script.add(Step.of(statement, Answer(None)))  # That needs no lock.
            return True
        if kind not in SAVEPOINTS or not block.is_intact:
            reads = self.for_update in (None, Wanted.WAIT)
            self._prepare(
                writes=kind in WRITES, needs_lock=self.for_update is Wanted.WAIT, reads=reads
            )
            block.locks_to_read &= not reads
        capture, hold = self.local.capture, self.lock.hold
        locked = (
            hold.locked_tables if hold and kind is Kind.WRITE and not statement.has_waited else ()
        )
        before = capture.length() if locked else 0
        try:
            self.perform(statement)
        except Interrupted:
            self._yield_in_statement()
            return False
        except ReplicationError:
            raise
        except Exception as error:
            self._remember(statement, error)
            raise
        # A writer of a locked row waits before its code is told how many rows it has changed.
        if locked and self._lock_rows(changed_rows(capture, before, locked), Wanted.WAIT) is None:
            statement.has_waited = True
            return False
        self._remember(statement)
        return True

    def _only_counted(self, statement: Statement) -> bool:
        """Count the rows of a large `QuerySet.delete()` instead of deleting them, so that only its condition travels."""
        block = self.block
        if not (self.replication.in_djangos_own_block() and statement.sql.startswith("DELETE")):
            return False
        self._prepare(needs_lock=True)
        self.follow_schema()
        condition = unexecuted.large_delete(self.replication, statement)
        if condition is not None:
            self._remember(statement)
            self._close_local()
            block.writes, block.condition = True, condition
        return condition is not None

    def _execute_alone(self, statement: Statement) -> None:
        block = self.block = self._new_block(self.replication.mode(None))
        block.alone, block.writes, self.is_open = statement, True, True
        self.commit()
        if block.failure is not None:
            raise block.failure

    def perform(self, statement: Statement) -> None:
        """Execute a statement in the local transaction, for the first time or in a replay."""
        nested = self.replication.nested
        if statement.kind in WRITES:
            if nested.active and nested.takes_write(statement):
                return
            self.block.writes = True
            self.block.changes_schema |= statement.kind is Kind.SCHEMA or statement.as_statement
            writes.capture(self.local, statement)
        elif statement.kind is Kind.RELEASE and nested.is_outermost(savepoint_name(statement.sql)):
            nested.commit(savepoint_name(statement.sql), statement)
        else:
            self.local.run(statement.run)
            if statement.kind in SAVEPOINTS:
                self.note_savepoint(statement.kind, savepoint_name(statement.sql))

    def note_savepoint(self, kind: Kind, name: str) -> bool:
        """Follow a statement about a savepoint; return False if there is none of that name."""
        names = self.block.savepoints
        if kind is Kind.SAVEPOINT:
            names.append(name)
        elif name in names:
            del names[len(names) - names[::-1].index(name) - (kind is Kind.RELEASE) :]
        else:
            return False
        if kind is Kind.ROLLBACK_TO:
            self.local.capture.undone()
        return True

    def _remember(self, statement: Statement, error: Exception | None = None) -> None:
        answer = statement.cursor.answer = statement.answer(error)
        self.block.script.add(Step.of(statement, answer))
        if self.lock.hold is not None:
            self.lock.hold.has_progressed = True

    @_owners
    def keeping_keys(self, insert: Callable[[], R], told: Callable[[R], ToldKeys]) -> R:
        """Call `insert`, and have a replay give the keys that it was told as parameters.

        SQLite would not choose a key below the largest again.
        """
        result = insert()
        if self.lock.hold is not None:
            keys = told(result)
            self.block.script.rewrite(keys.sql, functools.partial(self.block.keys.pin, keys))
        return result

    # -- commit ---------------------------------------------------------------------------------

    @_owners
    def commit(self) -> None:
        """Commit the transaction; after that it is over, committed or not."""
        self.check()
        block, attempts, self._is_switching = self.block, 0, True
        is_due, block.is_ending = self.is_open and block.writes and not block.is_ending, True
        try:
            while is_due:
                try:
                    beaten = self._propose(block)
                except LockedOut:
                    self._reserve_keys()
                    # The leader grants it once the rows are free.
                    self._wait_for_lock(optional=False)
                    continue
                attempts += 1
                block.met_outage = True
                if beaten is None:
                    return
                if attempts == commit.ATTEMPTS_MAX:
                    raise beaten
        finally:
            self.roll_back()

    def _propose(self, block: Block) -> TransactionConflict | None:
        """Propose what the transaction has changed; return the conflict if it has to be replayed."""
        replication = self.replication
        condition, block.condition = block.condition, None
        if condition is None or self.lock.hold is None:
            condition = None
            if not block.is_intact:
                self._prepare()
        journal = self.local.capture.read_journal()
        if condition is None and pieces.fits(replication, block, journal):
            self._close_local()
            if self.lock.hold and block.keys.reserve(replication.client, self.lock.token):
                self.lock.end()
                return pieces.commit(replication, block, journal)
            self._prepare()
        write_set = commit.collect(replication, journal, condition)
        self._close_local()
        if self.lock.hold is not None and not block.changes_schema:
            operations = write_set.operations if write_set else ()
            block.keys.reserve_ignored(replication.client, self.lock.token, operations)
        if write_set is not None:
            return commit.propose(replication, write_set)
        # "No such row" and "value taken" are true of the cluster unless a deposed leader has granted the lock.
        self.lock.end()
        replication.refresh()
        is_true = self.local.snapshot().term == block.snapshot.term
        return None if is_true else TransactionConflict(commit.CAME_FIRST)

    @_owners
    def roll_back(self) -> None:
        """End the transaction, and forget what has aborted it."""
        self._is_switching = self.block.is_ending = True
        if not self._is_forgotten:  # A signal handler may have closed the connection.
            self._end_with(None)
        self.is_open, self.aborted = False, None
        self.block = self._new_block(Mode())
        self.replication.nested.reset()

    # -- replay ---------------------------------------------------------------------------------

    def _close_local(self) -> None:
        """Roll the local transaction back; a replay can bring it to the same point."""
        block, state = self.block, self.local.state
        if block.is_intact and state is State.WRITING:
            block.keys.note_used()
        elif block.is_intact and state is State.READING and block.script.count:
            block.snapshot = self.local.snapshot()
        block.is_intact = False
        self.local.close()

    def _replay(self, *, writes: bool) -> None:
        """Open a local transaction on the latest snapshot, and execute all statements so far in it."""
        block, local = self.block, self.local
        self._close_local()
        block.condition = None
        if not writes:
            local.capture.follow_schema()
            local.open_to_read()
        elif not self._open_to_write():
            raise Interrupted
        snapshot = local.snapshot()
        taken = block.keys.count_behind_leases() if writes else None
        if conflict := replay.replay(self, snapshot, keys_taken_in=taken):
            self.abort(conflict)
        if block.alone is not None:
            try:
                block.failure = None
                self.perform(block.alone)
            except sqlite3.Error as error:
                block.failure = error
        block.snapshot, block.is_intact = snapshot, True

    def _open_to_write(self) -> bool:
        wait_s = LOCAL_WAIT_S if self.lock.hold else self.lock.timeout_s
        if self.local.open_to_write(wait_s):
            return True
        self.block.local_wait_s += wait_s
        if self.block.local_wait_s >= self.lock.timeout_s:
            self.abort(replay.locked_here(self.block.local_wait_s))
        return False

    def start_writing(self) -> None:
        """In a `TestCase`, where no other transaction writes: take SQLite's own write lock."""
        if self.local.state is not State.WRITING:
            self._replay(writes=True)

    @_owners
    def renew(self, wait: Callable[[], object]) -> None:
        """Have the transaction go on at the snapshot that `wait` waits for."""
        if self.local.state is State.WRITING:
            self._close_local()  # Or the applier could not go on.
        wait()
        self._close_local()

    @_owners
    def follow_schema(self) -> None:
        """Have `Replication.spec` describe the tables as the transaction's next query will find them."""
        self._ensure_begun()
        self._prepare(needs_lock=self.for_update is Wanted.WAIT)
        while self.local.state is State.READING and not self.local.capture.is_current:
            self._close_local()
            self._prepare()

    # -- the end of a transaction that cannot go on ---------------------------------------------

    def abort(self, error: ReplicationError) -> NoReturn:
        """End the transaction with this error."""
        self._end_with(error)
        raise error

    def _end_with(self, error: ReplicationError | None) -> None:
        self.aborted, self.block.is_intact = error, False
        try:
            self.local.close()
        finally:
            self.lock.end()

    def check(self) -> None:
        """Raise what has aborted the transaction, if anything has."""
        if self.aborted is not None:
            raise copy.copy(self.aborted) from self.aborted.__cause__

    def forget(self, *, in_child: bool = False) -> None:
        """The connection is about to be closed, or is the parent's in a forked child."""
        if in_child:
            self._mutex = threading.RLock()
            self.lock.forget()
        with self._mutex:
            self._is_forgotten, self.is_open, self.aborted = True, False, None
            self.local.state = State.IDLE
            self.lock.forget()
