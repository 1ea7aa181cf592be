"""Replicate a large `executemany()` without the capture triggers.

The triggers make each execution several times as slow. They also make SQLite open a statement
journal, whose cost grows with the number of pages that an enclosing savepoint has changed. Neither
is needed if the changed rows are easy to find, so these statements run without the triggers:

* A plain INSERT. Its rows normally have larger rowids than all earlier rows.
* An UPDATE or DELETE whose only condition is `key = %s`. Its rows have the keys in the parameters,
  and enter the write-set as in `large_changes.py`.

The values are read back from the table, so they are exactly what SQLite has stored. The parameter
sets are executed in chunks. If a chunk fails, or if its rows are not where they were expected, it
is undone. It and all later chunks are then captured as usual, which also raises any error.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from itertools import repeat
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3.capture import negative_zeros
from raftdjango.backends.sqlite3.cursor import BlindResult, UserStatement
from raftdjango.backends.sqlite3.large_changes import (
    KEYS_PER_OPERATION,
    LISTED_COLUMNS_MAX,
    VALUES_PER_OPERATION,
    LargeChanges,
    NotListable,
    Plan,
    listing_operation,
)
from raftdjango.backends.sqlite3.parameters import SpillBuffer, chunks_of
from raftdjango.exceptions import TransactionTooLarge
from raftdjango.formats.entries import ChangeWhere, Insert
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import fold_case, foreign_keys
from raftdjango.formats.sql.tokenizer import tokenize
from raftdjango.formats.sql.values import INTEGER_MIN, size_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.formats.entries import Operation, Table
    from raftdjango.formats.sql.tokenizer import Token

EXECUTIONS_MIN = 500
"""Number of parameter sets below which dropping and recreating the triggers is not worthwhile."""
ROW_BYTES_MAX = 4_096
"""Longer rows are captured. That adds little to their time, and needs less memory."""
CHUNK_EXECUTIONS = 2_000
"""Number of parameter sets in a chunk. Their keys become the parameters of one query."""
_PLAIN_INSERT = re.compile(r"INSERT INTO \S+ (\( [^()]+ \) )?VALUES \( [^()]+ \)")
"""Matches the symbols of an INSERT of one row that calls no function."""
_EXECUTION_ERRORS = (sqlite3.Error, LookupError, OverflowError, TypeError, UnicodeError)
"""The errors for a violated constraint, an invalid parameter set or an unreadable value."""


class LargeBatches(LargeChanges):
    """Extends `LargeChanges` to `executemany()`."""

    def execute(self, statement: UserStatement, *, must_capture: bool) -> None:
        """Execute a write in the local transaction, and record its effects in the journal."""
        plan = self._plan_many(statement) if statement.many and not must_capture else None
        if plan is None:
            super().execute(statement, must_capture=must_capture)
            return
        cursor = statement.cursor
        row_count = 0
        self._growth_check_count = 0
        for params in chunks_of(statement.params, CHUNK_EXECUTIONS):
            chunk = UserStatement(cursor, statement.sql, params, many=True)
            if plan is None or not self._try_without_capture(chunk, plan):
                plan = None
                super().execute(chunk, must_capture=True)
            row_count += cursor.rowcount
        last_write = self._local.connection.last_write
        changes = last_write.changes  # SQLite counts only the last execution.
        cursor.set_blind_result(BlindResult(row_count))
        last_write.changes = changes

    def _plan_many(self, statement: UserStatement) -> Plan | None:
        """Return the plan for an `executemany()`, or None if its rows must be captured."""
        if self._local.is_migrating or self._is_nested:
            return None
        if not statement.is_row_write or not _has_many_short_rows(statement.params):
            return None
        first = UserStatement(statement.cursor, statement.sql, next(iter(statement.params)))
        if not self._is_plain(first):
            return None
        tokens = [token for token in tokenize(first.driver_sql()) if token.symbol != ";"]
        return self._plan_inserts(tokens) if first.is_insert else self._plan_by_key(first, tokens)

    def _plan_inserts(self, tokens: Sequence[Token]) -> Plan | None:
        # A function could compute values that are too large to read back all at once.
        if not _PLAIN_INSERT.fullmatch(" ".join(token.symbol or "?" for token in tokens)):
            return None
        spec = self._planner.blind_write_spec("INSERT", tokens[2].unquoted)
        # The rows are sent in the order of their rowids, which could put a child before its parent.
        if spec is None or self._refers_to_itself(spec.name):
            return None
        return Plan(spec, ChangeWhere(spec.table, (), "", ()), lists_keys=False)

    def _plan_by_key(self, statement: UserStatement, tokens: Sequence[Token]) -> Plan | None:
        target = self._target(statement)
        if target is None:
            return None
        spec, columns = target
        # The rows are deleted in the order of their keys, which could put a parent first.
        if not columns and self._refers_to_itself(spec.name):
            return None
        # In an UPDATE, the FROM clause could add another table with the same column.
        is_join = any(token.symbol == "FROM" for token in tokens[2:])
        if is_join or len(columns) > LISTED_COLUMNS_MAX or not _filters_by_key(spec.table, tokens):
            return None
        plan = Plan(spec, ChangeWhere(spec.table, columns, "", ()), lists_keys=True)
        return plan if self._can_list_keys(spec) else None

    def _refers_to_itself(self, table: str) -> bool:
        return bool(foreign_keys(self._local.connection, child=table, parent=table))

    def _execute_and_record(self, statement: UserStatement, plan: Plan) -> None:
        if not statement.many:
            super()._execute_and_record(statement, plan)
            return
        spec_number = self._local.capture.uninstall(plan.spec)
        try:
            if statement.is_insert:
                inserts = self._insert(statement, plan.spec)
                self._packer.append(inserts, spec_number, part_length=CHUNK_EXECUTIONS)
            else:
                self._packer.append(self._change(statement, plan), spec_number)
        except (*_EXECUTION_ERRORS, TransactionTooLarge) as error:
            if not self._local.connection.in_transaction:
                raise
            raise NotListable from error

    def _insert(self, chunk: UserStatement, spec: TableSpec) -> Iterable[Operation]:
        table = spec.table
        name = f"main.{quote(table.name)}"
        connection = self._local.connection
        ((last_rowid,),) = connection.rows(
            f"SELECT ifnull(max(_rowid_), ?) FROM {name}", [INTEGER_MIN]
        )
        self._run(chunk)
        has_key = " AND ".join(
            f"{quote(table.columns[position])} NOT NULL" for position in table.key
        )
        rows = connection.rows(
            f"{_select_sql(table, range(len(table.columns)))}"
            f" WHERE _rowid_ > ? AND {has_key} ORDER BY _rowid_",
            [last_rowid],
        )
        if len(rows) != chunk.cursor.rowcount:
            raise NotListable
        if negative_zeros.STORES_SIGN:
            rows = [negative_zeros.remove(spec, row) for row in rows]
        return map(Insert, repeat(table), rows)

    def _change(self, chunk: UserStatement, plan: Plan) -> Iterable[Operation]:
        if not plan.listed_columns:
            deletes = list(self._list_rows(chunk, plan))
            self._run(chunk)
            return deletes
        self._run(chunk)
        return self._list_rows(chunk, plan)

    def _list_rows(self, chunk: UserStatement, plan: Plan) -> Iterator[ChangeWhere]:
        """Yield the operations for the existing rows among those that a chunk names."""
        table = plan.spec.table
        key = f"{quote(table.name)}.{quote(table.columns[table.key[0]])}"
        keys = [params[-1] for params in chunk.params]
        size = VALUES_PER_OPERATION if plan.listed_columns else KEYS_PER_OPERATION
        connection = self._local.connection
        with connection.lock, closing(sqlite3.Cursor(connection)) as cursor:
            cursor.execute(
                f"{_select_sql(table, (*table.key, *plan.listed_columns))}"
                f" WHERE {key} IN ({', '.join('?' * len(keys))}) ORDER BY {key}",
                keys,
            )
            while rows := cursor.fetchmany(size):
                yield listing_operation(plan, *zip(*rows, strict=True))


def _has_many_short_rows(param_sets: list[Any] | SpillBuffer) -> bool:
    if type(param_sets) is list and len(param_sets) < EXECUTIONS_MIN:
        return False
    first = next(iter(param_sets))
    return type(first) is tuple and size_of(first) <= ROW_BYTES_MAX


def _filters_by_key(table: Table, tokens: Sequence[Token]) -> bool:
    """Return whether a statement ends with `WHERE key = ?`. The key may be qualified."""
    *head, column, operator, parameter = tokens
    if [token.symbol for token in head[-1:]] == ["."]:
        del head[-2:]
    key_names = [fold_case(table.columns[position]) for position in table.key]
    return (
        [token.symbol for token in head[-1:]] == ["WHERE"]
        and column.is_identifier
        and key_names == [fold_case(column.unquoted)]
        and (operator.text, parameter.text) == ("=", "?")
    )


def _select_sql(table: Table, positions: Iterable[int]) -> str:
    """Return a query for stored values. The plus and the alias bypass the driver's converters."""
    columns = [f"+{quote(table.columns[position])} AS c{position}" for position in positions]
    return f"SELECT {', '.join(columns)} FROM main.{quote(table.name)}"
