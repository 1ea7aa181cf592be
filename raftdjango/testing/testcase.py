"""Runs replicated transactions inside Django's `TestCase`, whose own transaction never commits.

The `atomic()` blocks that the test case has opened count as "no transaction", and the release of
the first savepoint inside them counts as a commit. Usually the rows stay as SQLite has written
them, so a suite takes little longer than on stock SQLite. What cannot be replicated is still
refused.

If a test verifies replication or injects faults, or if changes are recorded for a subscription, a
write goes the whole way: its journal is collected, its savepoint is rolled back, and the applier
applies its entry on the same connection.

Outside of a `TestCase`, as in a `TransactionTestCase`, transactions run as in production.
"""

from __future__ import annotations

from dataclasses import replace
from sqlite3 import IntegrityError
from time import monotonic
from typing import TYPE_CHECKING, Any

from raftdjango.applier import LogEntry
from raftdjango.backends.sqlite3 import committer
from raftdjango.backends.sqlite3.apply_errors import raise_apply_error
from raftdjango.backends.sqlite3.consistent_reads import ConsistencyTracker
from raftdjango.backends.sqlite3.local_transaction import LocalState
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.backends.sqlite3.writes import execute_write
from raftdjango.client import Outcome
from raftdjango.client.own_writes import record_commit
from raftdjango.entries import Statement, WriteSet, decode_command, encode_command
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict
from raftdjango.sql.classify import WRITES, Kind
from raftdjango.system_tables.events import read_subscriptions
from raftdjango.testing import injection
from raftdjango.testing.applier import NestedApplier, expected_digest

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.db.backends.base.base import BaseDatabaseWrapper

    from raftdjango.backends.sqlite3.capture.triggers import Journal
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.client.consistency_levels import Level
    from raftdjango.entries import Wanted

SAVEPOINT = "raftdjango_nested"
FOREIGN_KEY_FAILED = "FOREIGN KEY constraint failed"


def in_test_case(wrapper: BaseDatabaseWrapper) -> bool:
    """Return whether the connection is inside the `atomic()` blocks of a `TestCase`."""
    blocks = wrapper.atomic_blocks
    return bool(blocks) and getattr(blocks[0], "_from_testcase", False)


