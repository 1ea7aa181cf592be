"""Writes outside of transactions that the worker sends without executing them, and without the write lock.

These are INSERTs of whole rows, changes of rows by key (`blind`), and changes by a plain condition (`where`).  The
appliers execute them at their place in the log, between two holders of the lock.  The cursor recognises them by
their text, so whatever wraps Django's compilers or cursors sees them like any other statement.
"""

from __future__ import annotations

import re
import sqlite3
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3 import commit
from raftdjango.backends.sqlite3 import large_inserts as pieces
from raftdjango.backends.sqlite3.blind import by_key as blind
from raftdjango.backends.sqlite3.blind.by_condition import change_where
from raftdjango.backends.sqlite3.blind.by_key import (
    NAME,
    Insert,
    names_in,
    read_insert,
    size_of,
)
from raftdjango.backends.sqlite3.capture.guard import PRODUCT_PREFIX
from raftdjango.backends.sqlite3.capture.tables import quote
from raftdjango.backends.sqlite3.cursor import Unexecuted
from raftdjango.client import LockedOut
from raftdjango.entries import WHERE_LEVEL, BlindInsert, ChangeWhere, VerdictKind, WriteSet
from raftdjango.exceptions import NotReplicable
from raftdjango.sql import explain

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.blind.by_key import BlindOperation, Quoted
    from raftdjango.backends.sqlite3.history import Statement
    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.entries import Value, Verdict

KEYS_LEVEL = 2
"""From this level on, the applier chooses keys."""
DELETED_ROWS_MIN = 500
"""From so many rows on, `QuerySet.delete()` sends its condition."""
SQLITES_OWN = frozenset({"count", "coalesce", "ifnull", "nullif", "binary", "nocase", "rtrim"})
"""The functions and collations that a condition may use, if the project has not replaced them."""

_TARGET = re.compile(rf"(INSERT) INTO ({NAME})|(UPDATE) ({NAME})|(DELETE) FROM ({NAME})")
_ACTIONS_SQL = (
    "SELECT 1 FROM main.sqlite_master AS m, pragma_foreign_key_list(m.name) AS f"
    " WHERE m.type = 'table' AND f.\"table\" = ? COLLATE NOCASE AND f.on_delete != 'NO ACTION'"
)


def send(replication: Replication, statement: Statement) -> bool:
    """Have the appliers execute the statement; return False if the worker has to execute it."""
    capture, nested = replication.capture, replication.nested
    if nested.keeps_rows or not _TARGET.match(statement.sql) or not capture.minds_foreign_keys():
        return False
    if nested.active:
        replication.transaction.start_writing()
        version = replication.transaction.local.snapshot().schema_version
    else:
        version = capture.follow_version(replication.transaction.local.snapshot)
    operations = _operations(replication, statement)
    if not operations:
        return False
    try:
        outcome = commit.propose_body(
            replication, WriteSet(version, operations), may_send_back=True
        )
    except LockedOut:
        return False  # It joins the queue, where it can wait for as long as it takes.
    verdict = outcome.verdict
    if verdict.kind is VerdictKind.CONFLICT and isinstance(operations[0], ChangeWhere):
        # A schema that has moved is no reason to send every row.
        return verdict.message == "schema" and send(replication, statement)
    if verdict.kind is VerdictKind.CONFLICT and verdict.message == "schema":
        return False
    if verdict.kind is VerdictKind.OPERATIONAL_ERROR and not isinstance(operations[0], BlindInsert):
        return (
            False  # The appliers cannot read a row with text that is no UTF-8.  A transaction can.
        )
    commit.raise_verdict(outcome)
    _answer(replication, statement, operations, verdict)
    return True


