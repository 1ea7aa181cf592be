"""The local transaction of a block: SQLite's own, written in and always rolled back.

A block begins DEFERRED, so that blocks which only read hold nothing up, and takes the write lock at its
first write.  The watchdog takes the transaction away once the applier has waited long enough for that
lock.  The block goes on all the same: its statements are run again in the next transaction (`rerun`),
and only if one of them has another answer then, the block is aborted.  From there on everything in it
raises the same conflict.

Must never commit.
"""

from __future__ import annotations

import copy
import sqlite3
import threading
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3.statements.facts import FactsCache
from raftdjango.backends.sqlite3.transactions.block import Block, State
from raftdjango.backends.sqlite3.transactions.write_lock import (
    NOT_SET_UP,
    WriteLock,
    not_set_up,
)
from raftdjango.exceptions import ClusterUnavailable, NotReplicable, TransactionConflict
from raftdjango.writeset import Row, row_digest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.backends.sqlite3.capture.triggers import Capture
    from raftdjango.backends.sqlite3.reads.recorder import Recorder
    from raftdjango.backends.sqlite3.transactions.locked import LockedConnection

STATE_SQL = "SELECT schema_version, applied_index FROM main.raftdjango_state"


TOO_LONG = (
    "This transaction's statements keep the local database's write lock for more than {:g} s while entries "
    "wait to be applied. Nothing was written. Split it into several, or run it while little else is written."
)


class GaveWay(Exception):
    """The transaction was taken away in the middle of a statement: begin that statement again."""


class InStatement:
    """See `LocalTransaction.in_statement`; a class, since it is entered for each statement."""

    __slots__ = ("_before", "_transaction")

    def __init__(self, transaction: LocalTransaction) -> None:
        self._transaction = transaction
        self._before = transaction.is_in_statement

    def __enter__(self) -> None:
        self._transaction.is_in_statement = True

    def __exit__(self, *error: object) -> None:
        self._transaction.is_in_statement = self._before


