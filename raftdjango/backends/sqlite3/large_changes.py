"""Replicate a large UPDATE or DELETE in a transaction without capturing its rows.

Capturing a row takes about a hundred times as long as changing it. Every write starts with capture,
so a small write pays nothing for this plan. If a statement turns out to be large and it qualifies,
it is aborted and executed again without the capture triggers. Its effect then enters the write-set
as `ChangeWhere` operations, in the most compact form that all nodes evaluate identically:

* The statement itself, if `blind/by_condition.py` accepts it.
* Its SET clause with lists of primary keys, if only the condition is unsuitable, as a join is.
* Lists of primary keys and new values, if the SET clause is unsuitable too.

The nodes change exactly the rows that the application saw, because they execute the operations in
order, and reject the entry if any other write has been applied since its snapshot. They also check
the foreign keys and the number of rows. The entry does not use `Statement`, which counts as a
schema change. A migration is one anyway, so it tries `backfills.py` first, which has no size limit.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import closing, nullcontext, suppress
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from django.db import OperationalError

from raftdjango.backends.node_client import INTERRUPTED
from raftdjango.backends.sqlite3.capture import negative_zeros
from raftdjango.backends.sqlite3.capture.guard import CHANGED_ROWS
from raftdjango.backends.sqlite3.capture.packing import PackingFailed, check_memory
from raftdjango.backends.sqlite3.last_write import called_functions
from raftdjango.backends.sqlite3.local_transaction import Interrupted
from raftdjango.backends.sqlite3.space_check import measuring
from raftdjango.backends.sqlite3.writes import execute_write, undoing_on_error
from raftdjango.exceptions import TransactionTooLarge
from raftdjango.formats.entries import ChangeWhere
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import find_table_or_view, foreign_keys
from raftdjango.formats.sql.tokenizer import tokenize
from raftdjango.formats.sql.values import NotBindable, bound_row
from raftdjango.utils.transaction_memory import RESERVE_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.backends.sqlite3.capture.packing import Packer
    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.backends.sqlite3.planner import Planner
    from raftdjango.backends.sqlite3.write_lock import WriteLock
    from raftdjango.formats.entries import Row

JOURNAL_ROWS_MIN = 500
"""A statement is large if it adds this many journal rows after the first growth check."""
KEYS_PER_OPERATION = 1_000
VALUES_PER_OPERATION = 64
"""Number of rows in an operation that lists new values. SQLite searches a CASE linearly."""
LISTED_COLUMNS_MAX = 100
"""Maximum number of columns with listed values, which keeps an operation within SQLite's limits."""
DELETED_PARENTS_MAX = 250_000
"""Maximum number of rows that one statement may delete from a table that foreign keys refer to.

Each applier keeps about 400 bytes for each such row until it has checked the foreign keys.
"""
MEMORY_CHECK_INTERVAL_S = 0.01
_BATCH_SQL = ", ".join(["%s"] * 100)
"""Identifies a batch of a larger job. `delete()` removes its objects in lists of 100 keys."""


class Plan(NamedTuple):
    """How to describe the effect of a large statement."""

    spec: TableSpec
    change: ChangeWhere
    """The part of the statement that the nodes evaluate. Its SQL is empty if there is none."""
    lists_keys: bool

    @property
    def listed_columns(self) -> tuple[int, ...]:
        """The positions of the columns whose new values must be listed."""
        return () if self.change.sql else self.change.columns


