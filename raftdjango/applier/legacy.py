"""Checks the parts of a write-set that only workers of earlier releases send.

Those workers had no write lock. They sent their assumptions for the applier to check:

* `ValidatedRead`: a row is still as the transaction read it.
* Chosen keys (`entries/chosen_keys.py`): automatic keys taken without a lease are still unused.
* `Reads.queries`: a query still gives the same result.
* `expected_rows`: a blind operation changes as many rows as the worker told the project's code.

Such entries remain in logs, and arrive during a rolling upgrade, so their verdicts must not change.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.applier import key_leases
from raftdjango.applier.conflicts import (
    READ_CHANGED,
    ROW_COUNT_DIFFERS,
    check_before_image,
    conflict,
)
from raftdjango.applier.errors import SQL_ERRORS, is_deterministic
from raftdjango.entries import BlindDelete, BlindUpdate
from raftdjango.entries.chosen_keys import keys_chosen_by
from raftdjango.entries.rows import rows_digest
from raftdjango.sql.determinism import storage_sql

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.applier.schema_cache import SchemaCache
    from raftdjango.applier.table_sql import TableSqlCache
    from raftdjango.entries import (
        BlindInsert,
        ChangeWhere,
        Operation,
        Query,
        Reads,
        ValidatedRead,
    )
    from raftdjango.system_tables.changes import Changes

KEYS_TAKEN = "keys"
"""The message of the conflict about chosen keys. Verdicts store it, so it must never change."""


class ValidatedReads:
    """Checks the `ValidatedRead` operations of one write-set after another."""

    def __init__(
        self, cursor: sqlite3.Cursor, schema: SchemaCache, table_sql: TableSqlCache
    ) -> None:
        self._cursor = cursor
        self._schema = schema
        self._table_sql = table_sql
        self._tables_with_chosen_keys: set[str] = set()
        self._has_statements = False

    def begin(self, *, has_statements: bool) -> None:
        """Start on the next write-set."""
        self._tables_with_chosen_keys.clear()
        self._has_statements = has_statements

    def check(self, read: ValidatedRead) -> None:
        """Reject the write-set if the row has changed, or if its chosen keys are taken."""
        if chosen := keys_chosen_by(read):
            self._tables_with_chosen_keys.add(chosen[0])
            self._check_keys_unused(*chosen)
        else:
            check_before_image(self._cursor, self._table_sql.get(read.table), read.key, read.before)

    def finish(self) -> None:
        """Record the write-set's chosen keys as leased, after its last operation."""
        for name in sorted(self._tables_with_chosen_keys):
            key_leases.lease_used_keys(self._cursor, self._schema, name)

    def _check_keys_unused(self, name: str, first: int) -> None:
        table = self._schema.table(name)
        if table is None or not table.has_automatic_key:
            return  # The write-set itself creates the table.
        # Statements raise the schema version, which voids all leases.
        unleased = 0 if self._has_statements else key_leases.next_key(self._cursor, table.name)
        if max(unleased, key_leases.highest_key(self._schema, table) + 1) > first:
            raise conflict(name, KEYS_TAKEN)


def expects_row_count(operation: Operation) -> bool:
    """Return whether the operation states how many rows it must change."""
    return getattr(operation, "expected_rows", None) is not None


def check_row_count(
    operation: BlindInsert | BlindUpdate | BlindDelete | ChangeWhere, count: int
) -> None:
    """Reject the write-set if the operation expects another number of changed rows."""
    if operation.expected_rows not in (None, count):
        keys = operation.keys if isinstance(operation, (BlindUpdate, BlindDelete)) else ()
        raise conflict(operation.table.name, ROW_COUNT_DIFFERS, keys[0] if len(keys) == 1 else ())


def check_queries(
    connection: sqlite3.Connection, changes: Changes, reads: Reads, level: int
) -> None:
    """Reject a write-set, before its own changes, if one of its queries gives another result."""
    for query in reads.queries:
        changed = [table for table in query.tables if changes.last(table) > reads.log_index]
        if changed and not _gives_same_result(connection, query, level):
            raise conflict(changed[0], READ_CHANGED)


def _gives_same_result(connection: sqlite3.Connection, query: Query, level: int) -> bool:
    # The cursor is closed because an unfinished SELECT would make later DDL fail.
    with closing(connection.cursor()) as cursor:
        cursor.row_factory = None
        try:
            cursor.execute(storage_sql(query.sql, query.columns), query.parameters)
            # One additional row is enough to show that the result differs.
            rows = cursor.fetchmany(query.row_count + 1)
        except SQL_ERRORS as error:
            if is_deterministic(error, level):
                return False
            raise
    return len(rows) == query.row_count and rows_digest(rows) == query.digest
