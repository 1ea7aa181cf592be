"""Executes the operations of a write-set in order.

There are three kinds of operations:

* A captured row change has already been executed by the application process, and includes the row's
  before-image.
* A blind write has not been executed anywhere yet, so the applier returns its keys and row count in
  the apply result.
* A statement is SQL text, usually DDL, that every node executes.

A failing operation raises `Rejected` with the apply result. The caller is responsible for rolling
back the preceding operations.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING, Any, NoReturn

from raftdjango.formats.entries import (
    ApplyResult,
    ApplyResultKind,
    BlindDelete,
    BlindInsert,
    BlindUpdate,
    ChangeWhere,
    Delete,
    Insert,
    InsertStaged,
    Operation,
    Statement,
    Update,
    ValidatedRead,
    row_digest,
)
from raftdjango.formats.entries.commands import REJECT_FORMAT_VERSION
from raftdjango.formats.entries.packed import has_operation
from raftdjango.formats.sql.values import INTEGER_MAX
from raftdjango.node.applier import key_leases, legacy, returning, staging
from raftdjango.node.applier.conflicts import (
    ONE_BY_ONE,
    ROW_COUNT_DIFFERS,
    ROW_MISSING,
    check_before_image,
    conflict,
)
from raftdjango.node.applier.errors import (
    SQL_ERRORS,
    Rejected,
    is_deterministic,
    operational_error,
    result_message,
)
from raftdjango.node.applier.foreign_key_actions import ForeignKeyActions
from raftdjango.node.applier.foreign_key_checks import FOREIGN_KEY_FAILED, ForeignKeyChecks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from raftdjango.formats.entries import Row, WriteSet
    from raftdjango.node.applier.schema_cache import SchemaCache
    from raftdjango.node.applier.table_sql import BlindInsertSql, Reference, TableSql, TableSqlCache

ROWS_PER_STEP_MAX = 100_000
"""Maximum number of rows per insert step, and the threshold for checking foreign keys early.

