"""Decide how to replicate each write. There are three plans:

* **Captured rows.** The application process executes the statement under the write lock, and
  triggers record the changed rows. This is the usual plan. `capture/packing.py` and
  `large_inserts.py` handle transactions with many rows. If an UPDATE or DELETE turns out to be
  large, `large_changes.py` stops capturing it and sends a condition instead.
* **Blind write.** Only the appliers execute the write, when they apply its entry (`blind/`).
  Outside a transaction this requires no lock, and a large `delete()` does not have to send its
  rows.
* **SQL.** The application process executes the statement, and every node executes it again. This
  plan is used for changes that triggers cannot capture, and for large updates in migrations
  (`backfills.py`).

The planner works on the SQL that reaches the cursor, so code that wraps Django's compilers or
cursors sees every statement, regardless of its plan.
"""

from __future__ import annotations

import sqlite3
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.backends.sqlite3 import large_inserts
from raftdjango.backends.sqlite3.backfills import is_backfill
from raftdjango.backends.sqlite3.blind import by_key
from raftdjango.backends.sqlite3.blind.by_condition import change_where
from raftdjango.backends.sqlite3.capture.table_specs import has_ambiguous_key
from raftdjango.formats.entries import WHERE_FORMAT_VERSION, BlindUpdate
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import foreign_keys, objects
from raftdjango.formats.sql.values import NotBindable, bound_row, size_of
from raftdjango.formats.system_tables.schema import PREFIX

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.backends.sqlite3.proposer import Proposer
    from raftdjango.formats.entries import ChangeWhere, Operation, Row

ALLOWED_BUILTINS = frozenset({"count", "coalesce", "ifnull", "nullif", "binary", "nocase", "rtrim"})
"""The functions and collations that a blind write may use, unless the project overrides them."""
COMPILED_STATEMENTS_MAX = 256
"""Maximum number of statements to remember as having compiled successfully."""
DELETED_ROWS_MIN = 500
"""Minimum number of rows for a `delete()` to be a blind write. Smaller deletes are captured."""
_NO_LIMIT = -1
"""The LIMIT value that SQLite treats as unlimited."""


class WriteContext(Enum):
    """The context in which a write is executed, which determines the available plans."""

    AUTOCOMMIT = "outside a transaction, without the write lock"
    FIRST_IN_DELETE = "first statement of a `delete()` call, under the write lock"
    TRANSACTION = "in a local write transaction"


class ExecutedPlan(Enum):
    """The two plans in which the application process executes the write itself."""

    ROWS = "captured rows"
    SQL = "SQL"


class BlindPlan(NamedTuple):
    """A plan in which the write is executed only by the appliers."""

    operations: tuple[Operation, ...]
    row_count: int = -1
    """The number of rows that the write will change, or -1 if they have not been counted."""