class CommitterUnderTest(committer.Committer):
    """Commits the writes of a connection to a test database."""

    _owner: Any = None
    """The `atomic(savepoint=False)` block for which this class has opened a savepoint."""
    _has_kept_rows = False
    """Whether the open block has written rows that are not in the journal."""
    _applier: NestedApplier | None = None
    _has_subscriptions: bool | None = None
    """None if that has not been looked up since the last entry or rollback."""

    @property
    def _in_test_case(self) -> bool:
        return in_test_case(self.django.wrapper)

    @property
    def _verifies(self) -> bool:
        return bool(self.django.wrapper.settings_dict["TEST"].get("VERIFY", False))

    @property
    def _keeps_rows(self) -> bool:
        """Whether rows stay as SQLite writes them, without capture and applier."""
        return self._in_test_case and not (
            self._verifies or injection.are_injected(self.django.alias) or self._records_changes
        )

    @property
    def _records_changes(self) -> bool:
        if self._has_subscriptions is None:
            self._has_subscriptions = bool(read_subscriptions(self.local.connection))
        return self._has_subscriptions

    @property
    def takes_locks(self) -> bool:
        """No other transaction can write while that of a `TestCase` is open."""
        return not self._in_test_case

    @property
    def pins_keys(self) -> bool:
        """Rows that stay are never replayed, so their INSERTs are those of stock Django."""
        return not self._keeps_rows

    def start_writing(self) -> None:
        """Take SQLite's own write lock, without the cluster's."""
        if self.local.state is not LocalState.WRITING:
            self.executor.catch_up(writes=True)

    # -- which savepoint stands for the transaction ---------------------------------------------

    def _test_case_blocks(self) -> int:
        """Return how many of the open `atomic()` blocks, from the outside, are the test case's."""
        count = 0
        for block in self.django.wrapper.atomic_blocks:
            if not getattr(block, "_from_testcase", False):
                break
            count += 1
        return count

    def _outermost(self) -> str | None:
        """Return the savepoint that stands for the project's transaction, if one is open."""
        ids = self.django.wrapper.savepoint_ids[: max(0, self._test_case_blocks() - 1)]
        of_test_case = {str(name).lower() for name in ids}
        savepoints = self.executor.progress.history.savepoints
        return next((name for name in savepoints if name not in of_test_case), None)

    @property
    def in_autocommit(self) -> bool:
        return super().in_autocommit or (
            self._in_test_case
            and len(self.django.wrapper.atomic_blocks) == self._test_case_blocks()
            and self._outermost() is None
        )

    def _savepoint(self, kind: Kind, name: str) -> None:
        if self.local.connection.in_transaction:  # Otherwise SQLite has undone everything.
            self.local.connection.execute(f'{kind.value} "{name}"')
            self.executor.track_savepoint(kind, name)

    # -- execute --------------------------------------------------------------------------------

    def execute(self, statement: UserStatement, for_update: Wanted | None) -> None:
        """In a `TestCase`, take no lock, and commit at the release of the outermost savepoint."""
        if not self._in_test_case:
            super().execute(statement, for_update)
            return
        self.lock.release_all()  # In the mode IMMEDIATE the test case's BEGIN has taken it.
        if statement.is_row_write and self._keeps_rows:
            self._keep(statement)
            return
        if statement.kind in WRITES:
            self._prepare_capture()
        elif statement.kind is Kind.RELEASE and statement.parsed.name == self._outermost():
            # If this fails, the savepoint stays open, and Django rolls back to it.
            self._commit_savepoint(statement.parsed.name)
        self.executor.perform(statement)
        if self.local.state is LocalState.READING:
            self.executor.record(statement)

    def _prepare_capture(self) -> None:
        self.start_writing()
        self.local.capture.invalidate_statement_cache()
        if self._outermost() is None:  # A block without a savepoint needs one to be rolled back to.
            self._savepoint(Kind.SAVEPOINT, SAVEPOINT)
            self._owner = self.django.wrapper.atomic_blocks[self._test_case_blocks()]

    def _keep(self, statement: UserStatement) -> None:
        """Execute a write whose rows stay."""
        self.start_writing()
        local = self.local
        local.capture.prepare_triggers_for_capture(statement.sql)
        with local.guard.uncaptured():
            local.run(statement.run)
        if local.capture.installed:
            local.capture.clear()  # A later clearing would be undone by a commit that fails.
        self._has_kept_rows = True

    def try_autocommit_write(self, statement: UserStatement) -> bool:
        """In a `TestCase`, commit every write here, since no other transaction can be opened."""
        if not self._in_test_case:
            return super().try_autocommit_write(statement)
        if statement.is_row_write and self._keeps_rows:
            self._keep(statement)
            self._commit_kept_rows()
        elif self._keeps_rows or not super().try_autocommit_write(statement):
            self._commit_single(statement)
        return True

    def schema_version(self) -> int:
        if not self._in_test_case:
            return super().schema_version()
        self.start_writing()
        return self.local.snapshot().schema_version

    def renew(self, wait: Callable[[], object]) -> None:
        if self._in_test_case:
            wait()  # The test's own transaction has the latest snapshot.
        else:
            super().renew(wait)

    # -- commit ---------------------------------------------------------------------------------

    def commit_pending_block(self, kind: Kind | None = None) -> None:
        """Commit what a block without a savepoint has written, if that block has ended.

        Django does not tell the backend of its end, so the next statement, of `kind`, does this.
        """
        if self._owner is None or self._owner in self.django.wrapper.atomic_blocks:
            return
        self._owner = None
        if kind is Kind.ROLLBACK_TO:
            return
        try:
            self._commit_savepoint(SAVEPOINT)
        except BaseException:
            self._savepoint(Kind.ROLLBACK_TO, SAVEPOINT)
            raise
        finally:
            self._savepoint(Kind.RELEASE, SAVEPOINT)

    def _commit_single(self, statement: UserStatement) -> None:
        """Commit a statement as a transaction of its own, again after each injected conflict."""
        for _ in range(committer.ATTEMPTS_MAX - 1):
            try:
                failure = self._try_single(statement)
                break
            except TransactionConflict:
                continue
        else:
            failure = self._try_single(statement)
        if failure is not None:
            raise failure

    def _try_single(self, statement: UserStatement) -> IntegrityError | None:
        failure = None
        self.start_writing()
        self.local.capture.invalidate_statement_cache()
        self._savepoint(Kind.SAVEPOINT, SAVEPOINT)
        try:
            try:
                execute_write(self.local, statement, self.executor.planner)
            except IntegrityError as error:
                failure = error  # `OR FAIL` and `executemany()` keep the rows before the error.
            self._commit_savepoint(SAVEPOINT)
        except BaseException:
            self._savepoint(Kind.ROLLBACK_TO, SAVEPOINT)
            raise
        finally:
            self._savepoint(Kind.RELEASE, SAVEPOINT)
        return failure

    def _commit_kept_rows(self) -> None:
        self._has_kept_rows = False
        if self._keeps_rows:
            record_commit()
            index = self.executor.progress.history.snapshot.index
            self.proposer.record_write_set(index, monotonic(), is_applied=True)
        # A fault was injected after the transaction began, and this commit has to meet it.
        elif conflict := self.propose(WriteSet(self.local.snapshot().schema_version, ())):
            raise conflict

    def _commit_savepoint(self, name: str) -> None:
        """Undo what was written since the savepoint, and have the applier write it again."""
        local = self.local
        if self._has_kept_rows:
            self._commit_kept_rows()
            return
        if local.state is not LocalState.WRITING or not local.capture.length():
            return
        # Earlier entries were applied inside the test's transaction, which moved its snapshot on.
        self.executor.progress.history.snapshot = local.snapshot()
        write_set = self.collect(local.capture.read_journal())
        self._savepoint(Kind.ROLLBACK_TO, name)
        if write_set is None:
            return
        if Statement in map(type, write_set.operations):
            local.capture.drop_triggers()
        try:
            if conflict := self.propose(write_set):
                raise conflict
        except CommitUncertain:
            # An injected fault may have applied the write. It must outlast Django's rollback.
            self._savepoint(Kind.RELEASE, name)
            self._savepoint(Kind.SAVEPOINT, name)
            raise

    def collect(self, journal: Journal) -> WriteSet | None:
        """With `TEST["VERIFY"]`, add a digest of the written tables, which the applier compares."""
        write_set = super().collect(journal)
        if write_set is None or not self._verifies:
            return write_set
        with self.local.connection.plain():
            digest = expected_digest(self.local.connection, write_set)
        return replace(write_set, expected_digest=digest)

    def check_outcome(self, outcome: Outcome, write_set: WriteSet) -> TransactionConflict | None:
        """Let an injected conflict reach the project's code, although a replay would succeed."""
        if not isinstance(outcome, injection.InjectedOutcome):
            return super().check_outcome(outcome, write_set)
        try:
            raise_apply_error(outcome)
        except TransactionConflict as conflict:
            if self.executor.progress.autocommit_statement is None:
                raise
            return conflict
        return None

    def forget(self) -> None:
        """Also drop any block that waits for `settle`."""
        self._owner, self._has_kept_rows, self._has_subscriptions = None, False, None

    # -- apply ----------------------------------------------------------------------------------

    def apply_here(self, command: bytes, time_ms: int) -> Outcome:
        """Apply a command inside the test case's transaction, on this connection."""
        self.start_writing()
        capture = self.local.capture
        try:
            capture.prepare_triggers_for_statement()
            with capture.guard.unlocked(), self.local.connection.plain():
                return injection.apply_or_fail(
                    self.django.alias,
                    command,
                    applied_index=lambda: self.local.snapshot().index,
                    apply=lambda: self._apply(command, time_ms),
                    unlock=lambda: None,
                )
        finally:
            # The triggers have captured the applier's writes too.
            capture.clear()
            capture.schema_changed()
            self._has_subscriptions = None

    def _apply(self, command: bytes, time_ms: int) -> Outcome:
        connection = self.local.connection
        if self._applier is None:
            self._applier = NestedApplier(connection, self.local.capture.pinning)
        index = self.local.snapshot().index + 1
        entry = LogEntry(index, 1, time_ms, command)
        verdict = self._applier.apply(entry)
        if verdict.message == FOREIGN_KEY_FAILED:
            # As in any `TestCase`, deferred foreign keys are checked when the test ends.
            entry = replace(entry, command=_without_foreign_keys(command))
            connection.execute("DELETE FROM main.raftdjango_outcome WHERE log_index = ?", (index,))
            connection.execute("UPDATE main.raftdjango_state SET applied_index = ?", (index - 1,))
            verdict = self._applier.apply(entry)
        return Outcome(verdict, index, winner_index=index)


def _without_foreign_keys(encoded: bytes) -> bytes:
    command = decode_command(encoded)
    assert isinstance(command.body, WriteSet)
    return encode_command(replace(command, body=replace(command.body, foreign_keys_off=True)))


class FreshnessUnderTest(ConsistencyTracker):
    """Knows that a `TestCase` rolls its entries back, and that no other process adds any."""

    def before_reading_changes(self) -> None:
        """Commit a block that has ended, as the next statement would."""
        replication_of(self._django.wrapper).transaction.committer.commit_pending_block()

    def record_index(self, index: int) -> None:
        if not in_test_case(self._django.wrapper):
            super().record_index(index)

    def wait_for_index(self, level: Level, deadline: float, timeout_s: float) -> int:
        index = self._local.snapshot().index if in_test_case(self._django.wrapper) else level.index
        if index < level.index:
            raise ClusterUnavailable(
                f"A read was to show the database as of log index {level.index}, and this test's has "
                f"come to {index}. No other process writes to it, so it will not come further."
            )
        return super().wait_for_index(level, deadline, timeout_s)
