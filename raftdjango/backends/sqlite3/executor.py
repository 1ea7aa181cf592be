"""Executes a transaction's statements locally, under the locks that they need.

The local transaction may be rolled back at any time, to yield the write lock or to get a newer
snapshot. The history keeps each statement with the answer that the project's code got, so a replay
can bring a new local transaction to the same point. `prepare` does that before each statement.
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
from raftdjango.backends.sqlite3.history import History, StatementAnswer
from raftdjango.backends.sqlite3.keys import Keys
from raftdjango.backends.sqlite3.local_transaction import Interrupted, LocalState
from raftdjango.backends.sqlite3.modes import DEFERRED, Mode
from raftdjango.backends.sqlite3.planner import Planner
from raftdjango.backends.sqlite3.replay import replay
from raftdjango.backends.sqlite3.writes import execute_write
from raftdjango.entries import Wanted
from raftdjango.exceptions import ClusterUnavailable, ReplicationError, TransactionTooLarge
from raftdjango.sql.classify import SAVEPOINTS, WRITES, Kind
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

LOCAL_WAIT_S = 1.0
"""How long a holder waits for SQLite's own write lock before it lets other machines go first."""


@dataclass(slots=True)
class Progress:
    """How far one transaction has come. Each transaction gets a new one."""

    mode: Mode
    keys: Keys
    lock_at_next_query: bool
    """Whether the next query takes the write lock. After a yield, queries go on without it."""
    history: History = field(default_factory=History)
    is_caught_up: bool = False
    """Whether the local transaction has executed the whole history. If not, call `catch_up`."""
    unexecuted: BlindPlan | None = None
    """The plan of the transaction's only statement, until `catch_up` executes that statement."""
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


