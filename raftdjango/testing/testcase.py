"""Runs replicated transactions inside Django's `TestCase`, whose own transaction never commits.

The `atomic()` blocks opened by the test case are not treated as a transaction. Instead, the
outermost savepoint inside them represents the project's transaction, and releasing that savepoint
counts as a commit.

By default, writes bypass replication and go directly to SQLite, so a test suite runs almost as fast
as on stock SQLite. Statements that cannot be replicated are still rejected.

A write takes the full replication path if the test verifies replication, if it injects faults, or
if changes are being recorded for a subscription. In that case, the write-set is built from the
journal, the savepoint is rolled back, and the applier applies the entry on the same connection.

Outside a `TestCase`, for example in a `TransactionTestCase`, transactions run as in production.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from sqlite3 import IntegrityError
from time import monotonic
from typing import TYPE_CHECKING, Any

from raftdjango.backends.node_client import Outcome
from raftdjango.backends.node_client.own_writes import record_commit
from raftdjango.backends.sqlite3 import committer
from raftdjango.backends.sqlite3.apply_errors import raise_apply_error
from raftdjango.backends.sqlite3.consistent_reads import ConsistencyTracker
from raftdjango.backends.sqlite3.local_transaction import LocalState
from raftdjango.backends.sqlite3.replication import replication_of, test_case_write_counts
from raftdjango.backends.sqlite3.routing import StatementRouter
from raftdjango.backends.sqlite3.writes import execute_write
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict
from raftdjango.formats.entries import Statement, WriteSet, decode_command, encode_command
from raftdjango.formats.sql.classify import WRITE_KINDS, StatementKind
from raftdjango.formats.system_tables.events import read_subscriptions
from raftdjango.node.applier import LogEntry
from raftdjango.node.applier.foreign_key_checks import defer_sqlite_checks
from raftdjango.testing import injection
from raftdjango.testing.applier import TERM, NestedApplier, expected_digest

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.db.backends.base.base import BaseDatabaseWrapper

    from raftdjango.backends.node_client.consistency_levels import Level
    from raftdjango.backends.sqlite3.capture.triggers import Journal
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.formats.entries import WaitPolicy

SAVEPOINT = "raftdjango_nested"
FOREIGN_KEY_FAILED = "FOREIGN KEY constraint failed"
"""SQLite's error message, which is compared with apply results and must not be reworded."""


def in_test_case(wrapper: BaseDatabaseWrapper) -> bool:
    """Return whether the connection is inside the `atomic()` blocks of a `TestCase`."""
    blocks = wrapper.atomic_blocks
    return bool(blocks) and getattr(blocks[0], "_from_testcase", False)


def _verifies_replication(wrapper: BaseDatabaseWrapper) -> bool:
    return bool(wrapper.settings_dict["TEST"].get("VERIFY", False))


