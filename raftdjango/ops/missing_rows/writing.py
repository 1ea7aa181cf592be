"""Writes the rows of a plan to the cluster, in a single transaction if they fit.

The transactions never overwrite data that was written after the plan was made. They only insert
rows, and set foreign keys that are still NULL. If newer data conflicts with the plan, a constraint
fails instead.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import DatabaseError, connections, transaction
from django.utils.translation import gettext

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.exceptions import CommitUncertain
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.raw_text import read_any_text
from raftdjango.formats.sql.schema import has_table
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows.links import FILE_LINK, LinkKind
from raftdjango.ops.missing_rows.scratch_tables import (
    ANCESTOR,
    BATCHED,
    ROW_NUMBER,
    TO_RESTORE,
    LinkStep,
    column_list,
)
from raftdjango.ops.missing_rows.templates import (
    execute_many,
    insert_template,
    quote_for_template,
    unmatched_rows,
    update_template,
)
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE
from raftdjango.transaction import transaction_mode
from raftdjango.utils.transaction_memory import fitting_entry_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.ops.missing_rows.plan import RowPlan

    Rows = Sequence[tuple[Any, ...]]
    TableRows = tuple[TableDefinition, Rows]

VALUE_OVERHEAD_BYTES = 9
"""Estimated overhead for each value in a log entry."""
ROW_OVERHEAD_BYTES = 48
"""Estimated overhead for each row in a log entry."""
BATCH_BYTES_MAX = 32 * 1024 * 1024
"""Maximum transaction size. Each transaction holds its rows in memory and blocks other writers."""
_SCHEMA_SQL = (
    "SELECT name, sql FROM main.sqlite_master WHERE type = 'table' AND name NOT LIKE 'raftdjango%'"
    " ORDER BY name"
)
_MIGRATIONS_SQL = "SELECT app, name FROM main.django_migrations ORDER BY app, name"


class WriteResult(NamedTuple):
    """The result of `RowWriter.write()`. The field names are keys in `raftctl restore --json`."""

    indexes: list[int]
    """The log index of each transaction."""
    rows: int
    relinked: int
    altered: int
    """Number of restored rows that differ from their original values because of triggers."""


def batch_bytes_max(alias: str) -> int:
    """Return the estimated size above which rows are split among several transactions."""
    bytes_max = replication_of(connections[alias]).client.transaction_bytes_max
    return fitting_entry_bytes(min(bytes_max // 2, BATCH_BYTES_MAX))


class RowWriter:
    """Inserts missing rows.

    The rows of each transaction form a batch, which is represented by an SQL condition on the
    scratch tables.
    """

    def __init__(self, alias: str, plan: RowPlan) -> None:
        self._alias = alias
        self._scratch = scratch = plan.missing.connection
        self._total_rows = sum(table.restored for table in plan.tables)
        self._plan = plan
        self._missing = plan.missing
        tables = plan.missing.tables_with_rows_to_restore()
        # An incomplete file must never be visible. Writing a file's chunks may take several
        # transactions, so the file table is written last.
        self._tables = sorted(tables, key=lambda name: name == FILE_TABLE)
        self._links = [
            link
            for link in plan.links
            if {link.child, link.parent} <= set(tables) and link is not FILE_LINK
        ]
        self._steps_to_parents = [LinkStep(link, to_children=False) for link in self._links]
        queries = [_SCHEMA_SQL]
        if has_table(scratch, "django_migrations"):
            queries.append(_MIGRATIONS_SQL)
        self._expected_schema = {sql: scratch.execute(sql).fetchall() for sql in queries}
        self.committed = WriteResult(indexes=[], rows=0, relinked=0, altered=0)
        """Totals for the transactions that have been committed so far."""

    def write(self, progress: Callable[[int, int], None]) -> WriteResult:
        """Commit all rows. On failure, raise `OperationAborted` with the committed row count."""
        batch_bytes = batch_bytes_max(self._alias)
        try:
            for batch_sql in self._batches(batch_bytes):
                self._commit(batch_sql)
                progress(self.committed.rows, self._total_rows)
        except (DatabaseError, KeyboardInterrupt) as error:
            raise OperationAborted(self._describe_failure(error)) from error
        return self.committed

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        with (
            transaction_mode("IMMEDIATE", self._alias),
            transaction.atomic(self._alias),
            connections[self._alias].cursor() as cursor,
        ):
            for sql, expected_rows in self._expected_schema.items():
                if cursor.execute(sql).fetchall() != expected_rows:
                    raise DatabaseError(
                        gettext("A migration was run while the restore was in progress.")
                    )
            # Foreign keys that were not created by Django may be checked immediately. SQLite resets
            # this pragma at the end of the transaction.
            cursor.execute("PRAGMA defer_foreign_keys = ON")
            yield cursor

    def _count_commit(self, *, rows: int, relinked: int, altered: int) -> None:
        self.committed = WriteResult(
            indexes=[*self.committed.indexes, replication_of(connections[self._alias]).last_index],
            rows=self.committed.rows + rows,
            relinked=self.committed.relinked + relinked,
            altered=self.committed.altered + altered,
        )

    def _describe_failure(self, error: BaseException) -> str:
        if isinstance(error, CommitUncertain | KeyboardInterrupt):
            message = gettext(
                "The restore stopped after at least %(done)s of %(total)s rows had been written: "
                "%(error)s."
            )
        elif self.committed.rows:
            message = gettext("Only %(done)s of %(total)s rows were restored: %(error)s.")
        else:
            message = gettext("The rows could not be restored: %(error)s. Nothing was changed.")
        values = {
            "done": f"{self.committed.rows:,}",
            "total": f"{self._total_rows:,}",
            "error": str(error).rstrip(".") or gettext("The command was interrupted"),
        }
        advice = gettext(
            "If the command then reports that child rows of the restored rows are also missing, "
            "add the child tables to --missing-rows."
        )
        return f"{message % values} {gettext('Run the command again.')} {advice}"

    def _batches(self, bytes_max: int) -> Iterator[str]:
        """Yield the SQL condition that selects the rows of each transaction.

        A batch always includes the unwritten parents of its rows, so that foreign keys are valid.
        The batch also includes the children of its rows if there is room. This matters if the
        restore is interrupted, because a second run would assume that the remaining children had
        been deleted on purpose.
        """
        if self._estimate_size("1") <= bytes_max:
            yield "1"
            return
        steps_to_relatives = self._steps_to_parents + [
            LinkStep(link, to_children=True)
            for link in self._links
            if link.kind not in {LinkKind.SET_NULL, LinkKind.SET_OTHER}
        ]
        for table in self._tables:
            yield from self._table_batches(table, steps_to_relatives, bytes_max)

    def _table_batches(self, table: str, steps: list[LinkStep], bytes_max: int) -> Iterator[str]:
        """Yield batches for the unwritten rows of a table, adjusting the row count to fit."""
        row_count = self._total_rows
        while remaining := self._missing.count(table, f"{TO_RESTORE} AND {BATCHED} IS NULL"):
            row_count = min(2 * row_count, remaining)
            while True:
                batch_sql = self._mark_batch(table, row_count, steps)
                size = self._estimate_size(batch_sql)
                if size <= bytes_max:
                    break
                if row_count == 1 and steps is self._steps_to_parents:
                    # The batch cannot be made smaller. Let the backend decide whether it fits.
                    break
                self._unmark(BATCHED, batch_sql)
                if row_count == 1:
                    steps = self._steps_to_parents
                # Aim for 90% of the limit.
                row_count = max(1, row_count * bytes_max * 9 // (size * 10))
            yield batch_sql

    def _mark_batch(self, table: str, row_count: int, steps: list[LinkStep]) -> str:
        """Mark the next batch of rows, and return an SQL condition that selects the batch.

        The batch consists of rows from `table` and their related rows.
        """
        missing = self._missing
        batch_sql = f"{BATCHED} >= {missing.round}"
        missing.mark(
            table,
            BATCHED,
            f"{ROW_NUMBER} IN (SELECT {ROW_NUMBER} FROM {missing.scratch_table(table)}"
            f" WHERE +{TO_RESTORE} AND {BATCHED} IS NULL ORDER BY {ROW_NUMBER} LIMIT {row_count})",
        )
        missing.propagate(BATCHED, [table], steps, eligible_sql=f"+{TO_RESTORE}")
        return batch_sql

    def _unmark(self, mark: str, where: str) -> None:
        for table in self._tables:
            self._scratch.execute(
                f"UPDATE {self._missing.scratch_table(table)} SET {mark} = NULL WHERE {where}"
            )

    def _rows_sql(self, table: str, batch_sql: str) -> str:
        return (
            f"FROM {self._missing.scratch_table(table)} AS g JOIN main.{quote(table)} AS n"
            f" ON {self._missing.same_key_sql(table, 'n', 'g')} WHERE +{TO_RESTORE} AND {batch_sql}"
        )

    def _estimate_size(self, batch_sql: str) -> int:
        """Return the approximate size in bytes of the log entry for a batch."""
        definitions = self._missing.current_tables
        size = 0
        for table in self._tables:
            columns = definitions[table].column_names
            size += self._estimate_rows_size(self._rows_sql(table, batch_sql), "n", columns)
        for link in self._plan.links_to_relink():
            columns = (*link.columns, *definitions[link.child].key_names)
            size += self._estimate_rows_size(self._plan.relinks_sql(link, batch_sql), "o", columns)
        return size

    def _estimate_rows_size(self, from_clause: str, alias: str, columns: Sequence[str]) -> int:
        lengths = [f"total(length(CAST({alias}.{quote(name)} AS BLOB)))" for name in columns]
        sql = f"SELECT count(*), {', '.join(lengths)} {from_clause}"
        count, *column_sizes = self._scratch.execute(sql).fetchone()
        overhead: int = count * (ROW_OVERHEAD_BYTES + VALUE_OVERHEAD_BYTES * len(columns))
        return int(sum(column_sizes)) + overhead

    def _fetch(self, sql: str) -> Rows:
        return read_any_text(self._scratch, lambda: self._scratch.execute(sql).fetchall())[0]

    def _fetch_rows(self, where: str) -> list[TableRows]:
        """Return the rows that will be restored and match `where`, grouped by table."""
        table_rows = []
        for table in self._tables:
            definition = self._missing.current_tables[table]
            rows = self._fetch(
                f"SELECT {column_list('n', definition.column_names)}"
                f" {self._rows_sql(table, where)} ORDER BY {ROW_NUMBER}"
            )
            table_rows.append((definition, rows))
        return table_rows

    def _fetch_committed_ancestors(self, batch_sql: str) -> list[TableRows]:
        """Return the batch's ancestor rows that earlier transactions have already inserted."""
        self._unmark(ANCESTOR, f"{ANCESTOR} IS NOT NULL")
        for table in self._tables:
            self._missing.mark(table, ANCESTOR, batch_sql)
        self._missing.propagate(
            ANCESTOR, self._tables, self._steps_to_parents, eligible_sql=f"+{TO_RESTORE}"
        )
        return self._fetch_rows(f"{ANCESTOR} IS NOT NULL AND NOT {batch_sql}")

    def _relink_statements(self, batch_sql: str) -> list[tuple[str, Rows]]:
        """Return the UPDATE statements that restore cleared foreign keys, with their parameters."""
        statements = []
        for link in self._plan.links_to_relink():
            child = self._missing.current_tables[link.child]
            rows = self._fetch(
                f"SELECT {column_list('o', link.columns)}, {column_list('n', child.key_names)}"
                f" {self._plan.relinks_sql(link, batch_sql)}"
            )
            is_null = " AND ".join(f"{quote_for_template(name)} IS NULL" for name in link.columns)
            sql = f"{update_template(child, link.columns)} AND {is_null}"
            statements.append((sql, rows))
        return statements

    def _commit(self, batch_sql: str) -> None:
        inserts = self._fetch_rows(batch_sql)
        ancestors = []
        if self._plan.triggers and self.committed.rows:
            ancestors = self._fetch_committed_ancestors(batch_sql)
        relinks = self._relink_statements(batch_sql)
        altered = 0
        with self._transaction() as cursor:
            # The application may have modified an ancestor row after that row was restored. Undoing
            # the effects of triggers must not revert such a change.
            unmodified_ancestors = [
                (table, _unmodified_rows(cursor, table, rows)) for table, rows in ancestors
            ]
            inserted = sum(_insert(cursor, table, rows) for table, rows in inserts)
            for table, rows in inserts:
                if table.name == FILE_TABLE:
                    _check_files_complete(cursor, table, rows)
            relinked = sum(execute_many(cursor, sql, rows) for sql, rows in relinks)
            if self._plan.triggers:
                altered = _undo_trigger_effects(cursor, inserts + unmodified_ancestors)
        self._count_commit(rows=inserted, relinked=relinked, altered=altered)


