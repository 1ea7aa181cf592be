"""Re-executes a transaction's statements, and compares the results with the original results.

If all results are identical, the application would have behaved the same way on the newer snapshot.
The transaction can then continue on that snapshot without running the application's code again.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from itertools import chain
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3 import conflicts
from raftdjango.backends.sqlite3.apply_errors import SCHEMA_CHANGED_MESSAGE
from raftdjango.backends.sqlite3.capture.triggers import STATEMENT
from raftdjango.backends.sqlite3.cursor import ReplicatedCursor, UserStatement
from raftdjango.backends.sqlite3.history import ResultDigest
from raftdjango.backends.sqlite3.local_transaction import Interrupted
from raftdjango.exceptions import NotReplicable, ReplicationError, TransactionConflict
from raftdjango.formats.sql.classify import WRITE_KINDS, StatementKind
from raftdjango.formats.sql.explain import ANY_TABLE
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import fold_case
from raftdjango.formats.sql.values import STORAGE_TYPES
from raftdjango.formats.system_tables.changes import TableChanges

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftdjango.backends.sqlite3.history import HistoryStep, StatementHistory, StatementResult
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction, Snapshot
    from raftdjango.formats.entries import Row, Table

_UNKNOWN_INDEX = -1
"""A log index that precedes every write, so that all tables are treated as changed."""


def replay(
    history: StatementHistory,
    local: LocalTransaction,
    snapshot: Snapshot,
    *,
    execute_locally: Callable[[UserStatement], None],
    must_yield: Callable[[], bool],
) -> TransactionConflict | None:
    """Execute the history on a new snapshot. Return a conflict if any result has changed."""
    if history.is_complete:
        history.savepoints.clear()  # The replay creates the savepoints again.
    old_index = history.snapshot.index
    if snapshot.schema_version != history.snapshot.schema_version:
        # Replaying a table rebuild would drop any columns that have been added in the meantime.
        if history.changes_schema:
            return TransactionConflict(SCHEMA_CHANGED_MESSAGE)
        # A schema change erases the record of which tables were written.
        old_index = _UNKNOWN_INDEX
    has_new_writes = (
        old_index != snapshot.index
        and TableChanges(local.connection.cursor()).last(ANY_TABLE) > old_index
    )
    if not history.is_complete:
        return _resume_without_steps(history, local, has_new_writes=has_new_writes)
    return _replay_steps(
        history.steps,
        local,
        old_index,
        execute_locally=execute_locally,
        must_yield=must_yield,
        has_new_writes=has_new_writes,
    )


def _resume_without_steps(
    history: StatementHistory, local: LocalTransaction, *, has_new_writes: bool
) -> TransactionConflict | None:
    """Resume a transaction whose history was discarded, unless any writes have occurred."""
    if has_new_writes or history.has_writes:
        return TransactionConflict(
            "This transaction cannot be replayed because its statements are too numerous or too "
            "large. Split it into smaller transactions."
        )
    for name in history.savepoints:
        local.connection.execute(f"SAVEPOINT {quote(name)}")
    return None


def _replay_steps(
    steps: Iterable[HistoryStep],
    local: LocalTransaction,
    old_index: int,
    *,
    execute_locally: Callable[[UserStatement], None],
    must_yield: Callable[[], bool],
    has_new_writes: bool,
) -> TransactionConflict | None:
    """Execute the steps in order, and return the first conflict, if any."""
    has_written = False
    for step in steps:
        if must_yield():
            raise Interrupted
        kind = step.kind
        if kind in WRITE_KINDS:
            has_written = True
        if kind is StatementKind.READ and not has_new_writes and not has_written:
            continue  # The data is unchanged, so the query's original result is still valid.
        conflict = _replay_step(
            local, execute_locally, step, old_index, has_new_writes=has_new_writes
        )
        if conflict is not None:
            return conflict
    return None


def _replay_step(
    local: LocalTransaction,
    execute_locally: Callable[[UserStatement], None],
    step: HistoryStep,
    old_index: int,
    *,
    has_new_writes: bool,
) -> TransactionConflict | None:
    """Re-execute one statement, and return a conflict if the application could see a difference.

    `old_index` is the log index of the transaction's previous snapshot, or `_UNKNOWN_INDEX` after a
    schema change. `has_new_writes` indicates whether other transactions have written since that
    snapshot.
    """
    original = step.result
    with closing(local.connection.cursor(ComparingCursor)) as cursor:
        statement = UserStatement(
            cursor, step.sql, step.params, many=step.many, as_statement=step.as_statement
        )
        replayed = _execute(statement, execute_locally, original)
        if original.matches(replayed):
            # The application may still read these values later.
            original.rowcount = replayed.rowcount
            original.lastrowid = replayed.lastrowid
            return None
        if step.kind is StatementKind.READ and not (replayed.error or original.error):
            return _read_conflict(local, step, statement, replayed, old_index)
    if has_new_writes or replayed.error != original.error:
        return conflicts.write_changed(original, replayed)
    if step.kind is StatementKind.PRAGMA:
        return None
    return TransactionConflict(conflicts.NONDETERMINISTIC_MESSAGE)


def _execute(
    statement: UserStatement,
    execute_locally: Callable[[UserStatement], None],
    original: StatementResult,
) -> StatementResult:
    """Execute a statement and return its result, which may describe an error."""
    try:
        execute_locally(statement)
        return statement.cursor.last_result()
    except (ReplicationError, Interrupted):
        raise
    except Exception as error:
        if not isinstance(error, sqlite3.Error) and not original.error:
            raise  # The exception came from a signal handler, not from the database.
        return statement.cursor.last_result(error)


def _read_conflict(
    local: LocalTransaction,
    step: HistoryStep,
    statement: UserStatement,
    replayed: StatementResult,
    old_index: int,
) -> TransactionConflict | None:
    """Return the conflict for a query that returned different rows during the replay.

    Return None if the query's tables are unchanged, because the difference can then only come from
    the current time or from random values.
    """
    tables = local.explainer.tables_read(statement.driver_sql(), step.params or ())
    changes = TableChanges(local.connection.cursor())
    changed_by_others = any(changes.last(table) > old_index for table in tables) or old_index < 0
    if not changed_by_others and not _has_written(local, tables):
        return None
    if changes.last(ANY_TABLE) <= old_index:
        return TransactionConflict(conflicts.NONDETERMINISTIC_MESSAGE)
    table = next(iter(tables)) if len(tables) == 1 else ""
    key: Row = ()
    if table:
        key = _find_changed_key(local, table, statement, step.result.digest, replayed.digest)
    return conflicts.read_changed(table, key)


def _has_written(local: LocalTransaction, tables: Iterable[str]) -> bool:
    """Return whether the transaction itself has changed any of the given tables."""
    origins = local.capture.read().origins()
    if any(operation == STATEMENT for _, operation in origins) or (origins and ANY_TABLE in tables):
        return True
    names = {
        fold_case(local.capture.specs[spec_number].name)
        for spec_number, _ in origins
        if spec_number
    }
    return not names.isdisjoint(map(fold_case, tables))


def _find_changed_key(
    local: LocalTransaction,
    table_name: str,
    statement: UserStatement,
    original: ResultDigest | None,
    replayed: ResultDigest | None,
) -> Row:
    """Return the key of the only row that differs between two results, or () if it is unknown."""
    columns = [column[0] for column in statement.cursor.description or ()]
    try:
        table = local.capture.spec(table_name).table
    except NotReplicable:
        return ()  # The query reads a view or a table without a primary key.
    if original is None or replayed is None or original.rows is None or replayed.rows is None:
        return ()
    changed_rows = _symmetric_difference(original.rows, replayed.rows)
    return _common_key(table, columns, changed_rows)


def _symmetric_difference(first: Sequence[Any], second: Sequence[Any]) -> list[Any]:
    """Return the rows that appear in only one of the two sequences."""
    return [row for row in first if row not in second] + [row for row in second if row not in first]


def _common_key(table: Table, columns: Sequence[str], rows: Sequence[Any]) -> Row:
    """Return the primary key that all the rows share, or () if it cannot be determined."""
    key_columns = [table.columns[position] for position in table.key]
    if not set(key_columns).issubset(columns):
        return ()
    positions = [columns.index(name) for name in key_columns]
    keys = {tuple(row[position] for position in positions) for row in rows}
    if len(keys) != 1:
        return ()
    (key,) = keys
    if all(type(value) in STORAGE_TYPES and value is not None for value in key):
        return key
    return ()


class ComparingCursor(ReplicatedCursor):
    """A cursor for replays that stores a digest of the result instead of the rows."""

    _result_digest: ResultDigest | None = None

    def _buffer(self) -> tuple[()]:
        self._result_digest = ResultDigest(chain.from_iterable(self._batches()))
        return ()

    def _digest(self) -> ResultDigest | None:
        return self._result_digest
