"""Decides how a write travels to the other nodes. There are three plans:

* **Captured rows.** The worker executes the statement under the write lock, and triggers record the
  rows that it changes. This is the usual plan. `capture/packing.py` and `large_inserts.py` are
  encodings for many rows.
* **Unexecuted.** The appliers execute an operation at its place in the log (`blind/`). Outside of
  transactions that needs no lock, and a large `delete()` need not send its rows.
* **SQL.** The worker executes the statement, and every node executes it again. This is for what
  triggers cannot capture, and for a migration's large updates (`backfills.py`).

The planner reads the SQL that reaches the cursor, so code that wraps Django's compilers or cursors
sees every statement, whatever its plan is.
"""

from __future__ import annotations

import sqlite3
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.backends.sqlite3 import large_inserts
from raftdjango.backends.sqlite3.backfills import is_backfill
from raftdjango.backends.sqlite3.blind import by_key
from raftdjango.backends.sqlite3.blind.by_condition import change_where
from raftdjango.entries import WHERE_LEVEL
from raftdjango.exceptions import NotReplicable
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import foreign_keys
from raftdjango.sql.values import size_of
from raftdjango.system_tables.schema import PREFIX

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.blind.by_key import BlindTable
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.backends.sqlite3.proposer import Proposer
    from raftdjango.entries import BlindInsert, ChangeWhere, Operation

KEYS_LEVEL = 2
"""From this format level on, the applier can choose the keys of inserted rows."""
SQLITES_OWN = frozenset({"count", "coalesce", "ifnull", "nullif", "binary", "nocase", "rtrim"})
"""The functions and collations that a condition may use, if the project has not replaced them."""
COMPILED_MAX = 256
DELETED_ROWS_MIN = 500
"""A `delete()` of fewer rows is executed and captured like any other statement."""


class Place(Enum):
    """Where a write stands, which decides what plans are open to it."""

    ALONE = "outside of transactions, and without the write lock"
    FIRST = "first in the block that `delete()` opens, under the write lock"
    INSIDE = "in a local transaction that writes"


class Executed(Enum):
    """The two plans by which the worker executes a write."""

    ROWS = "captured rows"
    SQL = "SQL"


class Unexecuted(NamedTuple):
    """The plan by which only the appliers execute a write."""

    operations: tuple[Operation, ...]
    row_count: int = -1
    """How many rows it will change, if the worker has counted them."""