class _IsLarge(Exception):
    """Aborts the capture of a statement."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan


class NotListable(Exception):
    """The changed rows cannot be listed, so they must be captured after all."""


class LargeChanges:
    """Executes the writes of one connection, and stops capturing those that are large."""

    def __init__(
        self, local: LocalTransaction, planner: Planner, packer: Packer, lock: WriteLock
    ) -> None:
        self._local = local
        self._planner = planner
        self._packer = packer
        self._lock = lock
        self._is_uncaptured = False
        self._undecided: UserStatement | None = None
        """The statement that is being captured, as long as it may still be aborted."""
        self._first_length = 0
        """The length of the journal at the statement's first growth check."""
        self._growth_check_count = 0
        """The number of growth checks during the statement. Every large value causes a check."""
        self._memory_checked_at = 0.0

    def execute(self, statement: UserStatement, *, must_capture: bool) -> None:
        """Execute a write in the local transaction, and record its effects in the journal."""
        if self._is_uncaptured:  # This write must have been started by a signal handler.
            raise OperationalError(INTERRUPTED)
        self._undecided = None  # Aborting an enclosing statement would also undo this write.
        self._growth_check_count = 0
        write = partial(execute_write, self._local, statement, self._planner)
        must_capture |= self._is_nested
        if not must_capture and statement.parsed.keyword in {"UPDATE", "DELETE"}:
            plan = self._plan_batch(statement) or self._capture_unless_large(statement)
            if plan is None or self._try_without_capture(statement, plan):
                return
        self._packer.run(write)

    # -- Deciding ---------------------------------------------------------------------------------

    @property
    def _is_nested(self) -> bool:
        """Whether an SQL function or a signal handler has started a write during a statement."""
        return self._local.guard.is_executing or self._packer.is_writing or self._is_uncaptured

    def _plan_batch(self, statement: UserStatement) -> Plan | None:
        """Plan a statement that is too small to be noticed, but is one of many."""
        if _BATCH_SQL in statement.sql and self._local.capture.length() >= JOURNAL_ROWS_MIN:
            return self._plan(statement)
        return None

    def _capture_unless_large(self, statement: UserStatement) -> Plan | None:
        """Execute a statement with capture. If it is large, undo it and return its plan."""
        write = partial(execute_write, self._local, statement, self._planner)
        try:
            self._undecided = statement
            self._packer.run(write, on_growth=self._abort_if_large)
        except PackingFailed as failure:
            if isinstance(failure.cause, _IsLarge):
                return failure.cause.plan
            raise
        finally:
            self._undecided = None
        return None

    def _abort_if_large(self) -> None:
        statement = self._undecided
        # A statement that is replicated as SQL causes a growth check after it has finished.
        if statement is None or not self._local.guard.is_executing:
            return
        length = self._local.capture.length()
        if not self._growth_check_count:
            self._first_length = length
        self._growth_check_count += 1
        if length - self._first_length >= JOURNAL_ROWS_MIN:
            self._undecided = None
            if plan := self._plan(statement):
                raise _IsLarge(plan)

    def _plan(self, statement: UserStatement) -> Plan | None:
        """Return the plan for a statement, or None if its rows must be captured."""
        target = self._target(statement)
        if target is None:
            return None
        spec, columns = target
        change = self._evaluated_part(spec, statement.sql, statement.params)
        if change is not None:
            return Plan(spec, change, lists_keys=False)
        if not self._can_list_keys(spec):
            return None
        # If the first WHERE belongs to a subquery, the text before it is not accepted.
        head = statement.sql.partition(" WHERE ")[0]
        if columns and type(statement.params) is tuple:
            count = head.replace("%%", "").count("%s")
            change = self._evaluated_part(spec, head, statement.params[:count])
        if change is None and len(columns) > LISTED_COLUMNS_MAX:
            return None
        return Plan(spec, change or ChangeWhere(spec.table, columns, "", ()), lists_keys=True)

    def _target(self, statement: UserStatement) -> tuple[TableSpec, tuple[int, ...]] | None:
        """Return the table and the assigned columns, if the statement changes rows in any order."""
        local = self._local
        if not self._is_plain(statement):
            return None
        keyword = statement.parsed.keyword
        name, names = local.explainer.target(statement.driver_sql(), statement.params or ())
        spec = self._planner.blind_write_spec(keyword, name)
        hold = self._lock.hold
        # Only captured rows can wait for the row locks of other transactions.
        if spec is None or (hold and spec.name in hold.locked_tables):
            return None
        if keyword == "DELETE":
            return (spec, ()) if self._delete_actions(spec) <= {"NO ACTION"} else None
        columns = tuple(spec.positions.get(quote(column), -1) for column in names)
        # A unique constraint violation can depend on the order of the rows.
        return (spec, columns) if spec.unique_columns.union([-1]).isdisjoint(columns) else None

    def _is_plain(self, statement: UserStatement) -> bool:
        """Return whether a statement can be undone and repeated without any trace."""
        if statement.many or not statement.is_row_write or called_functions(statement.sql):
            return False
        tokens = tokenize(statement.sql)
        if next(tokens).symbol != statement.parsed.keyword or next(tokens).symbol == "OR":
            return False  # The statement has a WITH clause or a conflict clause.
        # The project's own functions may have side effects.
        return self._local.connection.local_function_reason(statement.sql) is None

    def _can_list_keys(self, spec: TableSpec) -> bool:
        """Return whether a table has a single key column that is compared without a collation."""
        if spec.rowid_key is not None:
            return True
        declaration = find_table_or_view(self._local.connection, spec.name)
        assert declaration is not None
        return len(spec.table.key) == 1 and not declaration.declares("COLLATE")

    def _delete_actions(self, spec: TableSpec) -> set[str]:
        """Return the ON DELETE actions of the foreign keys that refer to a table."""
        cache = self._local.capture.derived_cache
        if ("ON DELETE", spec.name) not in cache:
            keys = foreign_keys(self._local.connection, parent=spec.name)
            cache["ON DELETE", spec.name] = {key.on_delete for key in keys}
        return set(cache["ON DELETE", spec.name])

    def _evaluated_part(self, spec: TableSpec, sql: str, params: object) -> ChangeWhere | None:
        if type(params) is tuple:
            with suppress(NotBindable):
                return self._planner.change_by_condition(spec, sql, bound_row(params))
        return None

    # -- Executing --------------------------------------------------------------------------------

    def _try_without_capture(self, statement: UserStatement, plan: Plan) -> bool:
        """Execute a statement and record its operations. Return False if it has been undone."""
        local = self._local
        try:
            self._check_memory()
        except TransactionTooLarge:
            return False  # Capture can tell whether the transaction is small enough anyway.
        local.capture.prepare_triggers_for_capture(statement.sql)
        try:
            self._is_uncaptured = True
            with undoing_on_error(local):
                self._execute_and_record(statement, plan)
                self._check_deleted_parents(statement, plan.spec)
        except BaseException as error:
            local.capture.sync_after_rollback()
            local.capture.invalidate_statement_cache()  # A signal may have prevented this.
            if not (isinstance(error, NotListable) and local.connection.in_transaction):
                raise
            return False
        finally:
            self._is_uncaptured = False
        return True

    def _execute_and_record(self, statement: UserStatement, plan: Plan) -> None:
        connection = self._local.connection
        spec_number = self._local.capture.uninstall(plan.spec)
        if not plan.lists_keys:
            if count := self._run(statement):
                change = plan.change
                operation = ChangeWhere(
                    change.table, change.columns, change.sql, change.parameters, count
                )
                self._append([operation], spec_number)
            return
        table = self._create_listing_trigger(plan, statement.parsed.keyword)
        count = self._run(statement)
        connection.unguarded(f"DROP TRIGGER temp.{CHANGED_ROWS}")
        self._append(self._listing_operations(plan, table, count), spec_number)
        connection.unguarded(f"DELETE FROM temp.{table}")

    def _append(self, operations: Iterable[ChangeWhere], spec_number: int) -> None:
        try:
            self._packer.append(operations, spec_number)
        except (sqlite3.Error, TransactionTooLarge) as error:
            # Captured rows can have text that is not valid UTF-8, and they may be smaller.
            raise NotListable from error

    def _check_deleted_parents(self, statement: UserStatement, spec: TableSpec) -> None:
        is_huge = self._local.connection.last_write.changes > DELETED_PARENTS_MAX
        if is_huge and statement.parsed.keyword == "DELETE" and self._delete_actions(spec):
            raise NotListable

    def _run(self, statement: UserStatement) -> int:
        """Execute a statement without capture triggers, and return the number of changed rows."""
        local = self._local
        frequency = 1 + self._growth_check_count  # Large values use up the memory sooner.
        try:
            with (
                measuring(local, statement) if local.is_migrating else nullcontext(),
                local.guard.uncaptured(),
                local.aborting_if(self._packer.callback(self._check), frequency),
            ):
                self._packer.run(partial(local.run, statement.run))
        finally:
            # The guard must check this statement again the next time it is executed.
            local.capture.invalidate_statement_cache()
        return local.connection.last_write.changes

    def _check(self) -> None:
        """Stop the statement to yield the lock, or before its changed pages use up the memory."""
        if self._local.is_interrupted:
            raise Interrupted
        self._check_memory()

    def _check_memory(self) -> None:
        if time.monotonic() >= self._memory_checked_at + MEMORY_CHECK_INTERVAL_S:
            check_memory(RESERVE_BYTES)
            self._memory_checked_at = time.monotonic()

    def _create_listing_trigger(self, plan: Plan, keyword: str) -> str:
        """Record the key and the listed values of each changed row. Return the table's name."""
        table = plan.spec.table
        values = [f"OLD.{quote(table.columns[table.key[0]])}"]
        values += [f"NEW.{quote(table.columns[position])}" for position in plan.listed_columns]
        name = f"{CHANGED_ROWS}_{len(values)}"
        columns = "".join(f", c{position}" for position in range(1, len(values)))
        self._local.connection.unguarded(
            f"CREATE TEMP TABLE IF NOT EXISTS {name} (c0 PRIMARY KEY{columns}) WITHOUT ROWID",
            f"CREATE TEMP TRIGGER {CHANGED_ROWS} AFTER {keyword} ON main.{quote(table.name)}"
            f" BEGIN INSERT OR IGNORE INTO {name} VALUES ({', '.join(values)}); END",
        )
        return name

    def _listing_operations(self, plan: Plan, table: str, count: int) -> Iterator[ChangeWhere]:
        size = VALUES_PER_OPERATION if plan.listed_columns else KEYS_PER_OPERATION
        connection = self._local.connection
        with connection.lock, closing(sqlite3.Cursor(connection)) as cursor:
            cursor.execute(f"SELECT * FROM temp.{table} ORDER BY c0")
            while rows := cursor.fetchmany(size):
                count -= len(rows)
                yield listing_operation(plan, *zip(*rows, strict=True))
        if count:
            raise NotListable  # A primary key is NULL.


