"""Validates the parts of a write-set that only earlier releases send.

Those releases had no write lock. Instead, application processes sent their assumptions for the
applier to validate:

* `ValidatedRead`: a row has not changed since the transaction read it.
* Chosen keys (`formats/entries/chosen_keys.py`): auto-increment primary keys that were chosen
  without a lease are still unused.
* `Reads.queries`: a query still returns the same result.
* `expected_rows`: a blind write changes the number of rows that was reported to the project's code.
  The cache still uses this field to enforce its size limit.

Such entries remain in existing logs and archives, so their apply results must not change.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.formats.entries import BlindDelete, BlindUpdate
from raftdjango.formats.entries.chosen_keys import keys_chosen_by
from raftdjango.formats.entries.rows import rows_digest
from raftdjango.formats.sql.determinism import without_converters
from raftdjango.node.applier import key_leases
from raftdjango.node.applier.conflicts import (
    READ_CHANGED,
    ROW_COUNT_DIFFERS,
    check_before_image,
    conflict,
)
from raftdjango.node.applier.errors import SQL_ERRORS, is_deterministic

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.formats.entries import (
        BlindInsert,
        ChangeWhere,
        Operation,
        Query,
        Reads,
        ValidatedRead,
    )
    from raftdjango.formats.system_tables.changes import TableChanges
    from raftdjango.node.applier.schema_cache import SchemaCache
    from raftdjango.node.applier.table_sql import TableSqlCache

KEYS_IN_USE = "keys"
"""Conflict message for keys already in use. It is stored in apply results and must not change."""


class ValidatedReads:
    """Validates `ValidatedRead` operations, one write-set at a time."""

    def __init__(
        self, cursor: sqlite3.Cursor, schema: SchemaCache, table_sql: TableSqlCache
    ) -> None:
        self._cursor = cursor
        self._schema = schema
        self._table_sql = table_sql
        self._tables_with_chosen_keys: set[str] = set()
        self._has_statements = False

    def begin(self, *, has_statements: bool) -> None:
        """Reset the state for the next write-set."""
        self._tables_with_chosen_keys.clear()
        self._has_statements = has_statements

    def check(self, read: ValidatedRead) -> None:
        """Reject the write-set if the row has changed or its chosen keys are no longer free."""
        if chosen_keys := keys_chosen_by(read):
            table_name, first_key = chosen_keys
            self._tables_with_chosen_keys.add(table_name)
            self._check_keys_unused(table_name, first_key)
        else:
            check_before_image(self._cursor, self._table_sql.get(read.table), read.key, read.before)

    def finish(self) -> None:
        """Mark the write-set's chosen keys as leased. Call this after its last operation."""
        for name in sorted(self._tables_with_chosen_keys):
            key_leases.lease_used_keys(self._cursor, self._schema, name)

    def _check_keys_unused(self, name: str, first_key: int) -> None:
        table = self._schema.table(name)
        if table is None or not table.has_rowid_key:
            return  # The write-set itself creates the table.
        # An SQL statement increments the schema version and thereby invalidates all key leases.
        first_unleased = (
            0 if self._has_statements else key_leases.next_key(self._cursor, table.name)
        )
        if max(first_unleased, key_leases.highest_key(self._schema, table) + 1) > first_key:
            raise conflict(name, KEYS_IN_USE)


def expects_row_count(operation: Operation) -> bool:
    """Return whether the operation specifies how many rows it must change."""
    return getattr(operation, "expected_rows", None) is not None


def check_row_count(
    operation: BlindInsert | BlindUpdate | BlindDelete | ChangeWhere, count: int
) -> None:
    """Reject the write-set if the operation did not change the expected number of rows."""
    if operation.expected_rows not in (None, count):
        keys = operation.keys if isinstance(operation, (BlindUpdate, BlindDelete)) else ()
        raise conflict(operation.table.name, ROW_COUNT_DIFFERS, keys[0] if len(keys) == 1 else ())


def check_queries(
    connection: sqlite3.Connection, changes: TableChanges, reads: Reads, format_version: int
) -> None:
    """Reject a write-set if any of its queries now returns a different result.

    Call this before executing the write-set's operations.
    """
    for query in reads.queries:
        changed_tables = [table for table in query.tables if changes.last(table) > reads.log_index]
        if changed_tables and not _returns_same_result(connection, query, format_version):
            raise conflict(changed_tables[0], READ_CHANGED)


def _returns_same_result(connection: sqlite3.Connection, query: Query, format_version: int) -> bool:
    # Close the cursor, because an unfinished SELECT would make later DDL statements fail.
    with closing(connection.cursor()) as cursor:
        cursor.row_factory = None
        try:
            cursor.execute(without_converters(query.sql, query.columns), query.parameters)
            # One additional row is enough to show that the result differs.
            rows = cursor.fetchmany(query.row_count + 1)
        except SQL_ERRORS as error:
            if is_deterministic(error, format_version):
                return False
            raise
    return len(rows) == query.row_count and rows_digest(rows) == query.digest