class Planner:
    """Plans the writes of one connection."""

    def __init__(self, local: LocalTransaction, proposer: Proposer) -> None:
        self._local = local
        self._capture = local.capture
        self._proposer = proposer
        self._compiled: set[str] = set()
        """The latest statements of `ChangeWhere` operations that SQLite has accepted."""

    def plan(self, statement: UserStatement, place: Place) -> Executed | Unexecuted:
        """Return the plan of a write that stands at this place."""
        if not statement.is_of_rows:
            return Executed.SQL
        if place is Place.INSIDE:
            is_large = self._local.is_migrating and is_backfill(self._local, statement)
            return Executed.SQL if is_large else Executed.ROWS
        if place is Place.FIRST:
            return self._large_delete(statement) or Executed.ROWS
        operations = self._operations(statement)
        return Unexecuted(operations) if operations else Executed.ROWS

    def _operations(self, statement: UserStatement) -> tuple[Operation, ...]:
        table = self._target_table(statement)
        if table is None:
            return ()
        if statement.parsed.verb == "INSERT":
            return self._inserts(table, statement)
        change = by_key.change_by_key(table, statement.sql, statement.params)
        operation = change or self._by_condition(table, statement)
        return () if operation is None else (operation,)

    def _large_delete(self, statement: UserStatement) -> Unexecuted | None:
        """Count the rows of a DELETE. Return None if they are few, or if deleting them could fail."""
        local, capture = self._local, self._capture
        table = self._target_table(statement) if capture.is_current else None
        change = None if table is None else self._by_condition(table, statement)
        if change is None or not capture.foreign_keys_enabled():
            return None
        rows = f"FROM {quote(change.table.name)} {change.sql}"
        count = f"SELECT count(*) FROM (SELECT 1 {rows} LIMIT ?)"
        for most in (DELETED_ROWS_MIN, -1):
            ((found,),) = local.connection.rows(count, (*change.parameters, most))
            if found < DELETED_ROWS_MIN:
                return None
        program = local.explainer.program(f"DELETE {rows}", change.parameters)
        checks_at_once = any(
            opcode == "FkCounter" and not deferred for _, opcode, deferred, *_ in program
        )
        children = foreign_keys(local.connection, parent=change.table.name)
        if checks_at_once or any(each.on_delete != "NO ACTION" for each in children):
            return None
        return Unexecuted((change,), found)

    def _target_table(self, statement: UserStatement) -> BlindTable | None:
        """Return the statement's table, if the appliers would write it just as SQLite does."""
        verb, name = statement.parsed.verb, statement.parsed.table
        if not name or statement.many or type(statement.params) is not tuple:
            return None
        tables = self._capture.derived  # A change of the schema empties it.
        if (verb, name) not in tables:
            tables[verb, name] = self._read_table(verb, name)
        table: BlindTable | None = tables[verb, name]
        return table

    def _read_table(self, verb: str, name: str) -> BlindTable | None:
        try:
            spec, project = self._capture.spec(name), self._capture.project
        except NotReplicable:
            return None
        if spec.name in project.uncaptured or name.lower().startswith((PREFIX, "sqlite_")):
            return None
        # The project's triggers must fire once, in the worker.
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
        explainer, functions = self._local.explainer, self._local.connection.made_by_user
        # A Python function that hangs or fails must do so in one worker, and not in every node.
        # Defaults that call one never run in the appliers: see `BlindTable.insert_shape`.
        try:
            if (
                may_fire
                or spec.resolves_conflicts
                or explainer.calls_python(whole, parameters, functions)
            ):
                return None
        except sqlite3.Error:
            return None  # Executing it will show the error.
        return by_key.BlindTable(spec)

    def _by_condition(self, table: BlindTable, statement: UserStatement) -> ChangeWhere | None:
        if self._proposer.client.level() < WHERE_LEVEL or self._local.connection.overrides(
            SQLITES_OWN
        ):
            return None
        operation = change_where(table, statement.sql, statement.params)
        return operation if operation is not None and self._compiles(table, operation) else None

    def _compiles(self, table: BlindTable, operation: ChangeWhere) -> bool:
        """Return whether SQLite accepts the SQL. If that is nested too deeply, it stops the nodes."""
        verb = "UPDATE" if operation.columns else "DELETE FROM"
        sql = f"{verb} {table.quoted_name} {operation.sql}"
        if sql not in self._compiled:
            try:
                self._local.explainer.program(sql, operation.parameters)
            except sqlite3.Error:
                return False  # Executing it will show the error, if it has one as it was written.
            if len(self._compiled) >= COMPILED_MAX:
                self._compiled.clear()
            self._compiled.add(sql)
        return True

    def _inserts(self, table: BlindTable, statement: UserStatement) -> tuple[BlindInsert, ...]:
        insert, params, spec = by_key.read_insert(statement.sql), statement.params, table.spec
        if insert is None or len(params) != insert.rows * len(insert.columns):
            return ()
        if not spec.types.keys() >= set(insert.returning) or large_inserts.is_large(
            insert.rows, size_of(params)
        ):
            return ()
        shape, width = table.insert_shape(insert.columns), len(insert.columns)
        if shape is None:
            return ()
        # The verdict must report the columns of RETURNING, and the rowid.
        asked = tuple(dict.fromkeys(filter(None, (*insert.returning, spec.rowid_key))))
        operations = []
        for start in range(0, len(params), width):
            operation = by_key.insert_operation(shape, params[start : start + width], asked)
            if operation is None or (
                operation.without_key and self._proposer.client.level() < KEYS_LEVEL
            ):
                return ()
            operations.append(operation)
        return tuple(operations)
