"""Executes a transaction's statements again, and compares the answers with those that its code got.

If all answers are the same, the project's code would have done the same on the newer snapshot, so
the transaction can go on there without running that code again.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from itertools import chain
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3 import conflicts
from raftdjango.backends.sqlite3.apply_errors import SCHEMA_CHANGED
from raftdjango.backends.sqlite3.capture.triggers import STATEMENT
from raftdjango.backends.sqlite3.cursor import ReplicatedCursor, UserStatement
from raftdjango.backends.sqlite3.history import ResultDigest
from raftdjango.backends.sqlite3.local_transaction import Interrupted
from raftdjango.exceptions import NotReplicable, ReplicationError, TransactionConflict
from raftdjango.sql.classify import WRITES, Kind
from raftdjango.sql.explain import ANY_TABLE
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import fold_case
from raftdjango.sql.values import STORAGE_TYPES
from raftdjango.system_tables.changes import Changes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftdjango.backends.sqlite3.history import (
        History,
        HistoryStep,
        ResultDigest,
        StatementAnswer,
    )
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction, Snapshot
    from raftdjango.entries import Row, Table


def replay(
    history: History,
    local: LocalTransaction,
    snapshot: Snapshot,
    *,
    perform: Callable[[UserStatement], None],
    must_yield: Callable[[], bool],
) -> TransactionConflict | None:
    """Execute the history on a new snapshot. Return the conflict if an answer has changed."""
    if history.complete:
        history.savepoints.clear()  # The replay opens them again.
    seen = history.snapshot.index
    if snapshot.schema_version != history.snapshot.schema_version:
        # To rebuild a table as it was planned would drop the columns that were added since.
        if history.changes_schema:
            return TransactionConflict(SCHEMA_CHANGED)
        seen = -1  # A change of the schema erases the record of which tables were written.
    is_newer = seen != snapshot.index and Changes(local.connection.cursor()).last(ANY_TABLE) > seen
    if not history.complete:
        return _without_steps(history, local, is_newer=is_newer)
    has_written = False
    for step in history.steps:
        if must_yield():
            raise Interrupted
        has_written |= (kind := step.kind) in WRITES
        is_sure = kind is Kind.READ and not (is_newer or has_written)
        if not is_sure and (conflict := _repeat(local, perform, step, seen, is_newer=is_newer)):
            return conflict
    return None


def _without_steps(
    history: History, local: LocalTransaction, *, is_newer: bool
) -> TransactionConflict | None:
    """Go on with a transaction whose history was too long to keep, if nothing has been written."""
    if is_newer or history.writes:
        return TransactionConflict(
            "This transaction has too many statements for a replay, or too large ones: split it."
        )
    for name in history.savepoints:
        local.connection.execute(f"SAVEPOINT {quote(name)}")
    return None


def _repeat(
    local: LocalTransaction,
    perform: Callable[[UserStatement], None],
    step: HistoryStep,
    seen: int,
    *,
    is_newer: bool,
) -> TransactionConflict | None:
    """Execute one statement again, and return a conflict if the project's code would notice a
    change.

    `seen` is the log index of the transaction's old snapshot, or -1 after a change of the schema.
    `is_newer` says whether others have written since.
    """
    with closing(local.connection.cursor(ComparingCursor)) as cursor:
        again = UserStatement(
            cursor, step.sql, step.params, many=step.many, as_statement=step.as_statement
        )
        try:
            perform(again)
            now = cursor.last_answer()
        except (ReplicationError, Interrupted):
            raise
        except Exception as error:
            if not isinstance(error, sqlite3.Error) and not step.answer.error:
                raise  # A signal handler has raised it, so it says nothing about the database.
            now = cursor.last_answer(error)
        if step.answer.holds(now):
            step.answer.count, step.answer.key = now.count, now.key  # The code may read them later.
            return None
        if step.kind is Kind.READ and not (now.error or step.answer.error):
            return _read_changed(local, step, again, now, seen)
    if is_newer or now.error != step.answer.error:
        return conflicts.write_changed(step.answer, now)
    return None if step.kind is Kind.PRAGMA else TransactionConflict(conflicts.BY_CHANCE)


def _read_changed(
    local: LocalTransaction,
    step: HistoryStep,
    again: UserStatement,
    now: StatementAnswer,
    seen: int,
) -> TransactionConflict | None:
    """Return the conflict of a query that gives other rows now.

    There is none if its tables are unchanged, since the query then only depends on time or chance.
    """
    read = local.explainer.tables_read(again.driver_sql(), step.params or ())
    changes = Changes(local.connection.cursor())
    by_others = any(changes.last(table) > seen for table in read) or seen < 0
    if not by_others and not _has_written(local, read):
        return None
    if changes.last(ANY_TABLE) <= seen:
        return TransactionConflict(conflicts.BY_CHANCE)
    table = next(iter(read)) if len(read) == 1 else ""
    key: Row = ()
    if table:
        try:
            columns = [column[0] for column in again.cursor.description or ()]
            key = _changed_key(
                local.capture.spec(table).table, columns, step.answer.result, now.result
            )
        except NotReplicable:
            pass  # This is a view, or a table without a primary key.
    return conflicts.read_changed(table, key)


def _has_written(local: LocalTransaction, tables: Iterable[str]) -> bool:
    """Return whether the transaction itself has changed one of these tables."""
    written = local.capture.read().origins()
    if any(op == STATEMENT for _, op in written) or (written and ANY_TABLE in tables):
        return True
    names = {fold_case(local.capture.specs[number].name) for number, _ in written if number}
    return not names.isdisjoint(map(fold_case, tables))


def _changed_key(
    table: Table, columns: Sequence[str], before: ResultDigest | None, now: ResultDigest | None
) -> Row:
    """Return the key of the only row in which two results differ, or () if that is not known."""
    names = [table.columns[place] for place in table.key]
    if before is None or now is None or before.rows is None or now.rows is None:
        return ()
    if any(name not in columns for name in names):
        return ()
    places = [columns.index(name) for name in names]
    changed = [row for row in before.rows if row not in now.rows]
    changed += [row for row in now.rows if row not in before.rows]
    keys = {tuple(row[place] for place in places) for row in changed}
    if len(keys) != 1:
        return ()
    (key,) = keys
    return key if all(type(value) in STORAGE_TYPES and value is not None for value in key) else ()


class ComparingCursor(ReplicatedCursor):
    """The cursor of one statement in a replay. It keeps a digest of the result, and no rows."""

    _result: ResultDigest | None = None

    def _buffer(self) -> tuple[()]:
        self._result = ResultDigest(chain.from_iterable(self._batches()))
        return ()

    def _digest(self) -> ResultDigest | None:
        return self._result
