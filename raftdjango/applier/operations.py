"""Row operations and statements of one write-set, in order, against the database.

Whatever does not hold raises `Rejected` with the verdict; undoing is the caller's part.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

from raftdjango.applier import staging
from raftdjango.applier.actions import check_restrictions, delete_with_actions, update_with_actions
from raftdjango.applier.faults import SQL_ERRORS, Rejected, is_same_everywhere, message_of
from raftdjango.applier.keys import check_unused, choose, highest_key, lease_used
from raftdjango.applier.plans import InsertPlan, Plan
from raftdjango.applier.references import MESSAGE, References, sort_key
from raftdjango.applier.schema import ACTIONS, Schema
from raftdjango.entries import (
    BlindDelete,
    BlindInsert,
    BlindUpdate,
    ChangeWhere,
    Delete,
    Insert,
    InsertStaged,
    Operation,
    Statement,
    Table,
    Update,
    ValidatedRead,
    Verdict,
    VerdictKind,
    row_digest,
)
from raftdjango.entries.chosen_keys import keys_chosen_by
from raftdjango.entries.rows import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.entries import Row, Value, WriteSet

CHANGED = "changed"
GONE = "gone"
PRESENT = "present"
ROWS = "rows"
SCHEMA = "schema"
ONE_BY_ONE = "one by one"
"""The rows have to be changed as a transaction has changed them before."""
# Messages of conflicts are part of stored verdicts: words for programs, not for people.

PLANS_MAX = 4096

_CAPTURED = (Insert, InsertStaged, Update, Delete, ValidatedRead)


def conflict(table: Table, key: Row, message: str) -> Rejected:
    """The verdict that another transaction came first."""
    return Rejected(Verdict(VerdictKind.CONFLICT, table=table.name, key=key, message=message))


class Operations:
    """Executes the operations of one write-set after another."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        schema: Schema,
        run_statement: Callable[[Statement], int],
    ) -> None:
        self._cursor = connection.cursor()
        self._cursor.row_factory = None
        self._schema = schema
        self._run_statement = run_statement
        self._plans: dict[str, Plan] = {}
        self._generation = -1
        self.references = References()
        self.row_count = 0
        self.rows: list[Row] = []
        self.changed: set[str] = set()
        """Tables of which the write-set has changed rows so far."""
        self._next_keys: dict[str, int] = {}
        """By AUTOINCREMENT table, the key behind all used or leased, as long as that is certain."""
        self._keys_chosen: set[str] = set()
        """Tables of which the write-set gives keys without a lease."""
        self._statements = False
        """Whether it has statements, behind which all leases are void."""
        self.bounded = False
        """Values may be shorter for now than they ever may, and rows are read only to learn their length."""
        self._methods: dict[type, Callable[..., None]] = {
            Insert: self._inserts,
            InsertStaged: self._insert_staged,
            BlindInsert: self._blind_inserts,
            Update: self._update,
            Delete: self._delete,
            ValidatedRead: self._read,
            Statement: self._statement,
            BlindUpdate: self._blind_update,
            BlindDelete: self._blind_delete,
            ChangeWhere: self._change_where,
        }

    def run(self, write_set: WriteSet) -> Verdict:
        """Make all changes and check all foreign keys; the verdict, or `Rejected`."""
        self.references.touched.clear()
        self.row_count, self.rows = 0, []
        self.changed.clear()
        self._keys_chosen.clear()
        operations = write_set.operations
        self._statements = Statement in map(type, operations)
        position = 0
        while position < len(operations):
            first = operations[position]
            kind = type(first)
            if _may_raise_keys(first):
                self.forget_keys()
            try:
                method, end = self._methods[kind], position + 1
                if kind is Insert or kind is BlindInsert:
                    while end < len(operations) and _is_alike(first, operations[end]):
                        end += 1
                    method(operations[position:end])
                else:
                    method(first)
                position = end
            except SQL_ERRORS as error:
                self._end_statement()
                if not self._is_verdict(error):
                    raise
                raise Rejected(_verdict(first, error)) from error
        for name in sorted(self._keys_chosen):
            lease_used(self._cursor, self._schema, name)
        if self.references.touched and not write_set.foreign_keys_off:
            self._check_references(operations)
        if self.row_count or self.rows:
            return Verdict(VerdictKind.APPLIED, row_count=self.row_count, rows=tuple(self.rows))
        return _APPLIED

    def _end_statement(self) -> None:
        """The driver leaves a statement under way if it cannot decode a text.  That would fail a later DROP."""
        self._cursor.execute("SELECT 1 WHERE 0")

    def _is_verdict(self, error: Exception) -> bool:
        """Whether every node meets this error, also one whose applier is not `bounded`."""
        if self.bounded:
            return isinstance(error, sqlite3.IntegrityError)
        return is_same_everywhere(error)

    def forget_keys(self) -> None:
        """Other rows have come, keys were leased, or something was undone: look them up again."""
        self._next_keys.clear()

    @property
    def knows_schema(self) -> bool:
        """Whether foreign keys were read since the schema changed last: that takes its time."""
        return self._schema.is_read

    def plan(self, table: Table) -> Plan:
        """How to work on a table, kept until the schema changes."""
        if self._generation != self._schema.generation:
            self._plans.clear()
            self._generation = self._schema.generation
        plan = self._plans.get(table.name)
        if plan is None or (plan.table is not table and plan.table != table):
            if len(self._plans) >= PLANS_MAX:
                self._plans.clear()
            plan = self._plans[table.name] = Plan(table, self._schema)
        return plan

    def is_one_step(self, write_set: WriteSet) -> bool:
        """Is the whole write-set one SQL statement that needs no undoing, failed or not?"""
        if len(write_set.operations) != 1 or write_set.expected_digest:
            return False
        operation = write_set.operations[0]
        if isinstance(operation, Statement):
            return False
        if getattr(operation, "expected_rows", None) is not None:
            return False
        if isinstance(operation, (BlindUpdate, BlindDelete)) and len(operation.keys) != 1:
            return False
        plan = self.plan(operation.table)
        return not (plan.has_foreign_keys or plan.has_triggers)

    def _check_references(self, operations: Sequence[Operation]) -> None:
        try:
            violated = self.references.violation(self._cursor)
        except sqlite3.Error as error:  # A generated column may fail when it is read.
            self._end_statement()
            if not self._is_verdict(error):
                raise
            message = message_of(error)
            raise Rejected(Verdict(VerdictKind.OPERATIONAL_ERROR, message=message)) from error
        if violated:
            captured = any(isinstance(operation, _CAPTURED) for operation in operations)
            kind = VerdictKind.CONSTRAINT_CONFLICT if captured else VerdictKind.INTEGRITY_ERROR
            raise Rejected(Verdict(kind, table=violated.child, message=MESSAGE))

    def _execute_many(self, sql: str, rows: Sequence[Row]) -> int:
        """Row by row: within a savepoint, each INSERT of several rows journals its pages anew, in a temporary file."""
        if len(rows) == 1:
            return self._cursor.execute(sql, rows[0]).rowcount
        # On a cursor of its own.  One that lives on keeps the statement, and then closing the connection
        # leaves the file open and SQLite's write-ahead log beside it.
        return self._cursor.connection.executemany(sql, rows).rowcount

    # Captured ------------------------------------------------------------------------------------

    def _certify(self, plan: Plan, key: Row, before: bytes) -> Row:
        """The row of this key, which must be as the transaction read it."""
        rows = self._cursor.execute(plan.select_by_key, key).fetchall()
        if not rows:
            if before:
                raise conflict(plan.table, key, GONE)
            return ()
        if len(rows) > 1:
            # SQLite allows that where a part of the key is NULL.
            message = f"the key is not unique in table {plan.table.name}"
            kind = VerdictKind.OPERATIONAL_ERROR
            raise Rejected(Verdict(kind, table=plan.table.name, key=key, message=message))
        row: Row = rows[0]
        if not before:
            raise conflict(plan.table, key, PRESENT)
        own = row[: len(plan.table.columns)] if plan.extra else row
        if row_digest(own) != before:
            raise conflict(plan.table, key, CHANGED)
        return row

    def _wrote(self, plan: Plan, count: int, captured: int = 1) -> None:
        """A trigger may ignore a row here that it let pass in the worker, as another transaction came first."""
        if plan.has_triggers and count != captured and self._schema.is_exact:
            raise conflict(plan.table, (), ROWS)
        self.changed.add(plan.table.name)

    def _reread(self, plan: Plan, row: Row) -> Row:
        """A whole row with generated columns that foreign keys need, after it was written."""
        if not plan.extra:
            return row
        found = self._cursor.execute(plan.select_by_key, plan.table.key_of(row)).fetchone()
        return row if found is None else found

    def _inserts(self, operations: Sequence[Insert]) -> None:
        plan = self.plan(operations[0].table)
        count = self._execute_many(plan.insert_whole, [each.row for each in operations])
        self._wrote(plan, count, len(operations))
        if plan.outgoing:
            rows = [self._reread(plan, each.row) for each in operations]
            self.references.written(plan, rows)

    def _insert_staged(self, operation: InsertStaged) -> None:
        plan, piece = self.plan(operation.table), (operation.first, operation.count)
        if staging.count(self._cursor, *piece) != operation.count:
            raise conflict(plan.table, (), GONE)
        sql = plan.insert_from(staging.select(len(plan.table.columns)))
        places = tuple({place for link in plan.outgoing for place in link.positions})
        rows = set(self._cursor.execute(sql + plan.returning(places), piece))
        self._wrote(plan, self._cursor.rowcount, operation.count)
        self.references.written(plan, [plan.spread(places, row) for row in rows])

    def _update(self, operation: Update) -> None:
        plan = self.plan(operation.table)
        old = self._certify(plan, operation.key, operation.before)
        if operation.changes:
            columns, values = zip(*operation.changes, strict=True)
            self._cursor.execute(plan.update(columns), (*values, *operation.key))
            self._wrote(plan, self._cursor.rowcount)
            if plan.has_foreign_keys:
                self.references.changed(plan, old, self._changed(plan, old, operation.changes))

    def _changed(self, plan: Plan, old: Row, changes: tuple[tuple[int, Value], ...]) -> Row:
        new = list(old)
        for position, value in changes:
            new[position] = value
        return self._reread(plan, tuple(new))

    def _delete(self, operation: Delete) -> None:
        plan = self.plan(operation.table)
        old = self._certify(plan, operation.key, operation.before)
        self._cursor.execute(plan.delete_by_key, operation.key)
        self._wrote(plan, self._cursor.rowcount)
        if plan.incoming:
            self.references.removed(plan, old)

    def _read(self, operation: ValidatedRead) -> None:
        if chosen := keys_chosen_by(operation):
            self._keys_chosen.add(chosen[0])
            check_unused(self._cursor, self._schema, *chosen, or_leased=not self._statements)
        else:
            self._certify(self.plan(operation.table), operation.key, operation.before)

    # Statements ----------------------------------------------------------------------------------

    def _statement(self, operation: Statement) -> None:
        try:
            self.row_count = self._run_statement(operation)
        finally:
            self._schema.refresh()

    # Blind ---------------------------------------------------------------------------------------

    def _blind_inserts(self, operations: Sequence[BlindInsert]) -> None:
        first = operations[0]
        plan = self.plan(first.table)
        name, insert = first.table.name, plan.blind_insert(first)
        if first.without_key:
            key = self._first_key(name, len(operations))
            rows = []
            for each in operations:
                rows.append((*each.values, key))
                if insert.answers_key:
                    self.rows.append((key,))
                key += 1
        else:
            rows = [each.values for each in operations]
            self._check_key_choice(plan, insert.columns, rows)
        self.changed.add(name)
        self.row_count = 1
        if insert.asked or insert.answers_row:
            self._insert_asking(plan, insert, rows)
        else:
            self._execute_many(insert.sql, rows)
        if plan.outgoing and not insert.answers_row:
            self.references.written(plan, [plan.spread(insert.columns, row) for row in rows])
        for each in operations:
            if each.expected_rows not in (None, 1):
                raise conflict(plan.table, (), ROWS)
        if first.without_key and plan.declared and plan.declared.autoincrement:
            self._next_keys[name] = key

    def _first_key(self, name: str, count: int) -> int:
        first = self._next_keys.pop(name, INTEGER_MAX)
        if first + count > INTEGER_MAX:
            first = choose(self._cursor, self._schema, name, count)
        return first

    def _insert_asking(self, plan: Plan, insert: InsertPlan, rows: Sequence[Row]) -> None:
        for values in rows:
            (row,) = self._cursor.execute(insert.sql, values).fetchall()
            if insert.asked:
                self.rows.append(row[: insert.asked])
            if insert.answers_row:
                self.references.written(plan, (row[insert.asked :],))

    def _check_key_choice(self, plan: Plan, columns: tuple[int, ...], rows: Sequence[Row]) -> None:
        """Behind the highest key there is, SQLite draws one at random, or says the disk is full."""
        place = plan.table.key[0]
        if place in columns:
            at = columns.index(place)
            if None not in [row[at] for row in rows]:
                return
        declared = plan.declared
        if declared is None or not declared.integer_key:
            return
        if highest_key(self._schema, declared) + len(rows) > INTEGER_MAX:
            message = f"table {plan.table.name} has no keys left"
            raise Rejected(
                Verdict(VerdictKind.OPERATIONAL_ERROR, table=plan.table.name, message=message)
            )

    def _blind_update(self, operation: BlindUpdate) -> None:
        plan = self.plan(operation.table)
        columns, values = zip(*operation.changes, strict=True)
        sql = plan.update(columns)
        count = 0
        for key in dict.fromkeys(operation.keys):
            if not plan.has_foreign_keys:
                count += self._cursor.execute(sql, (*values, *key)).rowcount
                continue
            old = self._cursor.execute(plan.select_by_key, key).fetchone()
            if old is not None:
                count += 1
                update_with_actions(self, plan, old, operation.changes)
        self._counted(operation, count)

    def _blind_delete(self, operation: BlindDelete) -> None:
        plan = self.plan(operation.table)
        count = 0
        keys = dict.fromkeys(operation.keys)
        # In SQLite's order, where it matters what is deleted first.
        for key in sorted(keys, key=sort_key) if plan.incoming else keys:
            if not plan.incoming:
                if self.bounded:
                    # DELETE gives back a row's pages without a look at its length.
                    self._cursor.execute(plan.select_by_key, key).fetchone()
                count += self._cursor.execute(plan.delete_by_key, key).rowcount
                continue
            old = self._cursor.execute(plan.select_by_key, key).fetchone()
            if old is not None:
                count += 1
                if any(link.foreign_key.on_delete in ACTIONS for link in plan.incoming):
                    delete_with_actions(self, plan, old)
                else:
                    self.delete_row(plan, old)
                    check_restrictions(self, plan, old)
        self._counted(operation, count)

    def _counted(self, operation: BlindUpdate | BlindDelete | ChangeWhere, count: int) -> None:
        self.row_count = count
        if count:
            self.changed.add(operation.table.name)
        if operation.expected_rows not in (None, count):
            keys = () if isinstance(operation, ChangeWhere) else operation.keys
            key = keys[0] if len(keys) == 1 else ()
            raise conflict(operation.table, key, ROWS)

    def _change_where(self, operation: ChangeWhere) -> None:
        """Change all rows at once.

        Which of them SQLite meets first differs from node to node.  So no verdict may tell: an error says only
        that the rows have to be changed one by one.
        """
        plan, columns = self.plan(operation.table), operation.columns
        if columns:
            # What is behind the table's own columns is generated from any of them.
            reached = {*columns, *range(len(plan.table.columns), plan.width)}
            links = [link for link in plan.outgoing if not reached.isdisjoint(link.positions)]
        elif any(link.foreign_key.on_delete != "NO ACTION" for link in plan.incoming):
            raise conflict(plan.table, (), ONE_BY_ONE)
        else:
            links = plan.incoming
        verb = f"UPDATE OR ABORT {plan.name}" if columns else f"DELETE FROM {plan.name}"
        places = sorted({place for link in links for place in link.positions})
        returning = plan.returning(places)
        found = self._cursor.execute(f"{verb} {operation.sql}{returning}", operation.parameters)
        rows = found.fetchall()
        self._counted(operation, len(rows) if places else found.rowcount)
        for row in {plan.spread(tuple(places), row) for row in rows}:
            if columns:
                self.references.written(plan, (row,))
            else:
                self.references.removed(plan, row)

    # Single rows, for the actions of foreign keys ------------------------------------------------

    def delete_row(self, plan: Plan, old: Row) -> None:
        """Delete a row that was read whole."""
        self._cursor.execute(plan.delete_by_key, plan.table.key_of(old))
        self.changed.add(plan.table.name)
        self.references.removed(plan, old)

    def update_row(self, plan: Plan, old: Row, changes: tuple[tuple[int, Value], ...]) -> Row:
        """Change a row that was read whole; the new one, as stored."""
        columns, values = zip(*changes, strict=True)
        self._cursor.execute(plan.update(columns), (*values, *plan.table.key_of(old)))
        self.changed.add(plan.table.name)
        key = list(plan.table.key_of(old))
        for position, value in changes:
            if position in plan.table.key:
                self.forget_keys()
                key[plan.table.key.index(position)] = value
        new: Row = self._cursor.execute(plan.select_by_key, key).fetchone() or old
        self.references.changed(plan, old, new)
        return new

    def plan_of(self, name: str) -> Plan | None:
        """How to work on a table known by name alone."""
        declared = self._schema.table(name)
        return None if declared is None else self.plan(declared.table)

    def select(self, sql: str, parameters: Sequence[Value] = ()) -> list[Row]:
        """All rows of a query."""
        return self._cursor.execute(sql, parameters).fetchall()