class RouterUnderTest(StatementRouter):
    """Routes the statements of a connection to a test database."""

    _savepoint_owner: Any = None
    """The `atomic(savepoint=False)` block for which this router has created a savepoint."""
    _has_uncaptured_writes = False
    """Whether the current block has written rows without recording them in the journal."""
    _applier: NestedApplier | None = None
    _has_subscriptions: bool | None = None
    """Cached result of the subscription lookup. It is reset after each entry or rollback."""

    @property
    def _in_test_case(self) -> bool:
        return in_test_case(self.django.wrapper)

    @property
    def _bypasses_replication(self) -> bool:
        """Whether writes go directly to SQLite, bypassing write capture and the applier."""
        return self._in_test_case and not (
            _verifies_replication(self.django.wrapper)
            or injection.has_injections(self.django.alias)
            or self._records_changes
        )

    @property
    def _records_changes(self) -> bool:
        if self._has_subscriptions is None:
            self._has_subscriptions = bool(read_subscriptions(self.local.connection))
        return self._has_subscriptions

    @property
    def needs_locks(self) -> bool:
        """Whether locks are needed. A `TestCase` transaction already excludes all other writers."""
        return not self._in_test_case

    @property
    def pins_keys(self) -> bool:
        """Whether an INSERT needs a parameter for its auto-increment primary key.

        Writes that bypass replication are never replayed, so they can use Django's unmodified SQL.
        """
        return not self._bypasses_replication

    def start_writing(self) -> None:
        """Acquire SQLite's write lock without acquiring the cluster-wide write lock."""
        if self._in_test_case:
            test_case_write_counts[self.django.alias] += 1
        if self.local.state is not LocalState.WRITING:
            self.executor.catch_up(writes=True)

    # -- savepoints -----------------------------------------------------------------------------

    def _count_test_case_blocks(self) -> int:
        """Return the number of outer `atomic()` blocks that were opened by the test case."""
        count = 0
        for block in self.django.wrapper.atomic_blocks:
            if not getattr(block, "_from_testcase", False):
                break
            count += 1
        return count

    def _transaction_savepoint(self) -> str | None:
        """Return the name of the savepoint that represents the project's transaction, if any."""
        # The test case's outermost block uses BEGIN, so it has no savepoint.
        savepoint_count = max(0, self._count_test_case_blocks() - 1)
        savepoint_ids = self.django.wrapper.savepoint_ids[:savepoint_count]
        test_case_savepoints = {str(name).lower() for name in savepoint_ids}
        savepoints = self.state.history.savepoints
        return next((name for name in savepoints if name not in test_case_savepoints), None)

    @property
    def in_autocommit(self) -> bool:
        return super().in_autocommit or (
            self._in_test_case
            and len(self.django.wrapper.atomic_blocks) == self._count_test_case_blocks()
            and self._transaction_savepoint() is None
        )

    def _execute_savepoint(self, kind: StatementKind, name: str) -> None:
        # If no transaction is open, SQLite has already rolled back and discarded all savepoints.
        if self.local.connection.in_transaction:
            self.local.connection.execute(f'{kind.value} "{name}"')
            self.executor.track_savepoint(kind, name)

    # -- executing statements -------------------------------------------------------------------

    def execute(self, statement: UserStatement, for_update: WaitPolicy | None) -> None:
        """Execute a statement that is part of a transaction.

        In a `TestCase`, acquire no locks, and commit when the outermost savepoint is released.
        """
        if not self._in_test_case:
            super().execute(statement, for_update)
            return
        # In IMMEDIATE mode, the test case's BEGIN acquired the write lock.
        self.executor.lock.release_all()
        if statement.is_row_write and self._bypasses_replication:
            self._execute_uncaptured(statement)
            return
        if statement.kind in WRITE_KINDS:
            self._prepare_capture()
        elif (
            statement.kind is StatementKind.RELEASE
            and statement.parsed.name == self._transaction_savepoint()
        ):
            # If the commit fails, the savepoint remains open so that Django can roll back to it.
            self._commit_savepoint(statement.parsed.name)
        self.executor.execute_locally(statement)
        if self.local.state is LocalState.READING:
            self.executor.record(statement)

    def _prepare_capture(self) -> None:
        self.start_writing()
        self.local.capture.invalidate_statement_cache()
        if self._transaction_savepoint() is None:
            # Committing involves rolling back to a savepoint, so create one if Django has not.
            self._execute_savepoint(StatementKind.SAVEPOINT, SAVEPOINT)
            blocks = self.django.wrapper.atomic_blocks
            self._savepoint_owner = blocks[self._count_test_case_blocks()]

    def _execute_uncaptured(self, statement: UserStatement) -> None:
        """Execute a write directly in SQLite, bypassing replication."""
        self.start_writing()
        local = self.local
        local.capture.prepare_triggers_for_capture(statement.sql)
        with local.guard.uncaptured():
            local.run(statement.run)
        if local.capture.captured_tables:
            # Clear the journal now. If it were cleared later, a failed commit would restore it.
            local.capture.clear()
        self._has_uncaptured_writes = True

    def try_autocommit_write(self, statement: UserStatement) -> bool:
        """Execute a write in autocommit mode. Return False if the write needs a transaction.

        This always returns True in a `TestCase`, where no other transaction can be opened.
        """
        if not self._in_test_case:
            return super().try_autocommit_write(statement)
        if statement.is_row_write and self._bypasses_replication:
            self._execute_uncaptured(statement)
            self._commit_uncaptured_writes()
        elif self._bypasses_replication or not super().try_autocommit_write(statement):
            self._commit_statement(statement)
        return True

    def schema_version(self) -> int:
        if not self._in_test_case:
            return super().schema_version()
        self.start_writing()
        return self.local.snapshot().schema_version

    def renew_snapshot(self, wait: Callable[[], object]) -> None:
        if self._in_test_case:
            wait()  # The test's transaction already has the latest snapshot.
        else:
            super().renew_snapshot(wait)

    # -- committing -----------------------------------------------------------------------------

    def commit_pending_block(self, kind: StatementKind | None = None) -> None:
        """Commit the writes of an `atomic(savepoint=False)` block if the block has exited.

        Django does not notify the backend when such a block exits, so the commit is deferred until
        the next statement. `kind` is the type of that statement.
        """
        owner = self._savepoint_owner
        if owner is None or owner in self.django.wrapper.atomic_blocks:
            return
        self._savepoint_owner = None
        if kind is StatementKind.ROLLBACK_TO:
            return
        try:
            self._commit_savepoint(SAVEPOINT)
        except BaseException:
            self._execute_savepoint(StatementKind.ROLLBACK_TO, SAVEPOINT)
            raise
        finally:
            self._execute_savepoint(StatementKind.RELEASE, SAVEPOINT)

    def _commit_statement(self, statement: UserStatement) -> None:
        """Commit a statement in its own transaction, retrying after each injected conflict."""
        for _ in range(committer.ATTEMPTS_MAX - 1):
            try:
                integrity_error = self._try_commit_statement(statement)
                break
            except TransactionConflict:
                continue
        else:
            integrity_error = self._try_commit_statement(statement)
        if integrity_error is not None:
            raise integrity_error

    def _try_commit_statement(self, statement: UserStatement) -> IntegrityError | None:
        """Execute and commit a statement. Return the `IntegrityError` that it raised, if any."""
        integrity_error = None
        self.start_writing()
        self.local.capture.invalidate_statement_cache()
        self._execute_savepoint(StatementKind.SAVEPOINT, SAVEPOINT)
        try:
            try:
                execute_write(self.local, statement, self.executor.planner)
            except IntegrityError as error:
                # Commit anyway: `OR FAIL` and `executemany()` keep the rows written so far.
                integrity_error = error
            self._commit_savepoint(SAVEPOINT)
        except BaseException:
            self._execute_savepoint(StatementKind.ROLLBACK_TO, SAVEPOINT)
            raise
        finally:
            self._execute_savepoint(StatementKind.RELEASE, SAVEPOINT)
        return integrity_error

    def _commit_uncaptured_writes(self) -> None:
        self._has_uncaptured_writes = False
        if self._bypasses_replication:
            record_commit()
            index = self.state.history.snapshot.index
            self.executor.proposer.record_write_set(index, monotonic(), is_applied=True)
            return
        # A fault was injected after the transaction began. Propose an empty write-set so that this
        # commit triggers the fault.
        if conflict := self.committer.propose(WriteSet(self.local.snapshot().schema_version, ())):
            raise conflict

    def _commit_savepoint(self, name: str) -> None:
        """Roll back the writes made since the savepoint, and redo them through the applier."""
        local = self.local
        if self._has_uncaptured_writes:
            self._commit_uncaptured_writes()
            return
        if local.state is not LocalState.WRITING or not local.capture.length():
            return
        # The snapshot has advanced because entries were applied inside the test's transaction.
        self.state.resume(local.snapshot())
        write_set = self.committer.build_write_set(local.capture.read_journal())
        self._execute_savepoint(StatementKind.ROLLBACK_TO, name)
        if write_set is None:
            return
        if Statement in map(type, write_set.operations):
            local.capture.drop_triggers()
        try:
            if conflict := self.committer.propose(write_set):
                raise conflict
        except CommitUncertain:
            # The injected fault may have applied the write. Recreate the savepoint so that Django's
            # rollback does not undo that write.
            self._execute_savepoint(StatementKind.RELEASE, name)
            self._execute_savepoint(StatementKind.SAVEPOINT, name)
            raise

    def forget(self) -> None:
        """Reset the per-transaction state, including any commit that is still deferred."""
        self._savepoint_owner = None
        self._has_uncaptured_writes = False
        self._has_subscriptions = None

    # -- applying entries -----------------------------------------------------------------------

    def apply_in_test_transaction(self, command: bytes, time_ms: int) -> Outcome:
        """Apply a command on this connection, inside the test case's transaction."""
        self.start_writing()
        capture = self.local.capture
        try:
            capture.prepare_triggers_for_statement()
            with capture.guard.disabled(), self.local.connection.without_factories():
                return injection.apply_or_fail(
                    self.django.alias,
                    command,
                    applied_index=lambda: self.local.snapshot().index,
                    apply=lambda: self._apply(command, time_ms),
                    unlock=lambda: None,
                )
        finally:
            # The capture triggers also fired for the applier's writes, so clear the journal.
            capture.clear()
            capture.schema_changed()
            self._has_subscriptions = None

    def _apply(self, command: bytes, time_ms: int) -> Outcome:
        connection = self.local.connection
        if self._applier is None:
            self._applier = NestedApplier(connection, self.local.capture.pinning)
        index = self.local.snapshot().index + 1
        entry = LogEntry(index, TERM, time_ms, command)
        result = self._applier.apply(entry)
        if result.message == FOREIGN_KEY_FAILED:
            # A `TestCase` only checks deferred foreign keys at the end of the test. To preserve
            # that behavior, discard the result and apply the entry again without the check.
            decoded = decode_command(command)
            assert isinstance(decoded.body, WriteSet)
            write_set = replace(decoded.body, foreign_keys_off=True)
            entry = replace(entry, command=encode_command(replace(decoded, body=write_set)))
            connection.execute("DELETE FROM main.raftdjango_outcome WHERE log_index = ?", (index,))
            connection.execute("UPDATE main.raftdjango_state SET applied_index = ?", (index - 1,))
            # SQLite's own checks cannot be disabled inside the test's transaction. Captured rows
            # have passed them once, statement by statement, but may fail them row by row.
            is_blind = write_set.reads is None
            with nullcontext() if is_blind else defer_sqlite_checks(connection):
                result = self._applier.apply(entry)
        return Outcome(result, index, winner_index=index)