This limit bounds the applier's memory use, and applies from `REJECT_FORMAT_VERSION` onward. It can
affect which of several errors an apply result reports, so changing it requires a new format
version.
"""
_CAPTURED_TYPES = (Insert, InsertStaged, Update, Delete, ValidatedRead)
_CHANGE_TYPES = (Update, Delete)
_APPLIED = ApplyResult(ApplyResultKind.APPLIED)

CHECKED_BATCH_ROWS = 50
"""The size of every batch, so that its query is compiled only once for each table."""
KEY_COLUMNS_MAX = 10
"""Keeps the number of parameters within the limit of every build of SQLite."""


class OperationExecutor:
    """Executes write-sets on the applier's connection, one at a time."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        schema: SchemaCache,
        table_sql: TableSqlCache,
        execute_statement: Callable[[Statement], int],
    ) -> None:
        self._cursor = connection.cursor()
        self._cursor.row_factory = None
        self._schema = schema
        self._table_sql = table_sql
        self._execute_statement = execute_statement
        self._row_count = 0
        self._returned_rows: list[Row] = []
        self.changed_tables: set[str] = set()
        """The tables in which the current write-set has changed rows."""
        self.leased_table = ""
        """The last table in which the current write-set may have leased keys for new rows."""
        self.next_keys: dict[str, int] = {}
        """A cache of the next free key of each AUTOINCREMENT table.

        The cache must be cleared after a rollback, and whenever other code may have used or leased
        keys.
        """
        self._checks = ForeignKeyChecks()
        self._foreign_key_actions = ForeignKeyActions(
            self._cursor,
            table_sql,
            self._checks,
            on_table_changed=self.changed_tables.add,
            on_key_changed=self.next_keys.clear,
        )
        self._legacy_reads = legacy.ValidatedReads(self._cursor, schema, table_sql)
        self._handlers_by_type: dict[type, Callable[..., None]] = {
            Insert: self._execute_inserts,
            InsertStaged: self._insert_staged,
            Update: self._update,
            Delete: self._delete,
            BlindInsert: self._execute_blind_inserts,
            BlindUpdate: self._blind_update,
            BlindDelete: self._blind_delete,
            ChangeWhere: self._change_where,
            Statement: self._apply_statement,
            ValidatedRead: self._legacy_reads.check,
        }

    def execute(self, write_set: WriteSet) -> ApplyResult:
        """Execute all operations of a write-set and check its foreign keys.

        Return the apply result, or raise `Rejected`.
        """
        self._checks.clear()
        self._row_count = 0
        self._returned_rows = []
        self.changed_tables.clear()
        self.leased_table = ""
        has_statements = has_operation(write_set, Statement)
        self._legacy_reads.begin(has_statements=has_statements)
        self._execute_operations(write_set, has_statements=has_statements)
        self._legacy_reads.finish()
        if self._checks.pending and not write_set.foreign_keys_off:
            self._check_foreign_keys(write_set)
        if self._row_count or self._returned_rows:
            rows = tuple(self._returned_rows)
            return ApplyResult(ApplyResultKind.APPLIED, row_count=self._row_count, rows=rows)
        return _APPLIED

    def _execute_operations(self, write_set: WriteSet, *, has_statements: bool) -> None:
        operations = write_set.operations
        is_large = (
            len(operations) > ROWS_PER_STEP_MAX
            and self._schema.format_version >= REJECT_FORMAT_VERSION
        )
        rows_max = ROWS_PER_STEP_MAX if is_large else len(operations)

        def execute_step(step: Sequence[Operation]) -> None:
            first_operation = step[0]
            kind = type(first_operation)
            if _may_increase_highest_key(first_operation):
                self.next_keys.clear()
            try:
                if kind is Insert or kind is BlindInsert:
                    self._handlers_by_type[kind](step)
                else:
                    self._handlers_by_type[kind](first_operation)
                if is_large:
                    self._trim_pending_checks(write_set, has_statements=has_statements)
            except SQL_ERRORS as error:
                self._reject(first_operation, error)

        for group in _split_into_groups(operations, rows_max):
            if len(group) == 1 or type(group[0]) not in _CHANGE_TYPES:
                execute_step(group)
            elif not self._execute_batch(group):
                for operation in group:
                    execute_step((operation,))

    def _reject(self, operation: Operation, error: Exception) -> NoReturn:
        """Reject the write-set because of an operation's error, if every node gets that error."""
        self._raise_unless_deterministic(error)
        raise Rejected(_result_for_error(operation, error)) from error

    def _raise_unless_deterministic(self, error: Exception) -> None:
        self._reset_cursor()
        if not is_deterministic(error, self._schema.format_version):
            raise error

    def _trim_pending_checks(self, write_set: WriteSet, *, has_statements: bool) -> None:
        """Limit the memory used by the pending foreign key checks of a large write-set."""
        if write_set.foreign_keys_off:
            self._checks.clear()
        elif not has_statements:
            self._checks.drop_satisfied(self._cursor, ROWS_PER_STEP_MAX)

    def _check_foreign_keys(self, write_set: WriteSet) -> None:
        try:
            violated_key = self._checks.first_violation(self._cursor)
        except sqlite3.Error as error:  # Reading a generated column can fail.
            self._raise_unless_deterministic(error)
            raise operational_error(result_message(error)) from error
        if violated_key:
            has_captured_rows = any(has_operation(write_set, kind) for kind in _CAPTURED_TYPES)
            kind = (
                ApplyResultKind.CONSTRAINT_CONFLICT
                if has_captured_rows
                else ApplyResultKind.INTEGRITY_ERROR
            )
            raise Rejected(ApplyResult(kind, table=violated_key.child, message=FOREIGN_KEY_FAILED))

    def _reset_cursor(self) -> None:
        """Finish the query that the driver leaves open after a decoding error.

        An open query would make a later DROP fail.
        """
        self._cursor.execute("SELECT 1 WHERE 0")

    def _insert_rows(self, sql: str, rows: Sequence[Row]) -> int:
        """Execute an INSERT once for each row and return the number of inserted rows.

        A multi-row INSERT would be slower, because SQLite journals the pages that such a statement
        affects a second time, in a temporary file.
        """
        if len(rows) == 1:
            return self._cursor.execute(sql, rows[0]).rowcount
        # Use a temporary cursor. A long-lived cursor would hold on to the statement after
        # executemany(), and closing the connection would then leave the database file open and its
        # write-ahead log on disk.
        return self._cursor.connection.executemany(sql, rows).rowcount

    # Captured row changes ------------------------------------------------------------------------

    def _execute_inserts(self, operations: Sequence[Insert]) -> None:
        sql = self._table_sql.get(operations[0].table)
        rows = [operation.row for operation in operations]
        count = self._insert_rows(sql.insert_row, rows)
        self._record_captured_write(sql, count, len(operations))
        if sql.outgoing:
            if sql.generated:
                rows = [self._with_generated_columns(sql, row) for row in rows]
            self._checks.record_written(sql, rows)

    def _insert_staged(self, operation: InsertStaged) -> None:
        sql = self._table_sql.get(operation.table)
        row_range = (operation.first, operation.count)
        if staging.count(self._cursor, *row_range) != operation.count:
            raise conflict(sql.table.name, ROW_MISSING)
        staged_rows_sql = staging.select_sql(len(sql.table.columns))
        positions = tuple(
            {position for reference in sql.outgoing for position in reference.positions}
        )
        count, rows = returning.insert_from(
            self._cursor, sql, staged_rows_sql, row_range, positions
        )
        self._record_captured_write(sql, count, operation.count)
        self._checks.record_written(sql, [sql.pad_row(positions, row) for row in rows])

    def _execute_batch(self, operations: Sequence[Any]) -> bool:
        """Execute a batch of independent updates or deletes, or do nothing and return False."""
        if len(operations) < CHECKED_BATCH_ROWS or not self._schema.is_exact:
            return False
        try:
            sql = self._table_sql.get(operations[0].table)
            if not _can_check_as_batch(self._cursor, sql, operations):
                return False
        except SQL_ERRORS as error:
            self._raise_unless_deterministic(error)
            return False
        try:
            for operation in operations:
                if type(operation) is Delete:
                    self._cursor.execute(sql.delete_by_key, operation.key)
                elif operation.changes:
                    columns, values = zip(*operation.changes)  # noqa: B905 - `strict` is slow
                    self._cursor.execute(sql.update(columns), values + operation.key)
                else:
                    continue
                self.changed_tables.add(sql.table.name)
        except SQL_ERRORS as error:
            self._reject(operation, error)
        return True

    def _update(self, operation: Update) -> None:
        sql = self._table_sql.get(operation.table)
        old_row = check_before_image(self._cursor, sql, operation.key, operation.before)
        if not operation.changes:
            return
        columns, values = zip(*operation.changes, strict=True)
        self._cursor.execute(sql.update(columns), (*values, *operation.key))
        self._record_captured_write(sql, self._cursor.rowcount)
        if sql.has_foreign_keys:
            new_row = list(old_row)
            for position, value in operation.changes:
                new_row[position] = value
            self._checks.record_updated(
                sql, old_row, self._with_generated_columns(sql, tuple(new_row))
            )

    def _delete(self, operation: Delete) -> None:
        sql = self._table_sql.get(operation.table)
        old_row = check_before_image(self._cursor, sql, operation.key, operation.before)
        self._cursor.execute(sql.delete_by_key, operation.key)
        self._record_captured_write(sql, self._cursor.rowcount)
        if sql.incoming:
            self._checks.record_deleted(sql, old_row)

    def _record_captured_write(self, sql: TableSql, count: int, captured_count: int = 1) -> None:
        # If another transaction committed first, a trigger may now ignore a row that it accepted in
        # the application process.
        if sql.has_triggers and count != captured_count and self._schema.is_exact:
            raise conflict(sql.table.name, ROW_COUNT_DIFFERS)
        self.changed_tables.add(sql.table.name)

    def _with_generated_columns(self, sql: TableSql, row: Row) -> Row:
        """Extend a newly written row with any generated columns used by foreign keys."""
        if not sql.generated:
            return row
        stored_row = self._cursor.execute(sql.select_by_key, sql.table.key_of(row)).fetchone()
        return row if stored_row is None else stored_row

    # Blind operations ----------------------------------------------------------------------------

    def _execute_blind_inserts(self, operations: Sequence[BlindInsert]) -> None:
        first_operation = operations[0]
        sql = self._table_sql.get(first_operation.table)
        name = first_operation.table.name
        insert = sql.blind_insert(first_operation)
        if first_operation.without_key:
            key = self._choose_keys(name, len(operations))
            rows: list[Row] = []
            for operation in operations:
                rows.append((*operation.values, key))
                if insert.returns_only_key:
                    self._returned_rows.append((key,))
                key += 1
        else:
            rows = [operation.values for operation in operations]
            self._check_keys_not_exhausted(sql, insert.columns, rows)
        self.changed_tables.add(name)
        self._row_count = 1
        self._insert_blind_rows(sql, insert, rows)
        for operation in operations:
            if operation.expected_rows is not None:
                legacy.check_row_count(operation, 1)
        if first_operation.without_key and sql.has_autoincrement:
            self.next_keys[name] = key

    def _insert_blind_rows(
        self, sql: TableSql, insert: BlindInsertSql, rows: Sequence[Row]
    ) -> None:
        """Insert the rows and record their foreign key values for checking."""
        if insert.returned_count or insert.returns_row:
            self._insert_returning(sql, insert, rows)
        else:
            self._insert_rows(insert.sql, rows)
        if sql.outgoing and not insert.returns_row:
            self._checks.record_written(sql, [sql.pad_row(insert.columns, row) for row in rows])

    def _choose_keys(self, name: str, count: int) -> int:
        """Return the first of `count` consecutive free keys."""
        first_key = self.next_keys.pop(name, INTEGER_MAX)
        if first_key + count > INTEGER_MAX:
            first_key = key_leases.choose_keys(self._cursor, self._schema, name, count)
            self.leased_table = name
        return first_key

    def _check_keys_not_exhausted(
        self, sql: TableSql, columns: tuple[int, ...], rows: Sequence[Row]
    ) -> None:
        """Reject the rows if SQLite would have to assign keys above the maximum integer.

        In that case, SQLite would either pick a random key or report that the disk is full.
        """
        key_position = sql.table.key[0]
        if key_position in columns:
            key_index = columns.index(key_position)
            if None not in [row[key_index] for row in rows]:
                return
        if sql.definition is None or not sql.definition.has_rowid_key:
            return
        if key_leases.highest_key(self._schema, sql.definition) + len(rows) > INTEGER_MAX:
            raise key_leases.no_keys_left(sql.table.name)

    def _insert_returning(self, sql: TableSql, insert: BlindInsertSql, rows: Sequence[Row]) -> None:
        for values in rows:
            row = returning.insert_row(self._cursor, sql, insert, values)
            if insert.returned_count:
                self._returned_rows.append(row[: insert.returned_count])
            if insert.returns_row:
                self._checks.record_written(sql, (row[insert.returned_count :],))

    def _blind_update(self, operation: BlindUpdate) -> None:
        sql = self._table_sql.get(operation.table)
        columns, values = zip(*operation.changes, strict=True)
        update_sql = sql.update(columns)
        count = 0
        for key in dict.fromkeys(operation.keys):
            if not sql.has_foreign_keys:
                count += self._cursor.execute(update_sql, (*values, *key)).rowcount
            elif old_row := self._cursor.execute(sql.select_by_key, key).fetchone():
                count += 1
                self._foreign_key_actions.update(sql, old_row, operation.changes)
        self._record_blind_write(operation, count)

    def _blind_delete(self, operation: BlindDelete) -> None:
        sql = self._table_sql.get(operation.table)
        count = 0
        keys = dict.fromkeys(operation.keys)
        # The order of deletion matters if foreign keys refer to the table, so delete the rows in
        # the same order as SQLite would.
        ordered_keys = sorted(keys, key=_sqlite_order) if sql.incoming else keys
        for key in ordered_keys:
            if not sql.incoming:
                count += self._cursor.execute(sql.delete_by_key, key).rowcount
            elif old_row := self._cursor.execute(sql.select_by_key, key).fetchone():
                count += 1
                self._foreign_key_actions.delete(sql, old_row)
        self._record_blind_write(operation, count)

    def _change_where(self, operation: ChangeWhere) -> None:
        """Update or delete all rows that match a condition, using a single SQL statement.

        SQLite may visit the rows in a different order on each node, so the first error may differ
        too. Every error is therefore reported as the same conflict, `ONE_BY_ONE`.
        """
        sql = self._table_sql.get(operation.table)
        columns = operation.columns
        if columns:
            references = _references_affected_by_update(sql, columns)
        elif any(reference.foreign_key.on_delete != "NO ACTION" for reference in sql.incoming):
            raise conflict(sql.table.name, ONE_BY_ONE)
        else:
            references = sql.incoming
        positions = sorted(
            {position for reference in references for position in reference.positions}
        )
        count, rows = returning.change_where(self._cursor, sql, operation, positions)
        self._record_blind_write(operation, count)
        for row in {sql.pad_row(tuple(positions), row) for row in rows}:
            if columns:
                self._checks.record_written(sql, (row,))
            else:
                self._checks.record_deleted(sql, row)

    def _record_blind_write(
        self, operation: BlindUpdate | BlindDelete | ChangeWhere, count: int
    ) -> None:
        self._row_count = count
        if count:
            self.changed_tables.add(operation.table.name)
        if operation.expected_rows is not None:
            legacy.check_row_count(operation, count)

    # Statements ----------------------------------------------------------------------------------

    def _apply_statement(self, statement: Statement) -> None:
        try:
            with key_leases.follow_statement(self._cursor, self._schema, statement.sql):
                self._row_count = self._execute_statement(statement)
        finally:
            self._schema.refresh()


