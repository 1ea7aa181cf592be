"""Decides log entries one by one, inside a transaction that the caller begins and commits.

Each entry goes through these steps:

1. A proposal that was decided before gets its stored verdict again, and a late one gets EXPIRED.
2. A command other than a write-set goes to `commands.py`.
3. A write-set is rejected if its `migrate` has lost the migration lock, or if the schema or any
   row has changed since its snapshot.
4. Its operations are executed under a savepoint, which is rolled back if one of them is rejected.
   `change_recorder.py` records the rows that it has changed in subscribed tables.
5. The verdict is recorded under the proposal's id.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.applier import commands, conflicts, key_leases, legacy, migration_lock, staging
from raftdjango.applier.change_recorder import ChangeRecorder
from raftdjango.applier.errors import Rejected, TransactionLost, operational_error
from raftdjango.applier.foreign_key_checks import defer_sqlite_checks
from raftdjango.applier.log_entries import Applied
from raftdjango.applier.operations import OperationExecutor
from raftdjango.applier.outcomes import PRUNE_EVERY, Outcomes
from raftdjango.applier.restoring import lease_restored_keys
from raftdjango.applier.schema_cache import SchemaCache
from raftdjango.applier.table_sql import TableSqlCache
from raftdjango.entries import (
    ApplyResult,
    ApplyResultKind,
    BlindDelete,
    BlindUpdate,
    FormCluster,
    RaiseFormatVersion,
    Restore,
    Statement,
    Subscribe,
    WriteSet,
)
from raftdjango.entries.packed import has_operation
from raftdjango.system_tables.changes import Changes
from raftdjango.system_tables.errors import EnvironmentFault
from raftdjango.system_tables.schema import (
    AppliedState,
    read_state,
    reserved_names_in_use,
    write_state,
)

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable

    from raftdjango.applier.log_entries import LogEntry
    from raftdjango.entries import Body, Command

_SAVEPOINT = "raftdjango_entry"
_EXPIRED = ApplyResult(ApplyResultKind.EXPIRED)


class StateMachine:
    """Applies entries on one connection. Call `begin()`, `apply()` for each, then `store()`."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        *,
        execute_statement: Callable[[Statement], int],
        after_write_set: Callable[[WriteSet], None] | None = None,
        after_command: Callable[[Body], None] = lambda body: None,
    ) -> None:
        """Set up the state machine for a connection.

        `execute_statement` executes a replicated statement and returns its row count.
        `after_write_set` is called once a write-set has made all its changes, and may raise to stop
        the applier. `after_command` is called after a command of `commands.py` has taken effect.
        """
        self._connection = connection
        self._cursor = connection.cursor()
        self._cursor.row_factory = None
        self.schema = SchemaCache(connection)
        self.table_sql = TableSqlCache(self.schema)
        self.recorder = ChangeRecorder(self._cursor, self.schema)
        self._executor = OperationExecutor(
            connection,
            self.schema,
            self.table_sql,
            partial(self.recorder.execute, execute_statement),
        )
        self._outcomes = Outcomes(self._cursor)
        self._changes = Changes(self._cursor)
        self._after_write_set = after_write_set
        self._after_command = after_command
        self._foreign_keys_on = False
        self.state = AppliedState()
        """The state inside the open transaction. Its index advances only in `store()`."""

    def load_state(self) -> AppliedState:
        """Read and return the applied state that the database holds."""
        state = read_state(self._connection)
        if state is None:
            raise EnvironmentFault("The database is not prepared: it has no raftdjango_* tables.")
        self.schema.set_level(state.level)
        return state

    def begin(self, state: AppliedState, *, foreign_keys_on: bool) -> None:
        """Start from `state`. `foreign_keys_on` is the connection's `PRAGMA foreign_keys`."""
        self.state = state
        self._foreign_keys_on = foreign_keys_on

    def apply(
        self, entry: LogEntry, command: Command | None, forced: ApplyResult | None = None
    ) -> Applied:
        """Apply one entry. With a `forced` verdict, record that and do not execute the command."""
        proposal_id = verdict = None
        recorded = b""
        if command is not None:
            proposal_id = command.proposal_id
            verdict = self.earlier_verdict(entry, command)
            if verdict is None:
                verdict = forced or self._decide(entry, command.body)
                recorded = self._outcomes.record(entry.index, entry.time_ms, command, verdict)
        if entry.index % PRUNE_EVERY == 0:
            self._outcomes.prune(entry.time_ms)
            staging.prune(self._cursor, entry.time_ms)
            self.recorder.prune(entry)
        return Applied(entry.index, proposal_id, verdict, entry.time_ms, recorded)

    def earlier_verdict(self, entry: LogEntry, command: Command) -> ApplyResult | None:
        """Return the verdict of a duplicate or expired proposal, or None if it must be executed."""
        verdict = self._outcomes.find(command.proposal_id)
        if verdict is None and 0 < command.expires_at_ms < entry.time_ms:
            # EXPIRED is never stored. The proposal may have been applied long ago and its outcome
            # pruned since, and a stored verdict would contradict that outcome.
            return _EXPIRED
        return verdict

    def store(self, last: LogEntry) -> None:
        """Write the verdicts and the new applied state, after the transaction's last entry."""
        self._outcomes.store()
        self._changes.store()
        before = self.state
        self.state = AppliedState(
            last.index,
            last.term,
            last.time_ms,
            before.schema_version,
            before.cluster_id,
            before.group_name,
            before.level,
        )
        write_state(self._cursor, self.state)

    def forget_uncommitted(self) -> None:
        """Drop what is kept in memory about rows that a rollback may have undone."""
        self._executor.next_keys.clear()
        self._outcomes.forget_pending()
        self._changes.forget_pending()

    def _decide(self, entry: LogEntry, body: Body) -> ApplyResult:
        self.schema.set_level(self.state.level)
        try:
            if isinstance(body, WriteSet):
                return self._apply_write_set(entry, body)
            return self._apply_command(entry, body)
        except Rejected as rejected:
            return rejected.verdict

    def _apply_command(self, entry: LogEntry, body: Body) -> ApplyResult:
        self._executor.next_keys.clear()
        if isinstance(body, Restore):  # The connection is to the uploaded file.
            lease_restored_keys(self._cursor, self.schema)
            self._note_schema_change(entry)
            self.recorder.restored(entry)
            return ApplyResult(ApplyResultKind.APPLIED)
        if isinstance(body, Subscribe):
            tables = [body.table, *(parent for *_, parent in body.parents)]
            last_change = max(self.state.schema_version, *map(self._changes.last, tables))
            self.recorder.subscribe(entry, body, last_change)
            return ApplyResult(ApplyResultKind.APPLIED)
        verdict = commands.execute(self._cursor, self.schema, body, entry.time_ms)
        if isinstance(body, FormCluster):
            self.state = read_state(self._connection) or self.state
        elif isinstance(body, RaiseFormatVersion):
            self.state = replace(self.state, level=max(self.state.level, body.level))
        self._after_command(body)
        return verdict

    def _apply_write_set(self, entry: LogEntry, write_set: WriteSet) -> ApplyResult:
        if write_set.fence:
            migration_lock.check_fence(self._cursor, write_set.fence)
        has_statements = has_operation(write_set, Statement)
        reads = write_set.reads
        # A single statement means the same on any schema. Several do not: statements that rebuild a
        # table would drop the columns that were added since.
        fits_any_schema = has_statements and len(write_set.operations) == 1 and reads is None
        if not fits_any_schema and write_set.schema_version != self.state.schema_version:
            return ApplyResult(ApplyResultKind.CONFLICT, message=conflicts.SCHEMA_CHANGED)
        if reads is not None:
            conflicts.check_snapshot(self._changes, reads)
            if reads.queries:
                legacy.check_queries(self._connection, self._changes, reads, self.state.level)
        self.recorder.begin(entry)
        if has_statements or self._needs_savepoint(write_set):
            verdict = self._execute_or_undo(write_set, has_statements=has_statements)
        else:
            try:
                verdict = self._executor.execute(write_set)
            except Rejected:
                self.recorder.finish()  # The row stays if only reading what it returns has failed.
                raise
        self.recorder.finish()
        if self._after_write_set is not None:
            self._after_write_set(write_set)
        if has_statements:
            self._note_schema_change(entry)
        else:
            self._changes.note(self._executor.changed_tables, entry.index)
        return verdict

    def _needs_savepoint(self, write_set: WriteSet) -> bool:
        """Return False for a write-set of one SQL statement, which SQLite undoes if it fails.

        This rule is part of what an entry means, so changing it needs a new cluster level. Without
        a savepoint, a rejected insert keeps the key that `key_leases.choose_keys()` leased for it.
        """
        if len(write_set.operations) != 1:
            return True
        operation = write_set.operations[0]
        if isinstance(operation, Statement) or legacy.expects_row_count(operation):
            return True
        if isinstance(operation, (BlindUpdate, BlindDelete)) and len(operation.keys) != 1:
            return True
        sql = self.table_sql.get(operation.table)
        return sql.has_foreign_keys or sql.has_triggers

    def _execute_or_undo(self, write_set: WriteSet, *, has_statements: bool) -> ApplyResult:
        """Make all changes of a write-set, or make none and raise `Rejected`."""
        self._cursor.execute(f"SAVEPOINT {_SAVEPOINT}")
        try:
            if self._foreign_keys_on:
                with defer_sqlite_checks(self._connection, self.schema):
                    verdict = self._executor.execute(write_set)
            else:
                verdict = self._executor.execute(write_set)
            if has_statements:
                # The authorizer does not see the new name of a renamed table.
                if reserved := reserved_names_in_use(self._connection):
                    raise operational_error(f"the name {reserved[0]} is reserved")
                key_leases.sync_with_tables(
                    self._cursor, self.schema, self._executor.changed_tables
                )
        except Rejected as rejected:
            # The recorder may have made its triggers in the transaction that is lost.
            if has_statements or not self._connection.in_transaction:
                self.schema.clear()
            self._executor.next_keys.clear()
            if not self._connection.in_transaction:
                raise TransactionLost(rejected.verdict) from rejected
            self._cursor.execute(f"ROLLBACK TO {_SAVEPOINT}")
            self._cursor.execute(f"RELEASE {_SAVEPOINT}")
            raise
        self._cursor.execute(f"RELEASE {_SAVEPOINT}")
        return verdict

    def _note_schema_change(self, entry: LogEntry) -> None:
        self._changes.schema_changed()
        self.state = replace(self.state, schema_version=entry.index)
