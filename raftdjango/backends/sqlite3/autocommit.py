"""Writes outside of transactions that the worker sends without executing them, and without the write lock.

These are INSERTs of whole rows, changes of rows by key (`blind`), and changes by a plain condition (`where`).  The
appliers execute them at their place in the log, between two holders of the lock.  The cursor recognises them by
their text, so whatever wraps Django's compilers or cursors sees them like any other statement.
"""

from __future__ import annotations

import re
import sqlite3
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3 import explain, large_inserts
from raftdjango.backends.sqlite3.blind import by_key
from raftdjango.backends.sqlite3.blind.by_condition import change_where
from raftdjango.backends.sqlite3.blind.by_key import (
    NAME,
    Insert,
    names_in,
    read_insert,
    size_of,
)
from raftdjango.backends.sqlite3.capture.guard import PRODUCT_PREFIX
from raftdjango.backends.sqlite3.cursor import Unexecuted
from raftdjango.backends.sqlite3.verdicts import raise_verdict
from raftdjango.client import LockedOut
from raftdjango.entries import WHERE_LEVEL, BlindInsert, ChangeWhere, VerdictKind, WriteSet
from raftdjango.exceptions import NotReplicable
from raftdjango.sql.quoting import quote

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.backends.sqlite3.blind.by_key import BlindOperation, Quoted
    from raftdjango.backends.sqlite3.capture.triggers import Capture
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.proposer import Proposer
    from raftdjango.entries import Value, Verdict

KEYS_LEVEL = 2
"""From this level on, the applier chooses keys."""
SQLITES_OWN = frozenset({"count", "coalesce", "ifnull", "nullif", "binary", "nocase", "rtrim"})
"""The functions and collations that a condition may use, if the project has not replaced them."""

_TARGET = re.compile(rf"(INSERT) INTO ({NAME})|(UPDATE) ({NAME})|(DELETE) FROM ({NAME})")


def send(
    capture: Capture,
    proposer: Proposer,
    statement: UserStatement,
    schema_version: Callable[[], int],
) -> bool:
    """Have the appliers execute the statement. Return False if the worker has to execute it."""
    if not _TARGET.match(statement.sql) or not capture.minds_foreign_keys():
        return False
    version = schema_version()
    operations = _operations(capture, proposer, statement)
    if not operations:
        return False
    try:
        outcome = proposer.propose(WriteSet(version, operations), may_send_back=True)
    except LockedOut:
        return False  # It joins the queue, where it can wait for as long as it takes.
    verdict = outcome.verdict
    if verdict.kind is VerdictKind.CONFLICT and isinstance(operations[0], ChangeWhere):
        # A schema that has moved is no reason to send every row.
        return verdict.message == "schema" and send(capture, proposer, statement, schema_version)
    if verdict.kind is VerdictKind.CONFLICT and verdict.message == "schema":
        return False
    if verdict.kind is VerdictKind.OPERATIONAL_ERROR and not isinstance(operations[0], BlindInsert):
        # The appliers cannot read a row with text that is not UTF-8, but a transaction can.
        return False
    raise_verdict(outcome)
    _answer(capture, statement, operations, verdict)
    return True


def target_table(capture: Capture, statement: UserStatement) -> Quoted | None:
    """The table that the statement writes, if the appliers would do just what SQLite does here."""
    target = _TARGET.match(statement.sql)
    if (
        target is None
        or statement.many
        or not statement.is_of_rows
        or type(statement.params) is not tuple
    ):
        return None
    verb, name = filter(None, target.groups())
    if (verb, name) not in capture.unexecuted:
        capture.unexecuted[verb, name] = _read_table(capture, verb, names_in(name)[0])
    return capture.unexecuted[verb, name]