def _references_affected_by_update(sql: TableSql, columns: Sequence[int]) -> list[Reference]:
    """Return the outgoing foreign keys whose values may change when `columns` are updated."""
    # Any update may change the generated columns, which follow the regular columns in a row.
    affected = {*columns, *range(len(sql.table.columns), sql.width)}
    return [reference for reference in sql.outgoing if not affected.isdisjoint(reference.positions)]


def _split_into_groups(operations: Iterable[Operation], rows_max: int) -> Iterator[list[Operation]]:
    """Split operations into groups of similar operations. A group of inserts forms one step.

    A group has at most `rows_max` inserts, or as many updates or deletes as fit in a batch.
    """
    group: list[Operation] = []
    size_max = 0
    for operation in operations:
        if len(group) < size_max and _are_similar(group[0], operation):
            group.append(operation)
            continue
        if group:
            yield group
        group = [operation]
        size_max = CHECKED_BATCH_ROWS if type(operation) in _CHANGE_TYPES else rows_max
    if group:
        yield group


def _may_increase_highest_key(operation: Operation) -> bool:
    """Return whether the operation may write a key that was not chosen by the applier."""
    if isinstance(operation, BlindInsert):
        return not operation.without_key
    if isinstance(operation, (Update, BlindUpdate)):
        return not dict(operation.changes).keys().isdisjoint(operation.table.key)
    return isinstance(operation, (Insert, InsertStaged, Statement))


