"""Implements `select_for_update()` by locking the rows that a query returns.

A plain `select_for_update()` first acquires the write lock, so the query sees all earlier commits.
With `skip_locked` or `nowait`, only the rows are locked, so that queue consumers can run
concurrently. A query that does not return table rows, such as an aggregate, acquires only the write
lock.

The compiler appends the primary key columns to the SELECT list. It cannot fetch the keys with a
second query, because that query might use a different plan and return different rows.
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
from raftdjango.formats.entries import LockedRow, WaitPolicy
from raftdjango.formats.sql.values import converter

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.history import StatementResult
    from raftdjango.backends.sqlite3.transaction import Transaction
    from raftdjango.formats.entries import Table

KEY_PARAMETERS_MAX = 900
"""Maximum number of keys to pass as query parameters. This is safe on all SQLite versions."""
# A `skip_locked` query falls back to the write lock once both of these limits are reached.
SKIP_LOCKED_ATTEMPTS_MAX = 3
SKIP_LOCKED_TIMEOUT_S = 1.0


class SQLCompiler(compiler.SQLCompiler):
    """Compiles SELECT queries, and locks the returned rows for `select_for_update()`."""

    connection: Any
    having: Any
    qualify: Any
    _locks_rows = False
    _extra_column_count = 0
    """The number of columns appended to the queryset's own columns."""
    _tables: Sequence[Table] = ()
    """The tables whose key columns were appended, starting with the table of the query's model."""

    def as_sql(self, *args: Any, **kwargs: Any) -> Any:
        """Compile the query, ignoring `select_for_update()` in autocommit mode as Django does."""
        if not (self.query.select_for_update and self.connection.get_autocommit()):
            return super().as_sql(*args, **kwargs)
        self.query.select_for_update = False
        try:
            return super().as_sql(*args, **kwargs)
        finally:
            self.query.select_for_update = True

    def get_extra_select(self, order_by: Any, select: Any) -> Any:
        """Append the primary key columns of the tables whose rows will be locked."""
        extra_select = super().get_extra_select(order_by, select)
        if not self._locks_rows:
            return extra_select
        tables: list[Table] = []
        self._tables = tables
        self._extra_column_count = len(extra_select)
        if not self._can_select_keys():
            return extra_select
        key_columns: list[Any] = []
        for alias, name in self._tables_to_lock().items():
            spec = replication_of(self.connection).transaction.local.spec(name)
            if spec is not None:
                tables.append(spec.table)
                key_columns.extend(self._key_columns(alias, spec))
        self._extra_column_count += len(key_columns)
        return [*extra_select, *key_columns]

    def _can_select_keys(self) -> bool:
        """Return whether the query returns table rows whose primary keys can be read as stored."""
        query = self.query
        is_computed = query.combinator or query.distinct or query.group_by is not None
        has_text_factory = self.connection.connection.text_factory is not str
        return not (is_computed or self.having or self.qualify or has_text_factory)

    def _key_columns(self, alias: str, spec: TableSpec) -> Iterator[Any]:
        """Yield the SELECT list items for the primary key of a table."""
        for position in spec.table.key:
            column = spec.table.columns[position]
            # A unary plus hides the declared type, so `sqlite3` returns the value as stored. The
            # operator can prevent SQLite from using an index, so only apply it to columns that have
            # a converter.
            plus = "+" if converter(spec.types[column]) else ""
            sql = f"{plus}{self._quote_alias(alias)}.{self.connection.ops.quote_name(column)}"
            yield RawSQL(sql, ()), (sql, ()), None  # noqa: S611 - the names are quoted

    def _tables_to_lock(self) -> dict[str, str]:
        """Return the names of the tables to lock, keyed by alias. Honor the `of` argument."""
        query = self.query
        tables = {
            alias: query.alias_map[alias].table_name
            for alias, count in query.alias_refcount.items()
            if count and alias in query.alias_map
        }
        for name in query.extra_tables:
            tables.setdefault(query.table_map.get(name, [name])[0], name)
        requested = set(self.get_select_for_update_of_arguments())
        if not requested:
            return tables
        return {
            alias: name for alias, name in tables.items() if self._quote_alias(alias) in requested
        }

    def _quote_alias(self, alias: str) -> str:
        """Quote a table alias with the compiler's quoting method, which Django 6.1 renamed."""
        quote = getattr(self, "quote_name", None) or self.quote_name_unless_alias
        return str(quote(alias))

    def execute_sql(self, result_type: Any = MULTI, *args: Any, **kwargs: Any) -> Any:
        """Run the query, and lock its rows if it uses `select_for_update()` in a transaction."""
        query = self.query
        wants_locks = query.select_for_update and not query.explain_info
        if (
            not wants_locks
            or result_type not in {MULTI, SINGLE}
            or self.connection.get_autocommit()
        ):
            return super().execute_sql(result_type, *args, **kwargs)
        self.connection.ensure_connection()
        transaction = replication_of(self.connection).transaction
        if not transaction.needs_locks:
            return super().execute_sql(result_type, *args, **kwargs)
        wait_policy = self._wait_policy()
        transaction.for_update = wait_policy
        self._locks_rows = True
        try:
            rows = self._fetch_locked_rows(transaction, wait_policy, result_type)
        finally:
            transaction.for_update = None
            self._locks_rows = False
        rows = [row[: len(row) - self._extra_column_count] for row in rows]
        return [rows] if result_type == MULTI else next(iter(rows), None)

    def _wait_policy(self) -> WaitPolicy:
        if self.query.select_for_update_nowait:
            return WaitPolicy.NOWAIT
        if self.query.select_for_update_skip_locked:
            return WaitPolicy.SKIP
        return WaitPolicy.WAIT

    def _fetch_locked_rows(
        self, transaction: Transaction, wait_policy: WaitPolicy, result_type: Any
    ) -> list[Any]:
        """Execute the query repeatedly until every row in the result has been locked."""
        started_at = time.monotonic()
        for attempt in itertools.count(1):
            transaction.sync_schema()
            cursor = super().execute_sql(CURSOR)
            if cursor is None:  # Django determined that the result is empty without running SQL.
                return []
            rows = _fetch_and_close(cursor, result_type)
            if self._needs_write_lock(wait_policy):
                transaction.forget_query(cursor.recorded_result)
                wait_policy = WaitPolicy.WAIT
                transaction.for_update = wait_policy
                continue
            source_rows = [self._source_rows(row) for row in rows]
            if self._try_lock(transaction, source_rows, wait_policy, cursor.recorded_result):
                break
            if _is_starving(wait_policy, attempt, started_at):
                # On a slow machine, other consumers may finish each job before this query can lock
                # the job's row.
                transaction.acquire_write_lock()
        if not rows:
            # Acquiring the write lock later would trigger a replay, and a newly inserted row would
            # then cause a conflict in a read-only transaction.
            transaction.stop_locking_for_queries()
        elif wait_policy is WaitPolicy.SKIP and len(rows) <= KEY_PARAMETERS_MAX:
            self._restrict_replay(transaction, source_rows)
        return rows

    def _needs_write_lock(self, wait_policy: WaitPolicy) -> bool:
        """Return whether a `skip_locked` or `nowait` query is unable to lock individual rows."""
        if wait_policy is WaitPolicy.SKIP:
            return not self._selects_model_key
        return wait_policy is not WaitPolicy.WAIT and not self._tables

    def _try_lock(
        self,
        transaction: Transaction,
        source_rows: list[list[LockedRow]],
        wait_policy: WaitPolicy,
        result: StatementResult,
    ) -> bool:
        """Lock the rows of a result. Return False if the query must be executed again.

        Rows that other transactions have locked are excluded from the next execution.
        """
        # An outer join without a match has a NULL key, and there is no row to lock.
        rows = (row for joined_rows in source_rows for row in joined_rows if None not in row.key)
        unavailable_rows = transaction.lock_rows(rows, wait_policy, result)
        if unavailable_rows:
            skipped_rows = itertools.filterfalse(set(unavailable_rows).isdisjoint, source_rows)
            self._add_filter(~self._primary_key_filter(list(skipped_rows)))
        return unavailable_rows is not None and not unavailable_rows

    def _restrict_replay(
        self, transaction: Transaction, source_rows: list[list[LockedRow]]
    ) -> None:
        """Rewrite a `skip_locked` query in the history so that it selects only the locked rows.

        A queue consumer may skip any row, so a job that arrives later must not cause a conflict
        when the transaction is replayed.
        """
        executed_sql = self.as_sql()[0]
        self._add_filter(self._primary_key_filter(source_rows))
        self.query.clear_limits()
        self.query.set_limits(high=len(source_rows))
        sql, params = self.as_sql()
        transaction.rewrite_query(executed_sql, lambda step: replace(step, sql=sql, params=params))

    def _source_rows(self, row: Sequence[Any]) -> list[LockedRow]:
        """Return the table rows that were joined to produce one result row."""
        key_column_count = sum(len(table.key) for table in self._tables)
        key_values = iter(row[len(row) - key_column_count :])
        return [
            LockedRow(table.name, tuple(next(key_values) for _ in table.key))
            for table in self._tables
        ]

    @property
    def _selects_model_key(self) -> bool:
        name = self.query.get_meta().db_table.strip('"')
        return bool(self._tables) and self._tables[0].name == name

    def _primary_key_filter(self, source_rows: list[list[LockedRow]]) -> Q:
        keys = (joined_rows[0].key for joined_rows in source_rows)
        return Q(pk__in=[key[0] if len(key) == 1 else key for key in keys])

    def _add_filter(self, condition: Q) -> None:
        self.query = self.query.clone()  # Don't modify the queryset's own query.
        self.query.add_q(condition)


def _fetch_and_close(cursor: Any, result_type: Any) -> list[Any]:
    with closing(cursor):
        return list(cursor.fetchmany(1) if result_type == SINGLE else cursor.fetchall())


def _is_starving(wait_policy: WaitPolicy, attempts: int, started_at: float) -> bool:
    """Return whether a `skip_locked` query has been failing to lock its rows for too long."""
    return (
        wait_policy is WaitPolicy.SKIP
        and attempts >= SKIP_LOCKED_ATTEMPTS_MAX
        and time.monotonic() - started_at > SKIP_LOCKED_TIMEOUT_S
    )
