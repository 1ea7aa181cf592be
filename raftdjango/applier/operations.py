"""Executes the operations of a write-set, in order.

An operation is one of three kinds:

* A captured row change was executed by the worker, and carries the row's before-image.
* A blind operation was sent unexecuted, so the applier reports its keys and row count back.
* A statement is SQL text, mostly DDL, that every node executes.

An operation that fails raises `Rejected` with the verdict. The caller undoes the earlier ones.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING, Any

from raftdjango.applier import key_leases, legacy, returning, staging
from raftdjango.applier.conflicts import (
    ONE_BY_ONE,
    ROW_COUNT_DIFFERS,
    ROW_GONE,
    check_before_image,
    conflict,
)
from raftdjango.applier.errors import (
    SQL_ERRORS,
    Rejected,
    is_deterministic,
    message_of,
    operational_error,
)
from raftdjango.applier.foreign_key_actions import ForeignKeyActions
from raftdjango.applier.foreign_key_checks import FOREIGN_KEY_FAILED, ForeignKeyChecks
from raftdjango.entries import (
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
)
from raftdjango.entries.commands import REJECT_FORMAT_VERSION
from raftdjango.entries.packed import has_operation
from raftdjango.sql.values import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from raftdjango.applier.schema_cache import SchemaCache
    from raftdjango.applier.table_sql import BlindInsertSql, TableSql, TableSqlCache
    from raftdjango.entries import Row, WriteSet

ROWS_AT_ONCE = 100_000
"""From `REJECT_FORMAT_VERSION` on, so many rows are inserted at once, and so many keys await their check.