def _are_similar(first_operation: Operation, other: Operation) -> bool:
    """Return whether two captured changes or two blind inserts differ only in their values."""
    if isinstance(first_operation, (Insert, Update, Delete)):
        return type(other) is type(first_operation) and other.table is first_operation.table
    return (
        isinstance(first_operation, BlindInsert)
        and isinstance(other, BlindInsert)
        and other.table is first_operation.table
        and other.columns == first_operation.columns
        and other.without_key == first_operation.without_key
        and other.returning == first_operation.returning
        and other.returning_names == first_operation.returning_names
    )


def _sqlite_order(key: Row) -> list[tuple[int, Any]]:
    """Return a sort key that orders values as SQLite does: NULL, numbers, text, then blobs."""
    ranks: dict[type, int] = {str: 1, bytes: 2}
    return [(-1, 0) if value is None else (ranks.get(type(value), 0), value) for value in key]


def _result_for_error(operation: Operation, error: Exception) -> ApplyResult:
    """Return the apply result for a deterministic error that occurred during an operation."""
    name = "" if isinstance(operation, Statement) else operation.table.name
    if isinstance(operation, ChangeWhere):
        return ApplyResult(ApplyResultKind.CONFLICT, table=name, message=ONE_BY_ONE)
    message = result_message(error)
    if not isinstance(error, sqlite3.IntegrityError):
        return ApplyResult(ApplyResultKind.OPERATIONAL_ERROR, table=name, message=message)
    if not isinstance(operation, _CAPTURED_TYPES):
        return ApplyResult(ApplyResultKind.INTEGRITY_ERROR, table=name, message=message)
    # Inserts are executed in batches, so the key of the failing row is unknown.
    key = operation.key if isinstance(operation, (Update, Delete)) else ()
    return ApplyResult(ApplyResultKind.CONSTRAINT_CONFLICT, table=name, key=key, message=message)