_APPLIED = Verdict(VerdictKind.APPLIED)


def _may_raise_keys(operation: Operation) -> bool:
    """Whether tables may have larger keys after it, but for rows that come without."""
    if isinstance(operation, BlindInsert):
        return not operation.without_key
    if isinstance(operation, (Update, BlindUpdate)):
        return not dict(operation.changes).keys().isdisjoint(operation.table.key)
    return isinstance(operation, (Insert, InsertStaged, Statement))


def _is_alike(first: Operation, other: Operation) -> bool:
    """Whether one SQL text serves both inserts."""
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


def _verdict(operation: Operation, error: Exception) -> Verdict:
    """What an error that every node meets means for the kind of operation that met it."""
    table = getattr(operation, "table", None)
    name = table.name if table is not None else ""
    if isinstance(operation, ChangeWhere):
        return Verdict(VerdictKind.CONFLICT, table=name, message=ONE_BY_ONE)
    message = message_of(error)
    if not isinstance(error, sqlite3.IntegrityError):
        return Verdict(VerdictKind.OPERATIONAL_ERROR, table=name, message=message)
    if not isinstance(operation, _CAPTURED):
        return Verdict(VerdictKind.INTEGRITY_ERROR, table=name, message=message)
    # Which row it was is not known of several inserted at once.
    key = operation.key if isinstance(operation, (Update, Delete)) else ()
    return Verdict(VerdictKind.CONSTRAINT_CONFLICT, table=name, key=key, message=message)