def listing_operation(plan: Plan, keys: Row, *new_values: Row) -> ChangeWhere:
    """Return the operation for the rows with the given sorted keys."""
    change = plan.change
    table = change.table
    key = quote(table.columns[table.key[0]])
    sql = change.sql
    parameters = change.parameters
    if new_values:
        case = f"CASE {key}{' WHEN ? THEN ?' * len(keys)} END"
        names = [quote(table.columns[position]) for position in change.columns]
        sql = f"SET {', '.join(f'{name} = {case}' for name in names)}"
        for position, stored_values in zip(change.columns, new_values, strict=True):
            values = negative_zeros.remove_from_column(plan.spec, position, stored_values)
            parameters += tuple(chain.from_iterable(zip(keys, values, strict=True)))
    # The range limits the work even if outdated statistics make SQLite ignore the list.
    condition = f"WHERE {key} BETWEEN ? AND ?"
    parameters += (keys[0], keys[-1])
    # Only a rowid cannot have a fractional value between two consecutive integers.
    if plan.spec.rowid_key is None or not _are_consecutive(keys):
        condition += f" AND {key} IN ({', '.join('?' * len(keys))})"
        parameters += keys
    return ChangeWhere(table, change.columns, f"{sql} {condition}".lstrip(), parameters, len(keys))


def _are_consecutive(keys: Sequence[object]) -> bool:
    first, last = keys[0], keys[-1]
    return type(first) is int and last == first + len(keys) - 1