def _can_check_as_batch(
    cursor: sqlite3.Cursor, sql: TableSql, operations: Sequence[Update | Delete]
) -> bool:
    """Return whether the operations are independent, and all of their before-images match.

    Normally, the applier reads each row just before it changes that row, which takes longer than
    the change itself. Reading all rows first gives the same apply result if no operation can affect
    the row of another: the rows are distinct, and no trigger or foreign key is involved. In every
    other case, including any conflict, the applier executes the operations one at a time.
    """
    if sql.has_triggers or sql.generated or len(sql.table.key) > KEY_COLUMNS_MAX:
        return False
    return not _changes_keys(sql, operations) and _have_before_images(cursor, sql, operations)


def _changes_keys(sql: TableSql, operations: Sequence[Any]) -> bool:
    """Return whether an operation may move a row, or require a check of a foreign key."""
    if type(operations[0]) is Delete:
        return bool(sql.incoming)
    key_columns = set(sql.table.key)
    for reference in (*sql.outgoing, *sql.incoming):
        if reference.foreign_key.error:
            return True
        key_columns.update(reference.positions)
    return not key_columns.isdisjoint(
        [position for operation in operations for position, _ in operation.changes]
    )


def _have_before_images(
    cursor: sqlite3.Cursor, sql: TableSql, operations: Sequence[Update | Delete]
) -> bool:
    """Return whether each key matches exactly one row, which is unchanged and occurs only once."""
    expected = [(operation.key, operation.before) for operation in operations]
    # With a join or an IN list, outdated statistics could make SQLite scan the table.
    query = " UNION ALL ".join([sql.select_by_key] * len(expected))
    rows = cursor.execute(query, [value for key, _ in expected for value in key])
    # Keep only the digests, because the rows may be large.
    found = [(sql.table.key_of(row), row_digest(row)) for row in rows]
    return found == expected and len(set(found)) == len(found)