class CommitterUnderTest(committer.Committer):
    """Adds verification and injected conflicts to the commits of a test database."""

    def build_write_set(self, journal: Journal) -> WriteSet | None:
        """Build the write-set. In verify mode, add a table digest for the applier to check."""
        write_set = super().build_write_set(journal)
        if write_set is None or not _verifies_replication(self.django.wrapper):
            return write_set
        with self.local.connection.without_factories():
            digest = expected_digest(self.local.connection, write_set)
        return replace(write_set, expected_digest=digest)

    def check_outcome(self, outcome: Outcome, write_set: WriteSet) -> TransactionConflict | None:
        """Return the conflict if the write should be retried. Raise any other error.

        An injected conflict in an explicit transaction is raised rather than returned. Otherwise,
        the transaction would be replayed successfully and the test would never see the conflict.
        """
        if not isinstance(outcome, injection.InjectedOutcome):
            return super().check_outcome(outcome, write_set)
        try:
            raise_apply_error(outcome)
        except TransactionConflict as conflict:
            if self.state.autocommit_write is None:
                raise
            return conflict
        return None


class ConsistentReadsUnderTest(ConsistencyTracker):
    """Implements consistent reads for a test database.

    Inside a `TestCase`, no other process can append entries, so waiting for a later index is
    pointless.
    """

    def before_reading_changes(self) -> None:
        """Perform any commit that was deferred until the next statement."""
        replication_of(self._django.wrapper).transaction.router.commit_pending_block()

    def record_index(self, index: int) -> None:
        """Remember nothing, because a rollback or `faults.lag()` can lower the file's index."""

    def wait_for_index(self, level: Level, deadline: float, timeout_s: float) -> int:
        if in_test_case(self._django.wrapper):
            index = self._local.snapshot().index
            if index < level.index:
                raise ClusterUnavailable(
                    f"The read requires log index {level.index}, but the test database is at index "
                    f"{index}. It cannot catch up because no other process writes to it."
                )
        return super().wait_for_index(level, deadline, timeout_s)