class Planner:
    """Chooses the plan for each write on one connection."""

    def __init__(self, local: LocalTransaction, proposer: Proposer) -> None:
        self._local = local
        self._capture = local.capture
        self._proposer = proposer
        self._compiled_statements: set[str] = set()
        """The SQL of recent `ChangeWhere` operations that SQLite compiled successfully."""

    def plan(self, statement: UserStatement, context: WriteContext) -> ExecutedPlan | BlindPlan:
        """Return the plan for a write in the given context."""
        if not statement.is_row_write:
            return ExecutedPlan.SQL
        if context is WriteContext.TRANSACTION:
            if self._local.is_migrating and is_backfill(self._local, statement):
                return ExecutedPlan.SQL
            return ExecutedPlan.ROWS
        blind_plan = self._plan_blind_write(statement, context)
        return ExecutedPlan.ROWS if blind_plan is None else blind_plan

    def _plan_blind_write(
        self, statement: UserStatement, context: WriteContext
    ) -> BlindPlan | None:
        if context is not WriteContext.AUTOCOMMIT and not self._capture.is_current:
            return None
        spec = self._target_table(statement)
        if spec is None:
            return None
        try:
            values = bound_row(statement.params)
        except NotBindable:
            return None
        if context is WriteContext.FIRST_IN_DELETE:
            return self._plan_large_delete(spec, statement.sql, values)
        if statement.sql.startswith("INSERT"):
            return self._plan_insert(spec, statement.sql, values)
        return self._plan_update_or_delete(spec, statement.sql, values)

    def _plan_insert(self, spec: TableSpec, sql: str, values: Row) -> BlindPlan | None:
        insert = by_key.parse_insert(sql)
        if insert is None or large_inserts.is_large(insert.row_count, size_of(values)):
            return None
        operations = by_key.build_inserts(spec, insert, values)
        return None if operations is None else BlindPlan(operations)

    def _plan_update_or_delete(self, spec: TableSpec, sql: str, values: Row) -> BlindPlan | None:
        change = by_key.change_by_key(spec, sql, values) or self.change_by_condition(
            spec, sql, values
        )
        if change is None:
            return None
        if type(change) is BlindUpdate and self._may_reassign_orphan(spec, change):
            return None
        return BlindPlan((change,))

    def _may_reassign_orphan(self, spec: TableSpec, update: BlindUpdate) -> bool:
        """Return whether the update sets a foreign key column in a row that may be orphaned.

        SQLite would reject such an update even if the value stayed the same, but the applier checks
        only foreign keys whose values change.
        """
        assigned_positions = dict(update.changes).keys()
        conditions = [
            condition
            for positions, condition in spec.orphan_conditions
            if not assigned_positions.isdisjoint(positions)
        ]
        if not conditions:
            return False
        key_column = quote(spec.table.columns[spec.table.key[0]])
        keys = [key for (key,) in update.keys]
        source = f"main.{quote(spec.name)} WHERE {key_column} IN ({', '.join('?' * len(keys))})"
        sql = f"SELECT 1 FROM {source} AND ({' OR '.join(conditions)})"
        try:
            return bool(self._local.connection.rows(sql, keys))
        except sqlite3.Error:
            return True  # The schema was changed concurrently.

    def _plan_large_delete(self, spec: TableSpec, sql: str, values: Row) -> BlindPlan | None:
        """Count the rows that a DELETE matches, and plan the statement as a blind write.

        Return None if the statement matches too few rows or if deleting them could fail.
        """
        local = self._local
        change = self.change_by_condition(spec, sql, values)
        if change is None:
            return None
        from_clause = f"FROM {quote(change.table.name)} {change.sql}"
        count_sql = f"SELECT count(*) FROM (SELECT 1 {from_clause} LIMIT ?)"
        # Run a cheap count that stops at the threshold before counting all the rows.
        for limit in (DELETED_ROWS_MIN, _NO_LIMIT):
            ((row_count,),) = local.connection.rows(count_sql, (*change.parameters, limit))
            if row_count < DELETED_ROWS_MIN:
                return None
        program = local.explainer.program(f"DELETE {from_clause}", change.parameters)
        has_immediate_checks = any(
            opcode == "FkCounter" and not deferred for _, opcode, deferred, *_ in program
        )
        incoming_keys = foreign_keys(local.connection, parent=change.table.name)
        if has_immediate_checks or any(key.on_delete != "NO ACTION" for key in incoming_keys):
            return None
        return BlindPlan((change,), row_count)

    def _target_table(self, statement: UserStatement) -> TableSpec | None:
        """Return the spec of the statement's table, or None if a blind write is not possible."""
        if not statement.parsed.table or statement.many or type(statement.params) is not tuple:
            return None
        if not self._capture.foreign_keys_enabled():
            return None
        keyword = statement.parsed.keyword
        spec = self.blind_write_spec(keyword, statement.parsed.table)
        # The first write of any kind asks, so that later writes don't read the schema.
        if spec is None or (self._may_cascade_wrongly() and keyword != "INSERT"):
            return None
        return spec

    def _may_cascade_wrongly(self) -> bool:
        """Return whether a cascade in the applier could fire a trigger, or miss its row."""
        project = self._capture.project
        return bool(project.tables and project.has_actions) or self._has_ambiguous_keys()

    def _has_ambiguous_keys(self) -> bool:
        """Return whether a cascade in the applier could change the wrong row of some table."""
        cache = self._capture.derived_cache
        if "ambiguous keys" not in cache:
            connection = self._local.connection
            try:
                tables = objects(connection, "table")
                is_found = any(has_ambiguous_key(connection, table) for table in tables)
            except sqlite3.Error:
                return True  # The schema was changed concurrently.
            cache["ambiguous keys"] = is_found
        return bool(cache["ambiguous keys"])

    def blind_write_spec(self, keyword: str, name: str) -> TableSpec | None:
        """Return a table's spec if the appliers can execute this kind of statement on it.

        The caller must consider foreign keys, which may be disabled or have actions.
        """
        if not name or self._proposer.client.format_version() < WHERE_FORMAT_VERSION:
            return None
        if self._local.guard.has_like_pragma:
            return None  # The appliers would check constraints without `case_sensitive_like`.
        cache = self._capture.derived_cache  # This cache is cleared when the schema changes.
        if (keyword, name) not in cache:
            cache[keyword, name] = self._read_eligible_spec(keyword, name)
        spec: TableSpec | None = cache[keyword, name]
        return spec

    def _read_eligible_spec(self, keyword: str, name: str) -> TableSpec | None:
        """Return the table's spec if a blind write has the same effect as local execution."""
        spec = self._local.spec(name)
        project = self._capture.project
        if spec is None or spec.resolves_conflicts or spec.name in project.uncaptured:
            return None
        if name.lower().startswith((PREFIX, "sqlite_")):
            return None
        # User-defined triggers must fire exactly once, in the application process.
        if name.lower() in project.tables:
            return None
        return None if self._may_call_python(keyword, name, spec) else spec

    def _may_call_python(self, keyword: str, name: str, spec: TableSpec) -> bool:
        """Return whether writing to the table may call an SQL function implemented in Python.

        If such a function hangs or fails, the failure must affect only one application process
        rather than every node. Column defaults need not be checked, because `blind/by_key.py`
        allows only constant defaults.
        """
        columns = list(spec.positions)
        sample_sql = {
            "INSERT": f"INSERT INTO {quote(name)} VALUES ({', '.join('?' * len(columns))})",
            "UPDATE": f"UPDATE {quote(name)} SET {' = ?, '.join(columns)} = ?",
            "DELETE": f"DELETE FROM {quote(name)} WHERE ?",
        }[keyword]
        parameters = [None] * (1 if keyword == "DELETE" else len(columns))
        functions = self._local.connection.registered_names
        try:
            return self._local.explainer.calls_python(sample_sql, parameters, functions)
        except sqlite3.Error:
            return True  # Fall back to local execution, which will report the error.

    def change_by_condition(self, spec: TableSpec, sql: str, values: Row) -> ChangeWhere | None:
        """Convert a statement to an operation that all nodes evaluate identically, if possible."""
        change = change_where(spec, sql, values)
        if change is None or self._local.connection.overrides(ALLOWED_BUILTINS):
            return None
        # Compile the statement first. SQL that exceeds SQLite's nesting limit would halt the nodes.
        sql = f"{'UPDATE' if change.columns else 'DELETE FROM'} {quote(spec.name)} {change.sql}"
        if sql not in self._compiled_statements:
            try:
                self._local.explainer.program(sql, change.parameters)
            except sqlite3.Error:
                return None  # Local execution will report any error in the original statement.
            if len(self._compiled_statements) >= COMPILED_STATEMENTS_MAX:
                self._compiled_statements.clear()
            self._compiled_statements.add(sql)
        return change
