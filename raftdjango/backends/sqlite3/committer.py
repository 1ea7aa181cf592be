"""Sends a connection's writes to the log, and raises the errors of their verdicts.

A write outside of transactions is proposed at once if its plan is to stay unexecuted. Every other
write waits in the journal until its transaction commits. Test databases have another committer
(`testing/testcase.py`), which replaces the public members of this one.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3 import large_inserts
from raftdjango.backends.sqlite3.apply_errors import CAME_FIRST, integrity_error, raise_apply_error
from raftdjango.backends.sqlite3.blind.by_key import set_insert_result
from raftdjango.backends.sqlite3.cursor import UnexecutedResult
from raftdjango.backends.sqlite3.modes import Mode
from raftdjango.backends.sqlite3.planner import BlindPlan, WriteContext
from raftdjango.client import LockedOut
from raftdjango.conf import get_settings
from raftdjango.entries import ApplyResultKind, BlindInsert, ChangeWhere, Reads, WriteSet
from raftdjango.exceptions import TransactionConflict
from raftdjango.sql.explain import ANY_TABLE
from raftdjango.wire.application_pb2 import LockEvent

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.backends.sqlite3.capture.triggers import Journal
    from raftdjango.backends.sqlite3.consistent_reads import Freshness
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.backends.sqlite3.executor import Executor
    from raftdjango.client import Outcome
    from raftdjango.entries import Operation, Wanted
    from raftdjango.sql.classify import Kind

ATTEMPTS_MAX = 50
"""How often the worker proposes a transaction that keeps losing the write lock on its way."""
_NO_PARENT = "FOREIGN KEY constraint failed"
_REJECTED = "Nothing was written"
"""How the verdict begins on an entry that all nodes have rejected. It must not be sent again."""


class Committer:
    """Commits the writes of one connection to the cluster."""

    def __init__(self, django: DjangoState, executor: Executor, freshness: Freshness) -> None:
        self.django, self.executor, self.freshness = django, executor, freshness
        self.local, self.lock, self.proposer = executor.local, executor.lock, executor.proposer

    @property
    def takes_locks(self) -> bool:
        """Whether other transactions may run beside this one, so that it has to take locks."""
        return True

    @property
    def pins_keys(self) -> bool:
        """Whether an INSERT needs a parameter for its automatic key, for the sake of a replay."""
        return True

    @property
    def in_autocommit(self) -> bool:
        """Whether the next write is committed by itself."""
        return self.django.wrapper.autocommit

    def renew(self, wait: Callable[[], object]) -> None:
        """Have the transaction go on at the newer snapshot that `wait` waits for."""
        self.executor.renew(wait)

    def settle(self, kind: Kind | None = None) -> None:
        """Before a statement of this kind, commit any block whose end Django has not announced."""

    def forget(self) -> None:
        """Drop what is known of a transaction that has ended."""

    # -- a write outside of transactions ----------------------------------------------------------

    def write_alone(self, statement: UserStatement) -> bool:
        """Have the appliers execute the statement. Return False if it needs a transaction."""
        if not statement.parsed.table:
            return False
        version = self.schema_version()
        plan = self.executor.planner.plan(statement, WriteContext.AUTOCOMMIT)
        if not isinstance(plan, BlindPlan):
            return False
        first = plan.operations[0]
        outcome = self._propose_alone(WriteSet(version, plan.operations), first)
        if outcome is None:
            return False  # As a transaction it can wait in the queue for as long as it takes.
        verdict = outcome.apply_result
        if verdict.kind is ApplyResultKind.CONFLICT and isinstance(first, ChangeWhere):
            # After a change of the schema, try again rather than send every row.
            return verdict.message == "schema" and self.write_alone(statement)
        if verdict.kind is ApplyResultKind.CONFLICT and verdict.message == "schema":
            return False
        if (
            verdict.kind is ApplyResultKind.OPERATIONAL_ERROR
            and not isinstance(first, BlindInsert)
            and not verdict.message.startswith(_REJECTED)
        ):
            # The appliers cannot read a row with text that is not UTF-8, but a transaction can.
            return False
        raise_apply_error(outcome)
        if isinstance(first, BlindInsert):
            set_insert_result(statement, self.local.capture.spec(first.table.name), first, verdict)
        else:
            statement.cursor.answer_unexecuted(UnexecutedResult(verdict.row_count))
        return True

    def schema_version(self) -> int:
        """Bring the descriptions of the tables up to date, and return their version."""
        return self.local.capture.sync_schema_version(self.local.snapshot().schema_version)

    def _propose_alone(self, write_set: WriteSet, first: Operation) -> Outcome | None:
        """Return the outcome, or None if another transaction's lock has kept the write out."""
        with suppress(LockedOut):
            return self.proposer.propose(write_set, fail_if_locked=True)
        if not isinstance(first, ChangeWhere):
            return None
        # A condition may match millions of rows, which a transaction would send one by one. So it
        # waits in the queue for the lock, and then travels as it is.
        lock = self.lock
        try:
            lock.take(Mode())
            # Only a transaction learns which rows it changes, and can wait for the locked ones.
            if lock.hold is not None and first.table.name not in lock.hold.locked_tables:
                with suppress(LockedOut):
                    outcome = self.proposer.propose(write_set, lock.token, fail_if_locked=True)
                    lock.forget()
                    return outcome
        finally:
            lock.end()
        return None

    # -- a transaction ----------------------------------------------------------------------------

    def begins_implicit_block(self) -> bool:
        """Return whether the next statement is the first of a `delete()` or `bulk_create()`."""
        return self.django.in_implicit_block() and not self.executor.progress.history.count

    def execute(self, statement: UserStatement, for_update: Wanted | None) -> None:
        """Execute a statement of a transaction. Of a large `delete()`, only count the rows."""
        executor, parsed = self.executor, statement.parsed
        if parsed.keyword == "DELETE" and parsed.table and self.begins_implicit_block():
            executor.follow_schema(needs_lock=True)
            plan = executor.planner.plan(statement, WriteContext.FIRST_IN_DELETE)
            if isinstance(plan, BlindPlan):
                statement.cursor.answer_unexecuted(UnexecutedResult(plan.row_count))
                executor.remember(statement)
                executor.close_local()
                self.lock.begin_writing()
                executor.progress.history.writes, executor.progress.unexecuted = True, plan
                return
        executor.execute(statement, for_update)

    def commit(self) -> None:
        """Propose the transaction until it is applied, with a replay after each rejection."""
        executor, attempts = self.executor, 0
        while True:
            try:
                conflict = self._try_commit()
            except LockedOut:
                executor.reserve_keys()
                # The leader grants the write lock once the rows are free.
                executor.wait_for_lock(optional=False)
                continue
            if conflict is None:
                return
            # A rejected entry usually means that the lock was lost with a leader or raftnode.
            executor.progress.met_outage = True
            self.lock.note(LockEvent.LOST_OUTAGE)
            if (attempts := attempts + 1) == ATTEMPTS_MAX:
                raise conflict

    def _try_commit(self) -> TransactionConflict | None:
        """Propose what the transaction has changed. Return the conflict if a replay is due."""
        executor, progress, lock = self.executor, self.executor.progress, self.lock
        self.freshness.check_file()  # In a cluster that has gone back, indexes mean other entries.
        plan, progress.unexecuted = progress.unexecuted, None
        if plan is not None and lock.hold is not None:  # Its count holds only under the lock.
            return self.propose(self._on_snapshot(plan.operations))
        if not progress.is_caught_up:
            executor.prepare()
        journal = self.local.capture.read_journal()
        alone = progress.autocommit_statement
        if not progress.was_in_pieces and large_inserts.should_stage(
            self.local, self.proposer, [alone] if alone else progress.history.steps, journal
        ):
            executor.close_local()
            if lock.hold and progress.keys.reserve(self.proposer, lock.token):
                return self._commit_in_pieces(journal)
            executor.prepare()  # Without a lease of its keys, the insert is sent whole.
            journal = self.local.capture.read_journal()
        if self.local.capture.has_reassigned_orphan(journal):
            raise integrity_error(_NO_PARENT)
        write_set = self.collect(journal)
        executor.close_local()
        if lock.hold is not None and not progress.history.changes_schema:
            changes = write_set.operations if write_set else ()
            progress.keys.reserve_ignored(self.proposer, lock.token, changes)
        if write_set is not None:
            return self.propose(write_set)
        # No row has changed. Answers such as "no such row" are true of the whole cluster, unless
        # the leader that granted the lock had been deposed.
        lock.end()
        self.freshness.refresh(get_settings().commit_timeout_s)
        is_same_term = self.local.snapshot().term == progress.history.snapshot.term
        return None if is_same_term else TransactionConflict(CAME_FIRST)

    def _commit_in_pieces(self, journal: Journal) -> TransactionConflict | None:
        """Commit a large insert without the write lock, so that other writes get in between."""
        progress = self.executor.progress
        self.lock.end()
        progress.was_in_pieces = True
        with large_inserts.staged(self.proposer, self.executor.packer.operations(journal)) as rest:
            write_set = WriteSet(progress.history.snapshot.schema_version, rest)
            while True:
                try:
                    return self.propose(write_set)
                except LockedOut:
                    self.lock.take(progress.mode)

    def collect(self, journal: Journal) -> WriteSet | None:
        """Return the write-set of the journal, or None if no row has changed."""
        if journal.foreign_keys_hold is False:
            raise integrity_error(_NO_PARENT)
        changes = self.executor.packer.operations(journal)
        if not changes:
            return None
        return self._on_snapshot(changes, foreign_keys_off=journal.needs_no_foreign_keys)

    def _on_snapshot(
        self, changes: Sequence[Operation], *, foreign_keys_off: bool = False
    ) -> WriteSet:
        snapshot = self.executor.progress.history.snapshot
        return WriteSet(
            snapshot.schema_version,
            changes,
            foreign_keys_off=foreign_keys_off or not self.local.capture.foreign_keys_enabled(),
            # Safety rests on this, not on the lock: the entry is void if any write came in between.
            reads=Reads(snapshot.index, (ANY_TABLE,), ()),
        )

    def propose(self, write_set: WriteSet) -> TransactionConflict | None:
        """Propose the write-set, which ends the transaction's locks unless `LockedOut` is raised."""
        outcome = self.proposer.propose(write_set, self.lock.token, fail_if_locked=True)
        self.lock.forget()
        return self.conflict_of(outcome, write_set)

    def conflict_of(self, outcome: Outcome, write_set: WriteSet) -> TransactionConflict | None:
        """Return the conflict if a replay may help, and raise any other error of the verdict."""
        try:
            raise_apply_error(outcome, nothing_between=write_set.reads is not None)
        except TransactionConflict as conflict:
            return conflict
        return None
