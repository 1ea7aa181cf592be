"""`select_for_update()`: locks the rows that a query has read.

The plain form takes the write lock first, so it sees every earlier commit. `skip_locked` and
`nowait` lock rows only, so that queue workers run side by side. A query that returns no rows of a
table, such as an aggregate, takes the write lock alone.

The compiler adds the rows' keys to the selected columns. A second query for the keys would not do:
it could have another plan, and so find other rows.
"""

from __future__ import annotations

import itertools
import time
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from django.db.models import Q
from django.db.models.expressions import RawSQL
from django.db.models.sql import compiler
from django.db.models.sql.constants import CURSOR, MULTI, SINGLE

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.entries import LockedRow, Wanted
from raftdjango.sql.values import converter

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.backends.sqlite3.transaction import Transaction
    from raftdjango.entries import Table

JOBS_MAX = 900
"""So many keys fit among the parameters of one query in every version of SQLite."""
TRIES_MAX, TRIES_S = 3, 1.0
"""After so many tries and so much time, a query with `skip_locked` takes the write lock."""


class SQLCompiler(compiler.SQLCompiler):
    """Compiles SELECTs, and locks the rows of those with `select_for_update()`."""

    connection: Any
    having: Any
    qualify: Any
    _locks_rows = False
    _extra = 0
    """How many columns follow those that the queryset has selected."""
    _tables: Sequence[Table] = ()
    """The tables whose keys are among those columns. That of the query's model is the first."""

    def as_sql(self, *args: Any, **kwargs: Any) -> Any:
        """Compile the query. In autocommit, ignore `select_for_update()` as stock Django does."""
        if not (self.query.select_for_update and self.connection.get_autocommit()):
            return super().as_sql(*args, **kwargs)
        self.query.select_for_update = False
        try:
            return super().as_sql(*args, **kwargs)
        finally:
            self.query.select_for_update = True

    def get_extra_select(self, order_by: Any, select: Any) -> Any:
        """Select the keys of the rows to be locked, too."""
        extra, query = super().get_extra_select(order_by, select), self.query
        if not self._locks_rows:
            return extra
        self._tables = tables = []
        self._extra = len(extra)
        is_computed = query.combinator or query.distinct or query.group_by is not None
        has_factory = self.connection.connection.text_factory is not str
        if is_computed or self.having or self.qualify or has_factory:
            return extra
        columns = []
        for alias, name in self._tables_to_lock().items():
            if (spec := replication_of(self.connection).transaction.local.spec(name)) is not None:
                tables.append(spec.table)
                for column in (spec.table.columns[place] for place in spec.table.key):
                    # A plus hides the declared type, so the driver returns the stored value. It may
                    # keep SQLite from using an index, so only columns with a converter get one.
                    plus = "+" if converter(spec.types[column]) else ""
                    sql = f"{plus}{self._quoted(alias)}.{self.connection.ops.quote_name(column)}"
                    columns.append((RawSQL(sql, ()), (sql, ()), None))  # noqa: S611 - quoted
        self._extra += len(columns)
        return [*extra, *columns]

    def _tables_to_lock(self) -> dict[str, str]:
        """Return the tables in FROM, or only those that `of` names, by their aliases."""
        query = self.query
        tables = {
            alias: query.alias_map[alias].table_name
            for alias, count in query.alias_refcount.items()
            if count and alias in query.alias_map
        }
        for name in query.extra_tables:
            tables.setdefault(query.table_map.get(name, [name])[0], name)
        named = set(self.get_select_for_update_of_arguments())
        return {a: t for a, t in tables.items() if not named or self._quoted(a) in named}

    def _quoted(self, alias: str) -> str:
        """Quote an alias as the query's columns do. Django 6.1 has renamed the method for that."""
        quote = getattr(self, "quote_name", None) or self.quote_name_unless_alias
        return str(quote(alias))

    def execute_sql(self, result_type: Any = MULTI, *args: Any, **kwargs: Any) -> Any:
        """Run the query, and lock its rows if it has `select_for_update()` inside a transaction."""
        query = self.query
        locks = query.select_for_update and not query.explain_info
        if not locks or result_type not in {MULTI, SINGLE} or self.connection.get_autocommit():
            return super().execute_sql(result_type, *args, **kwargs)
        self.connection.ensure_connection()
        transaction = replication_of(self.connection).transaction
        if not transaction.takes_locks:
            return super().execute_sql(result_type, *args, **kwargs)
        transaction.for_update, self._locks_rows = Wanted.WAIT, True
        if query.select_for_update_nowait:
            transaction.for_update = Wanted.NOWAIT
        elif query.select_for_update_skip_locked:
            transaction.for_update = Wanted.SKIP
        try:
            rows = self._locked_rows(transaction, transaction.for_update, result_type)
        finally:
            transaction.for_update, self._locks_rows = None, False
        selected = [row[: len(row) - self._extra] for row in rows]
        return [selected] if result_type == MULTI else next(iter(selected), None)

    def _locked_rows(self, transaction: Transaction, wanted: Wanted, result_type: Any) -> list[Any]:
        """Execute the query until it gives only rows that the transaction has locked."""
        began = time.monotonic()
        for tries in itertools.count(1):
            transaction.follow_schema()
            cursor = super().execute_sql(CURSOR)
            if cursor is None:  # Django knows that the result is empty.
                return []
            with closing(cursor):
                rows = list(cursor.fetchmany(1) if result_type == SINGLE else cursor.fetchall())
            can_lock = self._has_own_keys if wanted is Wanted.SKIP else self._tables
            if not can_lock and wanted is not Wanted.WAIT:
                transaction.progress.history.forget(cursor.answer)
                transaction.for_update = wanted = Wanted.WAIT
                continue
            table_rows = [self._table_rows_of(row) for row in rows]
            # An outer join without a match has no row to lock.
            named = (each for row in table_rows for each in row if None not in each.key)
            taken = transaction.lock_rows(named, wanted, cursor.answer)
            if taken == []:
                break
            if taken:
                refused = itertools.filterfalse(set(taken).isdisjoint, table_rows)
                self._narrow(~self._any_of(list(refused)))
            if wanted is Wanted.SKIP and tries >= TRIES_MAX and time.monotonic() - began > TRIES_S:
                # On a slow machine each job that it finds is one that another has done since.
                transaction.take_lock()
        if not rows:  # The lock brings a replay, in which a new row would fail a mere reader.
            transaction.progress.lock_at_next_query = False
        elif wanted is Wanted.SKIP and len(rows) <= JOBS_MAX:
            # A queue worker may skip any row, so a job that has arrived since must be no conflict.
            # Its replay therefore asks only for the rows that it has locked.
            executed = self.as_sql()[0]
            self._narrow(self._any_of(table_rows))
            self.query.clear_limits()
            self.query.set_limits(high=len(rows))
            sql, params = self.as_sql()
            transaction.progress.history.rewrite(
                executed, lambda step: replace(step, sql=sql, params=params)
            )
        return rows

    def _table_rows_of(self, row: Sequence[Any]) -> list[LockedRow]:
        """Return the rows of tables from which one row of the result was joined."""
        keys = iter(row[len(row) - sum(len(table.key) for table in self._tables) :])
        return [
            LockedRow(table.name, tuple(next(keys) for _ in table.key)) for table in self._tables
        ]

    @property
    def _has_own_keys(self) -> bool:
        name = self.query.get_meta().db_table.strip('"')
        return bool(self._tables) and self._tables[0].name == name

    def _any_of(self, rows: list[list[LockedRow]]) -> Q:
        return Q(pk__in=[key[0] if len(key) == 1 else key for key in (row[0].key for row in rows)])

    def _narrow(self, condition: Q) -> None:
        self.query = self.query.clone()  # The original belongs to the queryset.
        self.query.add_q(condition)