class LocalTransaction:
    """The state of one connection's local transaction."""

    rerun: Callable[[], None]
    """Runs the block's statements in a new transaction that has the write lock; set by `Statements`."""

    def __init__(self, connection: LockedConnection, capture: Capture) -> None:
        self.connection = connection
        self.capture = capture
        self.guard = capture.guard
        self.state = State.IDLE
        self.block = Block()
        self.aborted: TransactionConflict | None = None
        """What the block was lost to."""
        self.write_lock = WriteLock(connection, capture)
        self.facts = FactsCache(capture)
        self.recorder: Recorder | None = None
        """Of the reads, while a serializable block is open."""
        # The watchdog's thread rolls back; it must not do so in the middle of a statement.
        self.lock = connection.lock
        self.is_forgotten = False
        self._taken_away = False
        self._locked_at = 0.0
        self.is_in_statement = False
        self._interruptible = False
        self._interrupting = threading.Lock()

    # -- begin and end --------------------------------------------------------------------------

    def begin(self, *, immediate: bool) -> None:
        """Begin a block."""
        self.block = Block()
        self.open(immediate=immediate)

    def open(self, *, immediate: bool) -> None:
        """Open a transaction for the block, on the newest view."""
        self._taken_away = False
        if immediate and self.block.interrupted_after_s >= self.write_lock.longest_s:
            raise TransactionConflict(TOO_LONG.format(self.write_lock.longest_s))
        try:
            if immediate:
                self.write_lock.begin()
                self._writing()
            else:
                if self.capture.has_wanted:
                    self.capture.renew()
                with self.guard.unlocked():
                    self.connection.rows("BEGIN")
                self.state = State.READING
            self.guard.transaction_open = True
        except BaseException:
            self.close()  # Until the watchdog knows of the lock, nothing else would give it back.
            raise

    def close(self) -> None:
        """Roll the transaction back and give the lock back; the block may go on in another one."""
        # Before the connection's lock is taken: a callback under way may be waiting for it.
        self.write_lock.unwatch()
        with self.lock:
            self._undo()
        self.state = State.IDLE

    def roll_back(self) -> None:
        """End the block; what aborted it is forgotten with it."""
        self.connection.settle = None
        self.close()
        self.block.forget_waiting()  # Whatever commits next must not commit it again.
        self._taken_away = False
        self.aborted = None
        self.recorder = None

    def _undo(self) -> None:
        """Roll back on the database.  Changes are forbidden first: no moment is without a guard."""
        self.capture.forbid_changes()
        self.guard.transaction_open = False
        if self.connection.in_transaction:
            with self.guard.unlocked():
                self.connection.rollback()
        self.capture.undone()
        self.capture.forget_statements()

    def forget(self) -> None:
        """The connection is about to be closed; SQLite rolls back by itself."""
        self.is_forgotten = True
        self.write_lock.unwatch()
        self.state = State.IDLE
        self._taken_away = False
        self.aborted = None
        self.block = Block()

    def forget_process(self) -> None:
        """In a forked child: the transaction is the parent's."""
        self.write_lock = WriteLock(self.connection, self.capture)
        self.forget()

    # -- taken away -----------------------------------------------------------------------------

    def _give_way(self) -> None:
        """Called by the watchdog's thread: the applier has waited long enough."""
        self._taken_away = True
        if self.is_in_statement:
            self.block.interrupted_after_s = time.monotonic() - self._locked_at
        while not self.lock.acquire(timeout=0.005):
            with self._interrupting:
                if self._interruptible:
                    self.connection.interrupt()
        try:
            self._undo()
        finally:
            self.lock.release()

    def take_back(self) -> None:
        """If the transaction was taken away, have another one in which the block has come as far."""
        self.check()
        if self._taken_away:
            if self.is_in_statement:
                raise GaveWay
            self.rerun()

    @contextmanager
    def lent(self) -> Iterator[None]:
        """Within it the applier can have the write lock; the block has to be run again after it."""
        self.take_back()
        self.close()
        try:
            yield
        finally:
            self.state, self._taken_away = State.WRITING, True

    @property
    def has_lock(self) -> bool:
        """Whether the block has the write lock at this moment."""
        return self.state is State.WRITING and not self._taken_away and self.aborted is None

    @contextmanager
    def undisturbed(self) -> Iterator[None]:
        """Have the block's transaction, and keep the watchdog from taking it away meanwhile."""
        while True:
            self.take_back()
            with self.lock:
                if not self._taken_away:
                    yield
                    return

    def in_statement(self) -> InStatement:
        """Within it, a transaction that is taken away raises `GaveWay`."""
        return InStatement(self)

    # -- aborted --------------------------------------------------------------------------------

    def abort(self, conflict: TransactionConflict) -> None:
        """The block is lost: give the lock back now, and refuse everything until it ends."""
        self.aborted = conflict
        self.close()

    def check(self, met: BaseException | None = None) -> None:
        """Raise what aborted the block, if anything did; but not where `met` did, which says it all."""
        if self.aborted is not None and (met is None or self.aborted.__cause__ is not met):
            raise copy.copy(self.aborted) from self.aborted.__cause__

    def _check_alive(self, error: sqlite3.Error) -> None:
        """After a failed statement: some errors make SQLite roll back the whole transaction."""
        self.check()
        if self._taken_away:
            raise GaveWay from error
        if self.state is State.IDLE or self.connection.in_transaction:
            return
        if isinstance(error, sqlite3.IntegrityError):
            conflict = TransactionConflict(
                f"A constraint failed in this transaction ({error}), and ON CONFLICT ROLLBACK had "
                "SQLite undo all of it: nothing can follow in it. Nothing was written."
            )
            conflict.__cause__ = error
        else:
            conflict = TransactionConflict(
                "SQLite rolled back the whole transaction after an error in it. Run it again."
            )
        self.abort(conflict)
        self.check(error)

    # -- the write lock -------------------------------------------------------------------------

    def start_writing(self) -> None:
        """Make sure that the block has the write lock, on the newest view."""
        if self.state is State.WRITING:
            return
        if not self.block.waiting and self.write_lock.take_in_place():
            self._writing()
        elif self.block.script.steps or not self.block.script.complete:
            self.rerun()
        else:
            with self.guard.unlocked():
                self.connection.rollback()
            self.capture.undone()
            self.open(immediate=True)

    def _writing(self) -> None:
        """The lock is held: from here on rows may change."""
        self.state = State.WRITING
        self.guard.transaction_open = True
        try:
            self.note_view()
        except ClusterUnavailable:
            self.close()
            raise
        (foreign_keys,) = self.connection.execute("PRAGMA foreign_keys").fetchone()
        if not foreign_keys:
            self.block.foreign_keys_off = self.guard.let_pass = True
        self.capture.allow_changes()
        self._locked_at = time.monotonic()
        # Twice as long each time, so that a block gets done that needs longer.
        self.write_lock.watch(self._give_way, needed_s=2 * self.block.interrupted_after_s)

    def note_view(self) -> None:
        """Have the block know which entry its view is of."""
        self.block.schema_version, self.block.applied_index = self.read_state()

    def read_state(self) -> tuple[int, int]:
        """The schema's version and the applied index, as the connection sees them now."""
        try:
            found: list[tuple[int, int]] = self.connection.rows(STATE_SQL)
        except sqlite3.OperationalError as error:
            raise not_set_up(error) from error
        if not found:
            raise ClusterUnavailable(NOT_SET_UP)
        return found[0]

    # -- what happens in it ---------------------------------------------------------------------

    def savepoint(self, name: str) -> None:
        """A savepoint was opened."""
        self.block.savepoints.append(name)
        self.block.marks.append(len(self.block.waiting))

    def released(self, name: str) -> None:
        """A savepoint was released, and with it those opened after it."""
        self._cut(name, keep=0)

    def rolled_back_to(self, name: str) -> None:
        """The transaction was rolled back to a savepoint, which stays open."""
        self._cut(name, keep=1)
        if self.block.marks:
            del self.block.waiting[self.block.marks[-1] :]
        self.block.raw_keys.clear()
        self.capture.undone()

    def _cut(self, name: str, *, keep: int) -> None:
        names = self.block.savepoints
        for position in range(len(names) - 1, -1, -1):
            if names[position] == name:
                del names[position + keep :], self.block.marks[position + keep :]
                return

    def digest_of(self, table: str, key: Row) -> bytes:
        """Digest of a row as it is now; empty if there is none."""
        row = self.connection.execute(self.capture.spec(table).select_sql, key).fetchone()
        return b"" if row is None else row_digest(row)

    def run(self, execute: Callable[[], Any]) -> None:
        """Execute a statement that may write, with capture in place for every table it writes."""
        try:
            with self.lock, self.guard.statement():
                self._interruptible = True
                try:
                    self._run_captured(execute)
                finally:
                    with self._interrupting:
                        self._interruptible = False
        except sqlite3.Error as error:
            # Not under the lock, for which the watchdog may be waiting.
            self._check_alive(error)
            raise

    def _run_captured(self, execute: Callable[[], Any]) -> None:
        while True:
            self.guard.forget()
            self.check()
            if self._taken_away:
                raise GaveWay
            try:
                execute()
            except sqlite3.Error as error:
                if self._taken_away:
                    raise GaveWay from error
                if self.guard.refusal is not None:
                    raise self.guard.refusal from error
                if self.guard.missing is None:
                    raise
                if self.state is not State.WRITING:
                    raise NotReplicable(
                        f'Not replicable: the write of "{self.guard.missing}" was not '
                        "recognised as one in this statement."
                    ) from error
                self.capture.install(self.guard.missing)
            else:
                return
