"""Writes of a block that wait for its commit, so that others need not wait for the block.

A new row with all its values, or a change of one row by its key, can be told from the view that the block
has: what its code is to be answered, and which row the change is of.  So it is not executed here, and the block
takes no write lock.  What waits is certified at its place in the log as if it had been executed.

Only what cannot fail here waits: where a constraint would be broken, or in doubt, the statement is executed
after all, and those that wait before it.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture.journal import changes_between
from raftdjango.backends.sqlite3.cursor import Unexecuted
from raftdjango.backends.sqlite3.statements.blind import (
    NotLiteral,
    numbers_in,
    storage_row,
)
from raftdjango.backends.sqlite3.statements.facts import ANY_TABLE
from raftdjango.backends.sqlite3.statements.keys import Keyless, Reservation
from raftdjango.backends.sqlite3.statements.plans import InsertPlan, plan_of
from raftdjango.backends.sqlite3.transactions.block import State
from raftdjango.backends.sqlite3.transactions.claims import of_unique_values
from raftdjango.writeset import Insert, Update, row_digest

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.backends.sqlite3.statements.plans import Rules, UpdatePlan
    from raftdjango.backends.sqlite3.transactions.local import LocalTransaction
    from raftdjango.backends.sqlite3.transactions.script import Statement
    from raftdjango.writeset import Row

STEPS_MAX = 20_000
"""After so many statements no write waits: the block has to be able to run again to execute those that do."""


class _Unsure(Exception):
    """The statement has to be executed, perhaps to fail."""


_NUMBERS = frozenset({int, float})
_ASKS_OF_WRITES = re.compile(r"changes|last_insert_rowid", re.IGNORECASE)


class Waiting:
    """What a connection's blocks leave for their commit."""

    def __init__(self, replication: Replication, transaction: LocalTransaction) -> None:
        self._replication = replication
        self._transaction = transaction

    def takes(self, statement: Statement) -> bool:
        """Have a write of the block wait, and answer its code; False: it has to be executed."""
        transaction, params = self._transaction, statement.params
        if transaction.state is not State.READING or transaction.recorder is not None:
            return False
        if not statement.is_of_rows or statement.many or type(params) is not tuple:
            return False
        block, plans = transaction.block, transaction.capture.waiting_plans
        if len(block.script.steps) >= STEPS_MAX or ANY_TABLE in block.waiting_tables:
            return False
        if statement.sql in plans and plans[statement.sql] is None:
            return False
        if not block.waiting_tables and not self._may_begin():
            return False
        plan = plan_of(transaction.capture, statement.sql)
        if plan is None:
            return False
        try:
            if isinstance(plan, InsertPlan):
                self._insert(statement, plan)
            else:
                self._update(statement, plan)
        except (_Unsure, NotLiteral, UnicodeEncodeError):
            return False
        block.waiting_tables.add(plan.rules.spec.name)
        block.has_written = True
        return True

    def is_apart(self, statement: Statement) -> bool:
        """Whether a query looks at nothing that waits, so that the block's view answers it."""
        sql, transaction = statement.driver_sql(), self._transaction
        if _ASKS_OF_WRITES.search(sql):
            return False
        with transaction.undisturbed():
            read = transaction.facts.of(sql, statement.params or ()).read
        tables = transaction.block.waiting_tables
        return bool(read) and ANY_TABLE not in read | tables and tables.isdisjoint(read)

    def _may_begin(self) -> bool:
        """Whether the block's view is one that writes can be told from."""
        replication, transaction = self._replication, self._transaction
        if not transaction.block.script.complete:
            return False
        if transaction.block.has_read:
            # What it has read has to hold when it begins to write.
            replication.statements.rerun(immediate=False)
        else:
            transaction.note_view()
        return (
            not replication.fence
            and transaction.capture.follows_view()
            and transaction.capture.minds_foreign_keys()
        )

    # -- rows -----------------------------------------------------------------------------------

    def _insert(self, statement: Statement, plan: InsertPlan) -> None:
        spec, width = plan.rules.spec, len(plan.order)
        if len(statement.params) != width * plan.rows:
            raise _Unsure
        if spec.rowid_key is None:
            self._insert_rows(statement, plan)
            return
        (key,) = spec.table.key
        places = range(plan.order[key], len(statement.params), width)
        if any(statement.params[place] is not None for place in places):
            raise _Unsure  # Keys that are leased later might be among these.
        reservation = Reservation(self._replication.wrapper, Keyless(spec, plan.rows, places))
        reservation.write_out(statement, lambda: self._insert_rows(statement, plan))

    def _insert_rows(self, statement: Statement, plan: InsertPlan) -> None:
        rules, order, width = plan.rules, plan.order, len(plan.order)
        table, block = rules.spec.table, self._transaction.block
        if table.name in block.keys_chosen:
            raise _Unsure  # Where there is no lease, only SQLite knows which key is next.
        given = storage_row(statement.params)
        rows = _checked_rows(rules, [given[at::width] for at in order])
        taken = self._unique_values(rules, rows)
        statements, leased = self._replication.statements, rules.spec.rowid_key is not None
        if taken and statements.may_be_caught(statement):
            claims = of_unique_values(rules.spec, rows[0], leased=leased)
            if statements.claim(claims) is None:
                raise _Unsure
        block.waiting_values |= taken
        block.waiting.extend([Insert(table, row) for row in rows])
        last: int | None = None
        if leased:
            (value,) = table.key_of(rows[-1])
            assert isinstance(value, int)
            last = block.waiting_keys[table.name] = value
        if plan.returning:
            (key,) = table.key
            names, keys = (table.columns[key],), [(row[key],) for row in rows]
            statement.cursor.answer_unexecuted(Unexecuted(len(rows), last, names), keys)
        else:
            statement.cursor.answer_unexecuted(Unexecuted(len(rows), last))

    def _unique_values(
        self, rules: Rules, rows: list[Row]
    ) -> set[tuple[str, tuple[int, ...], Row]]:
        """Those that new rows take; `_Unsure` if one of them is taken already."""
        transaction = self._transaction
        taken: set[tuple[str, tuple[int, ...], Row]] = set()
        for places, sql in rules.unique:
            for row in rows:
                values = tuple([row[place] for place in places])
                named = rules.spec.name, places, values
                if None in values:
                    continue
                if named in taken or named in transaction.block.waiting_values:
                    raise _Unsure
                if transaction.connection.rows(sql, values):
                    raise _Unsure
                taken.add(named)
        return taken

    def _update(self, statement: Statement, plan: UpdatePlan) -> None:
        rules, params = plan.rules, statement.params
        spec, block = rules.spec, self._transaction.block
        if len(params) != plan.given:
            raise _Unsure
        values = [params[place] for place in plan.parameters]
        found = self._transaction.connection.rows(plan.select_sql, values)
        if len(found) != 1:
            raise _Unsure
        width = len(spec.table.columns)
        old = found[0][:width]
        new = list(old)
        for place, parameter in plan.plain:
            new[place] = None if parameter is None else params[parameter]
        for place, value in zip(plan.computed, found[0][width:], strict=True):
            new[place] = value
        (row,) = _checked_rows(rules, list(zip(storage_row(new))))
        changes = changes_between(old, row)
        named = spec.name, spec.table.key, spec.table.key_of(old)
        if named in block.waiting_values:
            raise _Unsure  # It is not as the view has it any more.
        if any(place in spec.kept_unique for place, _ in changes):
            raise _Unsure  # Such values are taken, or others refer to them.
        block.waiting_values.add(named)
        block.waiting.append(Update(spec.table, named[2], row_digest(old), changes))
        statement.cursor.answer_unexecuted(Unexecuted(1))


def _checked_rows(rules: Rules, columns: list[Row]) -> list[Row]:
    """The rows of these columns; `_Unsure` unless the table takes them all, unique values aside."""
    for place in rules.required:
        if None in columns[place]:
            raise _Unsure
    for place in rules.numeric:
        if str in map(type, column := columns[place]):
            columns[place] = numbers_in(column, range(len(column)))
    for place in rules.texts:
        for value in columns[place]:
            if type(value) in _NUMBERS:
                raise _Unsure  # Constraints are of the texts that SQLite makes of them.
            if type(value) is str and not value.isascii():
                value.encode()  # SQLite takes no lone surrogates.
    rows = list(zip(*columns, strict=True))
    if rules.checks is not None and not rules.checks.allow(rows):
        raise _Unsure
    return rows
