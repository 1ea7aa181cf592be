"""Routes each statement either to the local transaction or directly to the cluster.

Most statements go to the `Executor`, which runs them locally. Blind writes are not run locally. In
autocommit mode, they go straight to the `Committer`. A large `delete()` is deferred until its
transaction commits.

Django's `TestCase` never commits, so its statements take different routes. Test databases therefore
use a subclass of `StatementRouter`, which is defined in `testing/testcase.py`.

This module also rejects the kinds of statements that cannot be replicated. Problems that only
become apparent when SQLite compiles a statement are detected by `capture/guard.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.apply_errors import (
    raise_apply_error,
)
from raftdjango.backends.sqlite3.blind.by_key import set_insert_result
from raftdjango.backends.sqlite3.capture import project_triggers
from raftdjango.backends.sqlite3.cursor import BlindResult
from raftdjango.backends.sqlite3.planner import BlindPlan, WriteContext
from raftdjango.exceptions import NotReplicable
from raftdjango.formats.entries import ApplyResultKind, BlindInsert, ChangeWhere, WriteSet
from raftdjango.formats.sql.classify import SAVEPOINT_KINDS, StatementKind
from raftdjango.formats.sql.tokenizer import tokenize
from raftdjango.formats.wire.legacy_texts import is_rejected_entry
from raftdjango.utils.advice import EACH, instruction

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.backends.sqlite3.committer import Committer
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.backends.sqlite3.executor import Executor
    from raftdjango.backends.sqlite3.proposer import Proposer
    from raftdjango.formats.entries import ApplyResult, Operation, WaitPolicy


class StatementRouter:
    """Routes the statements of one connection."""

    def __init__(self, django: DjangoState, executor: Executor, committer: Committer) -> None:
        self.django = django
        self.executor = executor
        self.committer = committer
        self.state = executor.state
        self.local = executor.local

    @property
    def needs_locks(self) -> bool:
        """Whether the transaction needs locks because other transactions may run concurrently."""
        return True

    @property
    def pins_keys(self) -> bool:
        """Whether INSERTs need a primary key parameter, so that a replay can reuse the same key."""
        return True

    @property
    def in_autocommit(self) -> bool:
        """Whether the next write will be committed immediately."""
        return self.django.wrapper.autocommit

    def renew_snapshot(self, wait: Callable[[], object]) -> None:
        """Call `wait` to wait for newer data, then move the transaction to a new snapshot."""
        self.executor.renew_snapshot(wait)

    def commit_pending_block(self, kind: StatementKind | None = None) -> None:
        """Commit an `atomic()` block that has exited without Django notifying the backend.

        This hook is only needed for test databases. `kind` is the kind of the next statement.
        """

    def forget(self) -> None:
        """Discard the state of a finished transaction. This is a hook for subclasses."""

    # -- Writes in autocommit mode -----------------------------------------------------------------

    def try_autocommit_write(self, statement: UserStatement) -> bool:
        """Commit the statement as a blind write. Return False if it needs a transaction instead."""
        if not statement.parsed.table:
            return False
        schema_version = self.schema_version()
        plan = self.executor.planner.plan(statement, WriteContext.AUTOCOMMIT)
        if not isinstance(plan, BlindPlan):
            return False
        operation = plan.operations[0]
        outcome = self.committer.propose_blind(WriteSet(schema_version, plan.operations), operation)
        if outcome is None:
            return False  # Unlike a blind write, a transaction can wait in the lock queue.
        result = outcome.apply_result
        if result.kind is ApplyResultKind.CONFLICT and isinstance(operation, ChangeWhere):
            if result.message != "schema":
                return False
            # Retry the blind write with the new schema. Falling back to a transaction would require
            # sending every changed row.
            return self.try_autocommit_write(statement)
        if _should_retry_as_transaction(result, operation):
            return False
        if result.kind is not ApplyResultKind.APPLIED:
            self.local.connection.last_write.record_failure(is_insert=statement.is_insert)
        raise_apply_error(outcome)
        if isinstance(operation, BlindInsert):
            spec = self.local.capture.spec(operation.table.name)
            set_insert_result(statement, spec, operation, result)
        else:
            statement.cursor.set_blind_result(BlindResult(result.row_count))
        return True

    def schema_version(self) -> int:
        """Refresh the cached table specs, and return the corresponding schema version."""
        return self.local.capture.sync_schema_version(self.local.snapshot().schema_version)

    # -- Statements in a transaction ---------------------------------------------------------------

    def begins_implicit_block(self) -> bool:
        """Return whether the next statement starts a `delete()` or `bulk_create()` transaction."""
        return self.django.in_implicit_block() and not self.state.history.count

    def execute(self, statement: UserStatement, for_update: WaitPolicy | None) -> None:
        """Execute a statement in a transaction.

        A large `delete()` is deferred as a blind write, and this method only counts the matching
        rows.
        """
        executor = self.executor
        parsed = statement.parsed
        if parsed.keyword == "DELETE" and parsed.table and self.begins_implicit_block():
            executor.sync_schema(needs_lock=True)
            plan = executor.planner.plan(statement, WriteContext.FIRST_IN_DELETE)
            if isinstance(plan, BlindPlan) and not self._may_change_locked_rows(plan):
                executor.defer_blind_write(statement, plan)
                return
        executor.execute(statement, for_update)

    def _may_change_locked_rows(self, plan: BlindPlan) -> bool:
        """Return whether a write must run locally, in order to find the rows that it waits for."""
        hold = self.executor.lock.hold
        return hold is not None and any(
            isinstance(operation, ChangeWhere) and operation.table.name in hold.locked_tables
            for operation in plan.operations
        )


def _should_retry_as_transaction(result: ApplyResult, operation: Operation) -> bool:
    """Return whether a failed blind write may succeed if it is retried as a regular transaction."""
    if result.kind is ApplyResultKind.CONFLICT:
        return result.message == "schema"
    # The applier cannot read a row that contains invalid UTF-8, whereas a transaction in the
    # application process can.
    return (
        result.kind is ApplyResultKind.OPERATIONAL_ERROR
        and not isinstance(operation, BlindInsert)
        and not is_rejected_entry(result.message)
    )


def check_replicable(
    statement: UserStatement, django: DjangoState, *, in_transaction: bool
) -> None:
    """Raise `NotReplicable` if the statement would bypass replication or break a replay."""
    kind = statement.kind
    keyword = statement.parsed.keyword
    if kind is StatementKind.UNSUPPORTED:
        raise NotReplicable(_describe_unsupported(statement, django.alias))
    if kind is StatementKind.TRANSACTION:
        raise NotReplicable(
            f"{keyword} cannot be executed as raw SQL, because it would bypass replication. Use "
            "atomic(), commit() or rollback() from django.db.transaction instead."
        )
    if kind in SAVEPOINT_KINDS and django.wrapper.autocommit:
        raise NotReplicable(
            "Savepoints are not supported outside a transaction on a replicated database, because "
            "they would start a transaction implicitly. Use django.db.transaction.atomic() instead."
        )
    if (
        kind is StatementKind.PRAGMA
        and in_transaction
        and "case_sensitive_like" in statement.sql.lower()
    ):
        raise NotReplicable(
            "PRAGMA case_sensitive_like cannot be set inside a transaction, because earlier "
            "statements could match different rows if the transaction is replayed. Set it outside "
            "the transaction."
        )


def _describe_unsupported(statement: UserStatement, alias: str) -> str:
    keyword = statement.parsed.keyword
    if keyword == "VACUUM" and any(token.symbol == "INTO" for token in tokenize(statement.sql)):
        return (
            "VACUUM INTO is not supported on a replicated database, because the copy would "
            "contain this node's replication state. To copy the data to an ordinary SQLite file, "
            f"{instruction('backup', 'FILE', '--database', alias)}."
        )
    message = (
        f"{keyword} is not supported on a replicated database, because it would affect only this "
        "machine's database file."
    )
    if keyword == "VACUUM":
        message += f" Instead, {instruction('vacuum', node=EACH)}."
    return message


def check_triggers_supported(
    statement: UserStatement, proposer: Proposer, *, may_wait: bool
) -> None:
    """Reject creating a trigger or full-text table unless all nodes support these features."""
    if statement.parsed.name not in {"TRIGGER", "VIRTUAL"}:
        return
    if may_wait:
        proposer.wait_for_format_version(project_triggers.FORMAT_VERSION)
    if proposer.client.format_version() < project_triggers.FORMAT_VERSION:
        raise NotReplicable(
            "Triggers and full-text tables cannot be created until all nodes support them. At "
            "least one node is running an earlier release or has been down since the upgrade. "
            "Upgrade or start that node, then try again."
        )