That bounds the applier's memory. It can change which error of several a verdict names, so another
number needs another level.
"""
_CAPTURED = (Insert, InsertStaged, Update, Delete, ValidatedRead)
_APPLIED = ApplyResult(ApplyResultKind.APPLIED)


class OperationExecutor:
    """Executes one write-set after another on the applier's connection."""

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
        self.next_keys: dict[str, int] = {}
        """A cache of the next free key of AUTOINCREMENT tables.

        Clear it whenever keys may have been used or leased in another way, and after a rollback.
        """
        self._checks = ForeignKeyChecks()
        self._actions = ForeignKeyActions(
            self._cursor,
            table_sql,
            self._checks,
            on_table_changed=self.changed_tables.add,
            on_key_changed=self.next_keys.clear,
        )
        self._legacy_reads = legacy.ValidatedReads(self._cursor, schema, table_sql)
        self._methods: dict[type, Callable[..., None]] = {
            Insert: self._inserts,
            InsertStaged: self._insert_staged,
            Update: self._update,
            Delete: self._delete,
            BlindInsert: self._blind_inserts,
            BlindUpdate: self._blind_update,
            BlindDelete: self._blind_delete,
            ChangeWhere: self._change_where,
            Statement: self._statement,
            ValidatedRead: self._legacy_reads.check,
        }

    def execute(self, write_set: WriteSet) -> ApplyResult:
        """Make all changes and check the foreign keys. Return the verdict, or raise `Rejected`."""
        operations = write_set.operations
        self._checks.clear()
        self._row_count, self._returned_rows = 0, []
        self.changed_tables.clear()
        has_statements = has_operation(write_set, Statement)
        self._legacy_reads.begin(has_statements=has_statements)
        is_large = len(operations) > ROWS_AT_ONCE and self._schema.level >= REJECT_FORMAT_VERSION
        for some in _steps(operations, ROWS_AT_ONCE if is_large else len(operations)):
            first = some[0]
            kind = type(first)
            if _may_raise_highest_key(first):
                self.next_keys.clear()
            try:
                self._methods[kind](some if kind is Insert or kind is BlindInsert else first)
                if is_large and write_set.foreign_keys_off:
                    self._checks.clear()
                elif is_large and not has_statements:
                    self._checks.drop_satisfied(self._cursor, ROWS_AT_ONCE)
            except SQL_ERRORS as error:
                self._reset_cursor()
                if not is_deterministic(error, self._schema.level):
                    raise
                raise Rejected(_verdict_for_error(first, error)) from error
        self._legacy_reads.finish()
        if self._checks.pending and not write_set.foreign_keys_off:
            self._check_foreign_keys(write_set)
        if self._row_count or self._returned_rows:
            rows = tuple(self._returned_rows)
            return ApplyResult(ApplyResultKind.APPLIED, row_count=self._row_count, rows=rows)
        return _APPLIED

    def _check_foreign_keys(self, write_set: WriteSet) -> None:
        try:
            violated = self._checks.first_violation(self._cursor)
        except sqlite3.Error as error:  # Reading a generated column can fail.
            self._reset_cursor()
            if not is_deterministic(error, self._schema.level):
                raise
            raise operational_error(message_of(error)) from error
        if violated:
            captured = any(has_operation(write_set, kind) for kind in _CAPTURED)
            kind = (
                ApplyResultKind.CONSTRAINT_CONFLICT if captured else ApplyResultKind.INTEGRITY_ERROR
            )
            raise Rejected(ApplyResult(kind, table=violated.child, message=FOREIGN_KEY_FAILED))

    def _reset_cursor(self) -> None:
        """End the query that the driver leaves open after a decoding error. It would block DROP."""
        self._cursor.execute("SELECT 1 WHERE 0")

    def _insert_rows(self, sql: str, rows: Sequence[Row]) -> int:
        """Execute an INSERT once for each row, and return the number of inserted rows.

        An INSERT of several rows would be slower: inside a savepoint, SQLite journals its pages a
        second time, in a temporary file.
        """
        if len(rows) == 1:
            return self._cursor.execute(sql, rows[0]).rowcount
        # A long-lived cursor would keep the statement after executemany(). Closing the connection
        # would then leave the file open, and SQLite's write-ahead log beside it.
        return self._cursor.connection.executemany(sql, rows).rowcount

    # Captured row changes ------------------------------------------------------------------------

    def _inserts(self, operations: Sequence[Insert]) -> None:
        sql = self._table_sql.get(operations[0].table)
        count = self._insert_rows(sql.insert_row, [each.row for each in operations])
        self._note_captured_write(sql, count, len(operations))
        if sql.outgoing:
            rows = [self._with_generated_columns(sql, each.row) for each in operations]
            self._checks.note_written(sql, rows)

    def _insert_staged(self, operation: InsertStaged) -> None:
        sql, row_range = self._table_sql.get(operation.table), (operation.first, operation.count)
        if staging.count(self._cursor, *row_range) != operation.count:
            raise conflict(sql.table.name, ROW_GONE)
        staged = staging.select_sql(len(sql.table.columns))
        positions = tuple({at for reference in sql.outgoing for at in reference.positions})
        count, rows = returning.insert_from(self._cursor, sql, staged, row_range, positions)
        self._note_captured_write(sql, count, operation.count)
        self._checks.note_written(sql, [sql.pad_row(positions, row) for row in rows])

    def _update(self, operation: Update) -> None:
        sql = self._table_sql.get(operation.table)
        old = check_before_image(self._cursor, sql, operation.key, operation.before)
        if not operation.changes:
            return
        columns, values = zip(*operation.changes, strict=True)
        self._cursor.execute(sql.update(columns), (*values, *operation.key))
        self._note_captured_write(sql, self._cursor.rowcount)
        if sql.has_foreign_keys:
            new = list(old)
            for position, value in operation.changes:
                new[position] = value
            self._checks.note_updated(sql, old, self._with_generated_columns(sql, tuple(new)))

    def _delete(self, operation: Delete) -> None:
        sql = self._table_sql.get(operation.table)
        old = check_before_image(self._cursor, sql, operation.key, operation.before)
        self._cursor.execute(sql.delete_by_key, operation.key)
        self._note_captured_write(sql, self._cursor.rowcount)
        if sql.incoming:
            self._checks.note_deleted(sql, old)

    def _note_captured_write(self, sql: TableSql, count: int, captured_count: int = 1) -> None:
        # If another transaction came first, a trigger may ignore a row that it let pass in the
        # worker.
        if sql.has_triggers and count != captured_count and self._schema.is_exact:
            raise conflict(sql.table.name, ROW_COUNT_DIFFERS)
        self.changed_tables.add(sql.table.name)

    def _with_generated_columns(self, sql: TableSql, row: Row) -> Row:
        """Return a row that was just written, with the generated columns that foreign keys use."""
        if not sql.generated:
            return row
        found = self._cursor.execute(sql.select_by_key, sql.table.key_of(row)).fetchone()
        return row if found is None else found

    # Blind operations ----------------------------------------------------------------------------

    def _blind_inserts(self, operations: Sequence[BlindInsert]) -> None:
        first = operations[0]
        sql = self._table_sql.get(first.table)
        name, insert = first.table.name, sql.blind_insert(first)
        if first.without_key:
            key = self._choose_keys(name, len(operations))
            rows = []
            for each in operations:
                rows.append((*each.values, key))
                if insert.returns_only_key:
                    self._returned_rows.append((key,))
                key += 1
        else:
            rows = [each.values for each in operations]
            self._check_keys_left(sql, insert.columns, rows)
        self.changed_tables.add(name)
        self._row_count = 1
        if insert.returned_count or insert.returns_row:
            self._insert_returning(sql, insert, rows)
        else:
            self._insert_rows(insert.sql, rows)
        if sql.outgoing and not insert.returns_row:
            self._checks.note_written(sql, [sql.pad_row(insert.columns, row) for row in rows])
        for each in operations:
            if each.expected_rows is not None:
                legacy.check_row_count(each, 1)
        if first.without_key and sql.has_autoincrement:
            self.next_keys[name] = key

    def _choose_keys(self, name: str, count: int) -> int:
        """Return the first of `count` consecutive free keys."""
        first = self.next_keys.pop(name, INTEGER_MAX)
        if first + count > INTEGER_MAX:
            first = key_leases.choose_keys(self._cursor, self._schema, name, count)
        return first

    def _check_keys_left(
        self, sql: TableSql, columns: tuple[int, ...], rows: Sequence[Row]
    ) -> None:
        """Reject rows whose keys SQLite would have to choose beyond the largest integer.

        SQLite would then draw a key at random, or report a full disk.
        """
        key_position = sql.table.key[0]
        if key_position in columns:
            at = columns.index(key_position)
            if None not in [row[at] for row in rows]:
                return
        if sql.definition is None or not sql.definition.has_automatic_key:
            return
        if key_leases.highest_key(self._schema, sql.definition) + len(rows) > INTEGER_MAX:
            raise key_leases.no_keys_left(sql.table.name)

    def _insert_returning(self, sql: TableSql, insert: BlindInsertSql, rows: Sequence[Row]) -> None:
        for values in rows:
            row = returning.insert_row(self._cursor, sql, insert, values)
            if insert.returned_count:
                self._returned_rows.append(row[: insert.returned_count])
            if insert.returns_row:
                self._checks.note_written(sql, (row[insert.returned_count :],))

    def _blind_update(self, operation: BlindUpdate) -> None:
        sql = self._table_sql.get(operation.table)
        columns, values = zip(*operation.changes, strict=True)
        update = sql.update(columns)
        count = 0
        for key in dict.fromkeys(operation.keys):
            if not sql.has_foreign_keys:
                count += self._cursor.execute(update, (*values, *key)).rowcount
            elif old := self._cursor.execute(sql.select_by_key, key).fetchone():
                count += 1
                self._actions.update(sql, old, operation.changes)
        self._note_blind_write(operation, count)

    def _blind_delete(self, operation: BlindDelete) -> None:
        sql = self._table_sql.get(operation.table)
        count = 0
        keys = dict.fromkeys(operation.keys)
        # With foreign keys the order matters, so the rows are deleted in SQLite's order.
        for key in sorted(keys, key=_sqlite_order) if sql.incoming else keys:
            if not sql.incoming:
                count += self._cursor.execute(sql.delete_by_key, key).rowcount
            elif old := self._cursor.execute(sql.select_by_key, key).fetchone():
                count += 1
                self._actions.delete(sql, old)
        self._note_blind_write(operation, count)

    def _change_where(self, operation: ChangeWhere) -> None:
        """Update or delete all rows that meet a condition, with one SQL statement.

        The order in which SQLite visits the rows differs between nodes, and so may the first error.
        Every error therefore becomes the same conflict, `ONE_BY_ONE`.
        """
        sql, columns = self._table_sql.get(operation.table), operation.columns
        if columns:
            # Any update may change the generated columns, which come after the table's own.
            affected = {*columns, *range(len(sql.table.columns), sql.width)}
            references = [each for each in sql.outgoing if not affected.isdisjoint(each.positions)]
        elif any(reference.foreign_key.on_delete != "NO ACTION" for reference in sql.incoming):
            raise conflict(sql.table.name, ONE_BY_ONE)
        else:
            references = sql.incoming
        positions = sorted({at for reference in references for at in reference.positions})
        count, rows = returning.change_where(self._cursor, sql, operation, positions)
        self._note_blind_write(operation, count)
        for row in {sql.pad_row(tuple(positions), row) for row in rows}:
            if columns:
                self._checks.note_written(sql, (row,))
            else:
                self._checks.note_deleted(sql, row)

    def _note_blind_write(
        self, operation: BlindUpdate | BlindDelete | ChangeWhere, count: int
    ) -> None:
        self._row_count = count
        if count:
            self.changed_tables.add(operation.table.name)
        if operation.expected_rows is not None:
            legacy.check_row_count(operation, count)

    # Statements ----------------------------------------------------------------------------------

    def _statement(self, statement: Statement) -> None:
        try:
            with key_leases.follow_statement(self._cursor, self._schema, statement.sql):
                self._row_count = self._execute_statement(statement)
        finally:
            self._schema.refresh()