def _insert(cursor: Any, table: TableDefinition, rows: Rows) -> int:
    if execute_many(cursor, insert_template(table, table.column_names), rows) != len(rows):
        raise DatabaseError(
            gettext("A trigger prevented some rows from being inserted into %(table)s.")
            % {"table": table.name}
        )
    return len(rows)


def has_all_chunks(cursor: Any, content_id: str, size: int) -> bool:
    """Return whether none of the chunks of a deleted file has been purged."""
    sql = f"SELECT total(length(data)) FROM {CHUNK_TABLE} WHERE content = %s"
    return bool(cursor.execute(sql, [content_id]).fetchall() == [(size,)])


def _check_files_complete(cursor: Any, file_table: TableDefinition, rows: Rows) -> None:
    """Raise `DatabaseError` if any chunk of a restored file is missing.

    The chunks of a deleted file may have been purged after the plan was made.
    """
    for row in rows:
        file = dict(zip(file_table.column_names, row, strict=True))
        if not has_all_chunks(cursor, file["content"], file["size"]):
            raise DatabaseError(
                gettext(
                    "Some chunks of the file %(name)s were purged while the restore was in "
                    "progress."
                )
                % file
            )


def _undo_trigger_effects(cursor: Any, table_rows: Sequence[TableRows]) -> int:
    """Revert changes made by triggers to the restored rows. Return how many rows still differ.

    For example, a trigger that adds each order line to the order's total would otherwise double
    the restored total.
    """
    for table, rows in table_rows:
        parameters = [
            (*row, *(row[position] for position in table.key))
            for row in _modified_rows(cursor, table, rows)
        ]
        execute_many(cursor, update_template(table, table.column_names), parameters)
    return sum(len(_modified_rows(cursor, table, rows)) for table, rows in table_rows)


def _modified_rows(cursor: Any, table: TableDefinition, rows: Rows) -> Rows:
    """Return the rows that have no exact match in the table."""
    return unmatched_rows(cursor, table, table.column_names, rows)


def _unmodified_rows(cursor: Any, table: TableDefinition, rows: Rows) -> Rows:
    modified = set(_modified_rows(cursor, table, rows))
    return [row for row in rows if row not in modified]
