"""Applies log entries one at a time, inside a transaction that the caller begins and commits.

Each entry goes through these steps:

1. A duplicate proposal gets its stored apply result, and an expired proposal gets EXPIRED.
2. A command other than a write-set is passed to `commands.py`.
3. A write-set is rejected if it comes from a `migrate` that has lost the migration lock, or if the
   schema or any row has changed since its snapshot.
4. The write-set's operations are executed, and `change_recorder.py` records the changed rows of
   subscribed tables. If an operation is rejected, the caller must roll back (see `engine.py`).
5. The apply result is recorded under the proposal's id.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.formats.entries import (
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
from raftdjango.formats.entries.packed import has_operation
from raftdjango.formats.system_tables.changes import ALL_TABLES, TableChanges
from raftdjango.formats.system_tables.errors import EnvironmentFault
from raftdjango.formats.system_tables.schema import (
    AppliedState,
    read_state,
    reserved_names_in_use,
    write_state,
)
from raftdjango.node.applier import commands, conflicts, key_leases, legacy, migration_lock, staging
from raftdjango.node.applier.change_recorder import ChangeRecorder
from raftdjango.node.applier.errors import Rejected, RollbackRequired, operational_error
from raftdjango.node.applier.foreign_key_checks import defer_sqlite_checks
from raftdjango.node.applier.log_entries import Applied
from raftdjango.node.applier.operations import OperationExecutor
from raftdjango.node.applier.outcomes import PRUNE_INTERVAL_ENTRIES, Outcomes
from raftdjango.node.applier.restoring import lease_restored_keys
from raftdjango.node.applier.schema_cache import SchemaCache
from raftdjango.node.applier.table_sql import TableSqlCache

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable

    from raftdjango.formats.entries import Body, Command
    from raftdjango.node.applier.log_entries import LogEntry

_EXPIRED = ApplyResult(ApplyResultKind.EXPIRED)


class StateMachine:
    """Applies entries on one connection.

    For each transaction, call `begin()`, then `apply()` for each entry, and finally `store()`.
    """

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
        `after_write_set` is called once a write-set has made all its changes, and may raise an
        exception to stop the applier. `after_command` is called after a command that is handled by
        `commands.py` has taken effect.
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
        self._table_changes = TableChanges(self._cursor)
        self._after_write_set = after_write_set
        self._after_command = after_command
        self._foreign_keys_on = False
        self.changed_tables: set[str] = set()
        """The tables whose waiters must be woken. Apply results never depend on this set.

        Triggers need no special handling. A trigger that writes to ordinary tables fires only in
        the application process, so its changes are operations of the write-set.
        """
        self.state = AppliedState()
        """The applied state within the open transaction. Only `store()` advances its index."""

    def load_state(self) -> AppliedState:
        """Read the applied state from the database and return it."""
        state = read_state(self._connection)
        if state is None:
            raise EnvironmentFault(
                "The database has not been prepared for replication: the raftdjango_* system "
                "tables are missing."
            )
        self.schema.set_format_version(state.format_version)
        return state

    def begin(self, state: AppliedState, *, foreign_keys_on: bool) -> None:
        """Start applying entries on top of `state`.

        `foreign_keys_on` must match the connection's `PRAGMA foreign_keys` setting.
        """
        self.state = state
        self._foreign_keys_on = foreign_keys_on
        self.recorder.begin_transaction()

    def apply(
        self, entry: LogEntry, command: Command | None, forced_result: ApplyResult | None = None
    ) -> Applied:
        """Apply one entry, or raise `RollbackRequired`.

        If `forced_result` is given, record it as the entry's result instead of executing the
        command.
        """
        proposal_id = None
        result = None
        recorded = b""
        if command is not None:
            proposal_id = command.proposal_id
            result = self.earlier_result(entry, command)
            if result is None:
                result = forced_result or self._execute_body(entry, command.body)
                recorded = self._outcomes.record(entry.index, entry.time_ms, command, result)
        if entry.index % PRUNE_INTERVAL_ENTRIES == 0:
            self._outcomes.prune(entry.time_ms)
            staging.prune(self._cursor, entry.time_ms)
            self.recorder.prune(entry)
        return Applied(entry.index, proposal_id, result, entry.time_ms, recorded)

    def apply_rejected(
        self, entry: LogEntry, command: Command | None, rejection: RollbackRequired
    ) -> Applied:
        """Apply an entry whose first attempt was rolled back, without executing it again."""
        if rejection.leased_table:
            key_leases.choose_keys(self._cursor, self.schema, rejection.leased_table, 1)
        return self.apply(entry, command, rejection.result)

    def earlier_result(self, entry: LogEntry, command: Command) -> ApplyResult | None:
        """Return the result of a duplicate or expired proposal, or None if it must be executed."""
        result = self._outcomes.find(command.proposal_id)
        if result is None and 0 < command.expires_at_ms < entry.time_ms:
            # EXPIRED is never stored. The proposal may have been applied long ago and its outcome
            # pruned since then, in which case a stored EXPIRED would contradict the real outcome.
            return _EXPIRED
        return result

    def store(self, last_entry: LogEntry) -> None:
        """Write the apply results and the new applied state after the transaction's last entry."""
        self._outcomes.store()
        self._table_changes.store()
        previous = self.state
        self.state = AppliedState(
            last_entry.index,
            last_entry.term,
            last_entry.time_ms,
            previous.schema_version,
            previous.cluster_id,
            previous.group_name,
            previous.format_version,
        )
        write_state(self._cursor, self.state)

    def discard_uncommitted(self) -> None:
        """Discard any cached data that a rollback may have invalidated."""
        self._executor.next_keys.clear()
        self._outcomes.discard_pending()
        self._table_changes.discard_pending()
        self.recorder.discard_uncommitted()

    def _execute_body(self, entry: LogEntry, body: Body) -> ApplyResult:
        self.schema.set_format_version(self.state.format_version)
        try:
            if isinstance(body, WriteSet):
                return self._apply_write_set(entry, body)
            return self._apply_command(entry, body)
        except Rejected as rejected:
            return rejected.result

    def _apply_command(self, entry: LogEntry, body: Body) -> ApplyResult:
        self._executor.next_keys.clear()
        # For a restore, this state machine is connected to the uploaded file.
        if isinstance(body, Restore):
            lease_restored_keys(self._cursor, self.schema)
            self._record_schema_change(entry)
            self.recorder.record_restore(entry)
            return ApplyResult(ApplyResultKind.APPLIED)
        if isinstance(body, Subscribe):
            tables = [body.table, *(parent for *_, parent in body.parents)]
            last_change_index = max(
                self.state.schema_version, *map(self._table_changes.last, tables)
            )
            self.recorder.subscribe(entry, body, last_change_index)
            self.changed_tables.add(body.table)  # The recorder may have recorded a reset.
            return ApplyResult(ApplyResultKind.APPLIED)
        result = commands.execute(self._cursor, self.schema, body, entry.time_ms)
        if isinstance(body, FormCluster):
            self.state = read_state(self._connection) or self.state
        elif isinstance(body, RaiseFormatVersion):
            self.state = replace(
                self.state, format_version=max(self.state.format_version, body.format_version)
            )
        self._after_command(body)
        return result

    def _apply_write_set(self, entry: LogEntry, write_set: WriteSet) -> ApplyResult:
        if write_set.fence:
            migration_lock.check_fence(self._cursor, write_set.fence)
        has_statements = has_operation(write_set, Statement)
        if self._has_schema_conflict(write_set, has_statements=has_statements):
            return ApplyResult(ApplyResultKind.CONFLICT, message=conflicts.SCHEMA_CHANGED)
        reads = write_set.reads
        if reads is not None:
            conflicts.check_snapshot(self._table_changes, reads)
            if reads.queries:
                legacy.check_queries(
                    self._connection, self._table_changes, reads, self.state.format_version
                )
        self.recorder.begin(entry)
        result = self._execute_write_set(entry, write_set, has_statements=has_statements)
        self.recorder.finish()
        if self._after_write_set is not None:
            self._after_write_set(write_set)
        if has_statements:
            self._record_schema_change(entry)
        else:
            self._table_changes.record(self._executor.changed_tables, entry.index)
            self.changed_tables |= self._executor.changed_tables
        return result

    def _has_schema_conflict(self, write_set: WriteSet, *, has_statements: bool) -> bool:
        """Return whether the write-set depends on a schema version that is no longer current."""
        # A single statement is valid for any schema version. A sequence of statements may not be.
        # For example, a table rebuild would drop any columns that were added in the meantime.
        if has_statements and len(write_set.operations) == 1 and write_set.reads is None:
            return False
        return write_set.schema_version != self.state.schema_version

    def _is_single_write(self, write_set: WriteSet) -> bool:
        """Return whether the write-set changes rows with one statement, and needs no later checks.

        This rule affects the replicated state, so changing it requires a new format version. If
        such a write-set is rejected, it keeps the key that `key_leases.choose_keys()` leased for
        it, and also its row if only reading the result failed. Other rejected write-sets have no
        effect at all.
        """
        if len(write_set.operations) != 1:
            return False
        operation = write_set.operations[0]
        if isinstance(operation, Statement) or legacy.expects_row_count(operation):
            return False
        if isinstance(operation, (BlindUpdate, BlindDelete)) and len(operation.keys) != 1:
            return False
        sql = self.table_sql.get(operation.table)
        return not sql.has_foreign_keys and not sql.has_triggers

    def _execute_write_set(
        self, entry: LogEntry, write_set: WriteSet, *, has_statements: bool
    ) -> ApplyResult:
        """Execute a write-set. Raise `Rejected` only if the transaction may still commit."""
        is_single_write = not has_statements and self._is_single_write(write_set)
        try:
            return self._execute_operations(write_set, has_statements=has_statements)
        except Rejected as rejected:
            if not is_single_write:
                raise RollbackRequired(entry.index, rejected.result) from rejected
            if rejected.is_failed_statement:
                leased_table = self._executor.leased_table
                raise RollbackRequired(entry.index, rejected.result, leased_table) from rejected
            # The write itself may have succeeded, with the error occurring only when its result was
            # read. The row then remains in the table, so the change must still be recorded.
            self.recorder.finish()
            self.changed_tables |= self._executor.changed_tables
            raise

    def _execute_operations(self, write_set: WriteSet, *, has_statements: bool) -> ApplyResult:
        """Execute a write-set, or raise `Rejected` and leave its partial changes in place."""
        # With ON UPDATE CASCADE, the change to the child is captured before the change to the
        # parent, so an immediate foreign key check would fail.
        if self._foreign_keys_on and self.schema.has_update_actions():
            with defer_sqlite_checks(self._connection):
                result = self._executor.execute(write_set)
        else:
            result = self._executor.execute(write_set)
        if has_statements:
            # The authorizer cannot prevent a table from being renamed to a reserved name, because
            # SQLite does not pass the new name to the authorizer.
            if reserved_names := reserved_names_in_use(self._connection):
                # This text is stored in apply results. Rewording it would make nodes diverge.
                raise operational_error(f"the name {reserved_names[0]} is reserved")
            key_leases.sync_with_tables(self._cursor, self.schema, self._executor.changed_tables)
        return result

    def _record_schema_change(self, entry: LogEntry) -> None:
        self._table_changes.schema_changed()
        self.changed_tables.add(ALL_TABLES)
        self.state = replace(self.state, schema_version=entry.index)
