"""Execute a write locally and record it in the journal, either as changed rows or as SQL."""

from __future__ import annotations

from contextlib import contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3.capture.guard import WritesVirtualTable
from raftdjango.backends.sqlite3.capture.journal import new_pins
from raftdjango.backends.sqlite3.capture.project_triggers import make_replicable
from raftdjango.backends.sqlite3.cursor import UserStatement
from raftdjango.backends.sqlite3.parameters import to_positional
from raftdjango.backends.sqlite3.planner import ExecutedPlan, WriteContext
from raftdjango.backends.sqlite3.space_check import measuring
from raftdjango.exceptions import NotReplicable
from raftdjango.formats.sql.classify import StatementKind
from raftdjango.formats.sql.pinning import nondeterminism_reason
from raftdjango.formats.sql.virtual_tables import table_filled_without_order, virtual_tables

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.backends.sqlite3.planner import Planner

STATEMENT_SAVEPOINT = "raftdjango_statement"
_UNORDERED_MESSAGE = (
    'This statement cannot be replicated, because it fills the full-text table "{table}" in no '
    "particular order, so the rows could get different rowids on each node. Insert the rowid "
    "column too, or add ORDER BY with a unique column to the SELECT. The statement was: {sql}"
)


def execute_write(local: LocalTransaction, statement: UserStatement, planner: Planner) -> None:
    """Execute a write in the local transaction and record its effects in the journal."""
    if planner.plan(statement, WriteContext.TRANSACTION) is ExecutedPlan.ROWS:
        local.capture.prepare_triggers_for_capture(statement.sql)
        # A write to a virtual table is only detected when SQLite compiles the statement. In that
        # case, fall back to replicating the statement as SQL.
        with suppress(WritesVirtualTable):
            local.run(statement.run)
            return
    # Outside a migration, a row write gets here only as an ordinary write to a virtual table.
    is_ordinary = statement.is_row_write and not local.is_migrating
    local.capture.may_miss_cascades |= not is_ordinary
    try:
        with nullcontext() if is_ordinary else measuring(local, statement):
            _execute_as_sql(local, statement)
    finally:
        if statement.is_row_write:
            # The guard must check this statement again the next time it is executed.
            local.capture.invalidate_statement_cache()


def _execute_as_sql(local: LocalTransaction, original: UserStatement) -> None:
    """Execute a write that is replicated as SQL, using the time and random seed of its entry."""
    capture = local.capture
    sql = _replicable_sql(local, original)
    capture.prepare_triggers_for_statement()
    capture.drop_triggers()
    local.allow_spill()
    pins = new_pins()
    executed_params: list[Any] = []

    def track_executions() -> Iterator[Any]:
        for params in original.params:
            yield params
            executed_params.append(params)

    params = track_executions() if original.many else original.params
    statement = UserStatement(
        original.cursor, sql, params, many=original.many, as_statement=original.as_statement
    )
    try:
        with capture.guard.as_statement(), capture.pinning.pinned(pins):
            _run_and_check(local, statement)
        if not original.many:
            executed_params.append(params)
    finally:
        capture.schema_changed()
        # If executemany() fails, its completed executions remain in effect and must be replicated,
        # unless SQLite has rolled back the whole transaction.
        if local.connection.in_transaction:
            convert_query = original.cursor.convert_query
            for params in executed_params:
                capture.record_statement(*to_positional(sql, params, convert_query), pins)


def _replicable_sql(local: LocalTransaction, statement: UserStatement) -> str:
    """Return the SQL to execute on every node, or raise `NotReplicable`."""
    sql = statement.sql
    if statement.parsed.name == "TRIGGER":
        virtual_names = virtual_tables(local.connection)
        # Existing triggers are exempt, whether `migrate` recreates them or adoption restores them.
        if not statement.as_statement and (table := table_filled_without_order(sql, virtual_names)):
            raise NotReplicable(_UNORDERED_MESSAGE.format(table=table, sql=sql))
        return make_replicable(local.connection, sql, virtual_names)
    reason = nondeterminism_reason(sql) or local.connection.local_function_reason(sql)
    if reason:
        raise NotReplicable(
            f"This statement cannot be replicated. {reason} The statement was: {sql}"
        )
    return sql


def _run_and_check(local: LocalTransaction, statement: UserStatement) -> None:
    """Execute a statement, and roll it back if its effect cannot be replicated."""
    if statement.as_statement:
        # The schema editor changes a primary key by copying the rows through an intermediate table
        # that has no primary key.
        local.run(statement.run)
    elif statement.kind is StatementKind.SCHEMA:
        with undoing_on_error(local):
            local.run(statement.run)
            local.capture.schema_changed()
            for name in local.guard.created_tables:
                local.capture.spec(name)
    elif table := table_filled_without_order(statement.sql, local.capture.project.virtual):
        with undoing_on_error(local):
            local.run(statement.run)
            # A single row needs no order, so an app's migrations still run on a new database.
            if statement.many or local.connection.last_write.changes > 1:
                raise NotReplicable(_UNORDERED_MESSAGE.format(table=table, sql=statement.sql))
    else:
        local.run(statement.run)


@contextmanager
def undoing_on_error(local: LocalTransaction) -> Iterator[None]:
    """Roll back the changes made in the block if it raises an exception."""
    _run_savepoint_command(local, "SAVEPOINT")
    try:
        yield
    except BaseException:
        _run_savepoint_command(local, "ROLLBACK TO")
        raise
    finally:
        _run_savepoint_command(local, "RELEASE")


def _run_savepoint_command(local: LocalTransaction, command: str) -> None:
    if local.connection.in_transaction:  # SQLite may have rolled back the whole transaction.
        local.connection.unguarded(f"{command} {STATEMENT_SAVEPOINT}")
