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
from raftdjango.entries import WHERE_FORMAT_VERSION, BlindUpdate
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import foreign_keys
from raftdjango.sql.values import NotBindable, bound_row, size_of
from raftdjango.system_tables.schema import PREFIX

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.backends.sqlite3.proposer import Proposer
    from raftdjango.entries import ChangeWhere, Operation, Row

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
        is_described = place is Place.ALONE or self._capture.is_current
        if not is_described or (spec := self._target_table(statement)) is None:
            return Executed.ROWS
        try:
            values = bound_row(statement.params)
        except NotBindable:
            return Executed.ROWS
        plan = self._large_delete if place is Place.FIRST else self._alone
        return plan(spec, statement.sql, values) or Executed.ROWS

    def _alone(self, spec: TableSpec, sql: str, values: Row) -> Unexecuted | None:
        if sql.startswith("INSERT"):
            if (insert := by_key.read_insert(sql)) is None:
                return None
            is_large = large_inserts.is_large(insert.rows, size_of(values))
            rows = None if is_large else by_key.inserts(spec, insert, values)
            return None if rows is None else Unexecuted(rows)
        change = by_key.change_by_key(spec, sql, values) or self._by_condition(spec, sql, values)
        if change is None or (type(change) is BlindUpdate and self._may_keep_orphan(spec, change)):
            return None
        return Unexecuted((change,))

    def _may_keep_orphan(self, spec: TableSpec, update: BlindUpdate) -> bool:
        """Return whether it assigns a violated foreign key, which appliers check only if changed."""
        assigned = dict(update.changes).keys()
        conditions = [sql for at, sql in spec.orphan_conditions if not assigned.isdisjoint(at)]
        if not conditions:
            return False
        key, keys = quote(spec.table.columns[spec.table.key[0]]), [each for (each,) in update.keys]
        rows = f"main.{quote(spec.name)} WHERE {key} IN ({', '.join('?' * len(keys))})"
        sql = f"SELECT 1 FROM {rows} AND ({' OR '.join(conditions)})"
        try:
            return bool(self._local.connection.rows(sql, keys))
        except sqlite3.Error:
            return True  # The schema has just been changed.

    def _large_delete(self, spec: TableSpec, sql: str, values: Row) -> Unexecuted | None:
        """Count the rows of a DELETE. Return None if they are few, or if deleting them could fail."""
        local, change = self._local, self._by_condition(spec, sql, values)
        if change is None:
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

    def _target_table(self, statement: UserStatement) -> TableSpec | None:
        """Return the statement's table, if the appliers would write it just as SQLite does."""
        verb, name = statement.parsed.keyword, statement.parsed.table
        if not name or statement.many or type(statement.params) is not tuple:
            return None
        if (
            not self._capture.foreign_keys_enabled()
            or self._proposer.client.format_version() < WHERE_FORMAT_VERSION
        ):
            return None
        tables = self._capture.derived  # A change of the schema empties it.
        if (verb, name) not in tables:
            tables[verb, name] = self._read_table(verb, name)
        spec: TableSpec | None = tables[verb, name]
        return spec

    def _read_table(self, verb: str, name: str) -> TableSpec | None:
        spec, project = self._local.spec(name), self._capture.project
        if spec is None or spec.resolves_conflicts or spec.name in project.uncaptured:
            return None
        if name.lower().startswith((PREFIX, "sqlite_")):
            return None
        # The project's triggers must fire once, in the worker.
        if name.lower() in project.tables or (
            verb != "INSERT" and project.tables and project.has_actions
        ):
            return None
        columns = list(spec.positions)
        whole = {
            "INSERT": f"INSERT INTO {quote(name)} VALUES ({', '.join('?' * len(columns))})",
            "UPDATE": f"UPDATE {quote(name)} SET {' = ?, '.join(columns)} = ?",
            "DELETE": f"DELETE FROM {quote(name)} WHERE ?",
        }[verb]
        parameters = [None] * (1 if verb == "DELETE" else len(columns))
        explainer, functions = self._local.explainer, self._local.connection.made_by_user
        # A Python function that hangs or fails must do so in one worker, and not in every node.
        # Defaults that call one never run in the appliers: see `blind/by_key.py`.
        try:
            return None if explainer.calls_python(whole, parameters, functions) else spec
        except sqlite3.Error:
            return None  # Executing it will show the error.

    def _by_condition(self, spec: TableSpec, sql: str, values: Row) -> ChangeWhere | None:
        change = change_where(spec, sql, values)
        if change is None or self._local.connection.overrides(SQLITES_OWN):
            return None
        # SQL that is nested too deeply for SQLite would stop the nodes.
        sql = f"{'UPDATE' if change.columns else 'DELETE FROM'} {quote(spec.name)} {change.sql}"
        if sql not in self._compiled:
            try:
                self._local.explainer.program(sql, change.parameters)
            except sqlite3.Error:
                return None  # Executing it will show the error, if it has one as it was written.
            if len(self._compiled) >= COMPILED_MAX:
                self._compiled.clear()
            self._compiled.add(sql)
        return change