def _read_table(capture: Capture, verb: str, name: str) -> Quoted | None:
    try:
        spec, project = capture.spec(name), capture.project
    except NotReplicable:
        return None
    if spec.name in project.uncaptured or name.lower().startswith((PRODUCT_PREFIX, "sqlite_")):
        return None
    # Triggers do what they do on this machine, once.
    may_fire = name.lower() in project.tables or (
        verb != "INSERT" and project.tables and project.has_actions
    )
    columns = [quote(column) for column in spec.table.columns]
    whole = {
        "INSERT": f"INSERT INTO {quote(name)} VALUES ({', '.join('?' * len(columns))})",
        "UPDATE": f"UPDATE {quote(name)} SET {' = ?, '.join(columns)} = ?",
        "DELETE": f"DELETE FROM {quote(name)} WHERE ?",
    }[verb]
    parameters = [None] * (1 if verb == "DELETE" else len(columns))
    # A function that hangs or fails must do so in one worker, and not in every node.  Defaults that
    # call one never run in the appliers: see `Quoted.insert_shape`.
    try:
        if may_fire or spec.resolves_conflicts or explain.calls_python(capture, whole, parameters):
            return None
    except sqlite3.Error:
        return None  # Executing it will show the error.
    return by_key.Quoted(spec)


def _operations(
    capture: Capture, proposer: Proposer, statement: UserStatement
) -> tuple[BlindOperation, ...]:
    quoted = target_table(capture, statement)
    if quoted is None:
        return ()
    sql, params = statement.sql, statement.params
    if sql.startswith("INSERT"):
        return _inserts(proposer, quoted, statement)
    operation_of = by_key.update_operation if sql.startswith("UPDATE") else by_key.delete_operation
    operation = operation_of(quoted, sql, params) or by_condition(
        capture, proposer, quoted, statement
    )
    return () if operation is None else (operation,)


def by_condition(
    capture: Capture, proposer: Proposer, quoted: Quoted, statement: UserStatement
) -> ChangeWhere | None:
    if proposer.client.level() < WHERE_LEVEL or capture.connection.overrides(SQLITES_OWN):
        return None
    return change_where(quoted, statement.sql, statement.params)


def _inserts(
    proposer: Proposer, quoted: Quoted, statement: UserStatement
) -> tuple[BlindInsert, ...]:
    insert, params, spec = read_insert(statement.sql), statement.params, quoted.spec
    if insert is None or len(params) != insert.rows * len(insert.columns):
        return ()
    if not spec.types.keys() >= set(insert.returning) or large_inserts.is_large(
        insert.rows, size_of(params)
    ):
        return ()
    shape, width = quoted.insert_shape(insert.columns), len(insert.columns)
    if shape is None:
        return ()
    operations = []
    for start in range(0, len(params), width):
        operation = by_key.insert_operation(
            shape, params[start : start + width], _asked(quoted, insert)
        )
        if operation is None or (operation.without_key and proposer.client.level() < KEYS_LEVEL):
            return ()
        operations.append(operation)
    return tuple(operations)


def _asked(quoted: Quoted, insert: Insert) -> tuple[str, ...]:
    """The columns that the applier is to answer: those of RETURNING, and the key for `lastrowid`."""
    key = quoted.spec.rowid_key
    return tuple(dict.fromkeys((*insert.returning, key) if key else insert.returning))


def _answer(
    capture: Capture,
    statement: UserStatement,
    operations: tuple[BlindOperation, ...],
    verdict: Verdict,
) -> None:
    """Have the cursor tell what SQLite would have told."""
    insert = read_insert(statement.sql) if isinstance(operations[0], BlindInsert) else None
    if insert is None:
        statement.cursor.answer_unexecuted(Unexecuted(verdict.row_count))
        return
    (first, *_), spec = operations, capture.spec(insert.table)
    assert isinstance(first, BlindInsert)
    names = [*(first.table.columns[place] for place in first.returning), *first.returning_names]
    stored = [dict(zip(names, row, strict=True)) for row in verdict.rows]
    rows = [
        tuple(_converted(row[name], spec.types[name]) for name in insert.returning)
        for row in stored
    ]
    key: Any = stored[-1].get(spec.rowid_key or "") if stored else None
    answer = Unexecuted(insert.rows, key, insert.returning)
    statement.cursor.answer_unexecuted(answer, rows if insert.returning else None)


def _converted(value: Value, declared_type: str) -> Any:
    """A stored value as the driver gives it for a column of that declared type."""
    convert = by_key.converter(declared_type)
    if value is None or convert is None:
        return value
    return convert(value if isinstance(value, bytes) else str(value).encode())