def _steps(operations: Iterable[Operation], rows_max: int) -> Iterator[list[Operation]]:
    """Yield each operation by itself, except that like inserts come together."""
    some: list[Operation] = []
    for each in operations:
        if some and not (len(some) < rows_max and _have_same_sql(some[0], each)):
            yield some
            some = []
        some.append(each)
    if some:
        yield some


def _may_raise_highest_key(operation: Operation) -> bool:
    """Return whether the operation may write a key that the applier has not chosen itself."""
    if isinstance(operation, BlindInsert):
        return not operation.without_key
    if isinstance(operation, (Update, BlindUpdate)):
        return not dict(operation.changes).keys().isdisjoint(operation.table.key)
    return isinstance(operation, (Insert, InsertStaged, Statement))


def _have_same_sql(first: Operation, other: Operation) -> bool:
    """Return whether two inserts differ only in their values."""
    if isinstance(first, Insert):
        return isinstance(other, Insert) and other.table is first.table
    return (
        isinstance(first, BlindInsert)
        and isinstance(other, BlindInsert)
        and other.table is first.table
        and other.columns == first.columns
        and other.without_key == first.without_key
        and other.returning == first.returning
        and other.returning_names == first.returning_names
    )


def _sqlite_order(key: Row) -> list[tuple[int, Any]]:
    """Return a sort key that orders values as SQLite does: NULL, numbers, texts, blobs."""
    ranks: dict[type, int] = {str: 1, bytes: 2}
    return [(-1, 0) if value is None else (ranks.get(type(value), 0), value) for value in key]


def _verdict_for_error(operation: Operation, error: Exception) -> ApplyResult:
    """Return the verdict for a deterministic error that SQLite raised at this operation."""
    name = "" if isinstance(operation, Statement) else operation.table.name
    if isinstance(operation, ChangeWhere):
        return ApplyResult(ApplyResultKind.CONFLICT, table=name, message=ONE_BY_ONE)
    message = message_of(error)
    if not isinstance(error, sqlite3.IntegrityError):
        return ApplyResult(ApplyResultKind.OPERATIONAL_ERROR, table=name, message=message)
    if not isinstance(operation, _CAPTURED):
        return ApplyResult(ApplyResultKind.INTEGRITY_ERROR, table=name, message=message)
    # Inserts are executed together, so the row that failed is not known.
    key = operation.key if isinstance(operation, (Update, Delete)) else ()
    return ApplyResult(ApplyResultKind.CONSTRAINT_CONFLICT, table=name, key=key, message=message)