class Executor:
    """Executes the transactions of one connection, one after the other."""

    def __init__(self, local: LocalTransaction, lock: WriteLock, proposer: Proposer) -> None:
        self.local = local
        self.lock = lock
        self.proposer = proposer
        self.planner = Planner(local, proposer)
        self.packer = Packer(local.capture, lambda: proposer.client)
        self.aborted: ReplicationError | None = None
        """The error that ended the transaction. Every statement raises it until the rollback."""
        self.refuses_writes = False
        """Set while the worker locks, replays or commits, when a signal handler must not write."""
        self.start(Mode())

    def start(self, mode: Mode) -> Progress:
        """Forget the last transaction, and return the progress of the next."""
        self.progress = Progress(mode, Keys(self.local), lock_at_next_query=mode.name != DEFERRED)
        return self.progress

    # -- a statement ------------------------------------------------------------------------------

    def execute(self, statement: UserStatement, for_update: Wanted | None) -> None:
        """Execute a statement and add it to the history. After a yield, begin it again."""
        progress, kind, has_waited = self.progress, statement.kind, False
        if (
            kind in SAVEPOINTS
            and not progress.is_caught_up
            and self.note_savepoint(kind, statement.parsed.name)
        ):
            # The replay will execute it, so it needs no lock now.
            progress.history.add(statement.step(StatementAnswer(None)))
            return
        may_lock = for_update in (None, Wanted.WAIT)  # `skip_locked` and `nowait` lock rows only.
        while True:
            if kind not in SAVEPOINTS or not progress.is_caught_up:
                needs_lock = for_update is Wanted.WAIT
                self.prepare(writes=kind in WRITES, needs_lock=needs_lock, may_lock=may_lock)
                progress.lock_at_next_query &= not may_lock
            capture, hold = self.local.capture, self.lock.hold
            locked = hold.locked_tables if hold and kind is Kind.WRITE and not has_waited else ()
            before = capture.length() if locked else 0
            try:
                self.perform(statement)
            except Interrupted:
                self._yield_in_statement()
                continue
            except Exception as error:
                if not isinstance(error, ReplicationError):
                    self.remember(statement, error)
                raise
            # A writer of a locked row waits before its code learns how many rows it has changed.
            # It waits only once, so it cannot starve.
            if (
                locked
                and self.lock_rows(changed_rows(capture, before, locked), Wanted.WAIT) is None
            ):
                has_waited = True
                continue
            self.remember(statement)
            return

    def perform(self, statement: UserStatement) -> None:
        """Run a statement in the local transaction, for the first time or in a replay."""
        kind, history = statement.kind, self.progress.history
        if kind in WRITES:
            history.writes = True
            history.changes_schema |= kind is Kind.SCHEMA or statement.as_statement
            self._write(statement)
        else:
            self.local.run(statement.run)
            if kind in SAVEPOINTS:
                self.note_savepoint(kind, statement.parsed.name)

    def _write(self, statement: UserStatement) -> None:
        """Execute a write. If that makes the transaction too large, end all of it."""
        bytes_max = self.proposer.client.transaction_bytes_max
        try:
            size_checks.check_value_sizes(statement, self.local, bytes_max)
            size_checks.check_insert_select_size(statement, self.local, bytes_max)
            self.packer.run(partial(execute_write, self.local, statement, self.planner))
        except TransactionTooLarge as error:
            self._abort(error)
        except PackingFailed as failed:
            cause = failed.cause
            self.end_with(
                cause if isinstance(cause, ReplicationError) else conflicts.broken_off(cause)
            )
            raise cause from None

    def note_savepoint(self, kind: Kind, name: str) -> bool:
        is_known = self.progress.history.note_savepoint(kind, name)
        if is_known and kind is Kind.ROLLBACK_TO:
            self.local.capture.sync_after_rollback()
        return is_known

    def remember(self, statement: UserStatement, error: Exception | None = None) -> None:
        answer = statement.cursor.answer = statement.cursor.last_answer(error)
        self.progress.history.add(statement.step(answer))
        if self.lock.hold is not None:
            self.lock.hold.has_progressed = True

    # -- locks ------------------------------------------------------------------------------------

    def prepare(
        self, *, writes: bool = False, needs_lock: bool = False, may_lock: bool = False
    ) -> None:
        """Take the lock if the next statement needs it, and open a local transaction if needed."""
        progress, lock = self.progress, self.lock
        writes |= progress.history.writes
        self.refuses_writes = True
        while True:
            try:
                if lock.must_yield():
                    self.yield_lock()
                if lock.hold is None and (
                    writes or needs_lock or (may_lock and progress.lock_at_next_query)
                ):
                    self.wait_for_lock(optional=not (writes or needs_lock))
                if writes and not lock.begin_writing():
                    continue
                if not progress.is_caught_up or (
                    writes and self.local.state is not LocalState.WRITING
                ):
                    self.catch_up(writes=writes)
            except Interrupted:
                self._yield_in_statement()
            else:
                self.refuses_writes = progress.is_ending
                return

    def wait_for_lock(self, *, optional: bool) -> None:
        try:
            if self.lock.take(self.progress.mode, optional=optional):
                self.close_local()
            else:
                self.progress.met_outage = True
        except ClusterUnavailable as error:
            if not optional:
                self._abort(error)

    def yield_lock(self) -> None:
        """Pass the write lock on. A transaction that has only read keeps its snapshot."""
        try:
            if self.local.state is LocalState.WRITING:
                self.close_local()
            self.reserve_keys()
        finally:
            self.lock.give_back()

    def reserve_keys(self) -> None:
        hold = self.lock.hold
        if hold is not None and hold.is_lost:
            self.progress.met_outage = True
        elif hold is not None and self.progress.autocommit_statement is None:
            self.progress.keys.reserve(self.proposer, hold.token)

    def _yield_in_statement(self) -> None:
        hold = self.lock.hold
        if hold and not hold.has_progressed and time.monotonic() - hold.since >= hold.limit_s:
            self.lock.note(LockEvent.CONFLICT_TOO_LONG)
            self._abort(conflicts.too_long(hold.limit_s))
        self.yield_lock()

    def lock_rows(self, rows: list[LockedRow], wanted: Wanted) -> list[LockedRow] | None:
        """Return the rows that were refused, or None if the rows may have changed meanwhile."""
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
            self.yield_lock()
            lock.take_rows(rows, Wanted.WAIT, at_once=True)
            return None
        if index and not is_writing and index > self.local.snapshot().index:
            self.close_local()
            return refused or None
        return refused

    # -- the local transaction, and replay --------------------------------------------------------

    def close_local(self) -> None:
        """Roll the local transaction back. A replay can bring it to the same point again."""
        progress, history, state = self.progress, self.progress.history, self.local.state
        has_read = state is LocalState.READING and history.count
        if progress.is_caught_up and state is LocalState.WRITING:
            progress.keys.note_used()
        elif progress.is_caught_up and has_read and not history.snapshot.index:
            history.snapshot = self.local.snapshot()  # Only `catch_up` records it in advance.
        progress.is_caught_up = False
        self.local.close()

    def catch_up(self, *, writes: bool) -> None:
        """Open a new local transaction, and bring it to the point that the project's code is at.

        There is nothing to replay before a transaction's first statement, or for a statement
        outside `atomic()`.
        """
        progress = self.progress
        snapshot = self._open_local(writes=writes)
        table_with_lost_keys = progress.keys.advance_past_leases() if writes else None
        if progress.history.count:
            self._replay(snapshot, table_with_lost_keys)
        else:
            progress.history.savepoints.clear()  # Any savepoint ended with the old transaction.
        if progress.autocommit_statement is not None:
            try:
                progress.error_after_commit = None
                self.perform(progress.autocommit_statement)
            except sqlite3.Error as error:
                progress.error_after_commit = error
        progress.history.snapshot = snapshot
        progress.is_caught_up = True

    def _open_local(self, *, writes: bool) -> Snapshot:
        """Replace the local transaction with an empty one, and return its snapshot."""
        self.close_local()
        self.progress.unexecuted = None
        if not writes:
            self.local.capture.follow_schema()
            self.local.open_to_read()
        elif not self._open_to_write():
            raise Interrupted
        return self.local.snapshot()

    def _replay(self, snapshot: Snapshot, table_with_lost_keys: str | None) -> None:
        """Execute the history on `snapshot`, and abort the transaction if an answer has changed.

        Also abort if another transaction has taken a primary key that this transaction has already
        returned to the project's code. `table_with_lost_keys` then names the table.
        """
        progress = self.progress
        conflict: TransactionConflict | None
        if table_with_lost_keys:
            conflict = conflicts.key_taken(table_with_lost_keys)
        else:
            conflict = replay(
                progress.history,
                self.local,
                snapshot,
                perform=self.perform,
                must_yield=self.lock.must_yield,
            )
        if conflict is not None:
            conflicts.add_advice(
                conflict, progress.mode, snapshot.index, met_outage=progress.met_outage
            )
            self.lock.note(conflicts.event_of(progress.mode, met_outage=progress.met_outage))
            self._abort(conflict)

    def _open_to_write(self) -> bool:
        wait_s = LOCAL_WAIT_S if self.lock.hold else self.lock.timeout_s
        if self.local.open_to_write(wait_s):
            return True
        self.progress.local_wait_s += wait_s
        if self.progress.local_wait_s >= self.lock.timeout_s:
            self.lock.note(LockEvent.CONFLICT_LOCAL_FILE)
            self._abort(conflicts.locked_here(self.progress.local_wait_s))
        return False

    def renew(self, wait: Callable[[], object]) -> None:
        """Have the transaction go on at the newer snapshot that `wait` waits for."""
        if self.local.state is LocalState.WRITING:
            self.close_local()  # SQLite's write lock would keep the applier waiting.
        wait()
        self.close_local()

    def follow_schema(self, *, needs_lock: bool) -> None:
        """Have `local.spec()` describe the tables as the next query will find them."""
        self.prepare(needs_lock=needs_lock)
        while self.local.state is LocalState.READING and not self.local.capture.is_current:
            self.close_local()
            self.prepare()

    # -- the end of a transaction -----------------------------------------------------------------

    def _abort(self, error: ReplicationError) -> NoReturn:
        self.end_with(error)
        raise error

    def end_with(self, error: ReplicationError | None) -> None:
        self.aborted, self.progress.is_caught_up = error, False
        try:
            self.local.close()
        finally:
            self.lock.end()

    def raise_if_aborted(self) -> None:
        if self.aborted is not None:
            raise copy.copy(self.aborted) from self.aborted.__cause__