def large_delete(replication: Replication, statement: Statement) -> ChangeWhere | None:
    """Count the rows of a DELETE in a transaction; if they are many and it cannot fail, answer it with their number."""
    capture = replication.capture
    quoted = _table(replication, statement) if capture.is_current else None
    change = None if quoted is None else _change_where(replication, quoted, statement)
    if change is None or not capture.minds_foreign_keys():
        return None
    rows = f"FROM {quote(change.table.name)} {change.sql}"
    count = f"SELECT count(*) FROM (SELECT 1 {rows} LIMIT ?)"
    for most in (DELETED_ROWS_MIN, -1):
        ((found,),) = capture.connection.rows(count, (*change.parameters, most))
        if found < DELETED_ROWS_MIN:
            return None
    program = explain.program(capture, f"DELETE {rows}", change.parameters)
    checks_at_once = any(
        opcode == "FkCounter" and not deferred for _, opcode, deferred, *_ in program
    )
    if checks_at_once or capture.connection.rows(_ACTIONS_SQL, (change.table.name,)):
        return None
    statement.cursor.answer_unexecuted(Unexecuted(found))
    return change


def _table(replication: Replication, statement: Statement) -> Quoted | None:
    """The table that the statement writes, if the appliers would do just what SQLite does here."""
    capture, target = replication.capture, _TARGET.match(statement.sql)
    if (
        target is None
        or statement.many
        or not statement.is_of_rows
        or type(statement.params) is not tuple
    ):
        return None
    verb, name = filter(None, target.groups())
    if (verb, name) not in capture.unexecuted:
        capture.unexecuted[verb, name] = _read_table(replication, verb, names_in(name)[0])
    return capture.unexecuted[verb, name]


def _read_table(replication: Replication, verb: str, name: str) -> Quoted | None:
    capture = replication.capture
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
    return blind.Quoted(spec)


def _operations(replication: Replication, statement: Statement) -> tuple[BlindOperation, ...]:
    quoted = _table(replication, statement)
    if quoted is None:
        return ()
    sql, params = statement.sql, statement.params
    if sql.startswith("INSERT"):
        return _inserts(replication, quoted, statement)
    by_key = blind.update_operation if sql.startswith("UPDATE") else blind.delete_operation
    operation = by_key(quoted, sql, params) or _change_where(replication, quoted, statement)
    return () if operation is None else (operation,)


def _change_where(
    replication: Replication, quoted: Quoted, statement: Statement
) -> ChangeWhere | None:
    if replication.client.level() < WHERE_LEVEL or replication.capture.connection.overrides(
        SQLITES_OWN
    ):
        return None
    return change_where(quoted, statement.sql, statement.params)


def _inserts(
    replication: Replication, quoted: Quoted, statement: Statement
) -> tuple[BlindInsert, ...]:
    insert, params, spec = read_insert(statement.sql), statement.params, quoted.spec
    if insert is None or len(params) != insert.rows * len(insert.columns):
        return ()
    if not spec.types.keys() >= set(insert.returning) or pieces.is_large(
        insert.rows, size_of(params)
    ):
        return ()
    shape, width = quoted.insert_shape(insert.columns), len(insert.columns)
    if shape is None:
        return ()
    operations = []
    for start in range(0, len(params), width):
        operation = blind.insert_operation(
            shape, params[start : start + width], _asked(quoted, insert)
        )
        if operation is None or (operation.without_key and replication.client.level() < KEYS_LEVEL):
            return ()
        operations.append(operation)
    return tuple(operations)


def _asked(quoted: Quoted, insert: Insert) -> tuple[str, ...]:
    """The columns that the applier is to answer: those of RETURNING, and the key for `lastrowid`."""
    key = quoted.spec.rowid_key
    return tuple(dict.fromkeys((*insert.returning, key) if key else insert.returning))


def _answer(
    replication: Replication,
    statement: Statement,
    operations: tuple[BlindOperation, ...],
    verdict: Verdict,
) -> None:
    """Have the cursor tell what SQLite would have told."""
    insert = read_insert(statement.sql) if isinstance(operations[0], BlindInsert) else None
    if insert is None:
        statement.cursor.answer_unexecuted(Unexecuted(verdict.row_count))
        return
    (first, *_), spec = operations, replication.capture.spec(insert.table)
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
    convert = blind.converter(declared_type)
    if value is None or convert is None:
        return value
    return convert(value if isinstance(value, bytes) else str(value).encode())
