"""Decides whether a batch is small enough to be applied directly on the event loop.

Nothing in this module changes the database or produces an apply result, so a wrong estimate only
affects performance.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.entries import (
    BlindDelete,
    BlindInsert,
    BlindUpdate,
    Delete,
    Insert,
    Stage,
    Unstage,
    Update,
    WriteSet,
)
from raftdjango.formats.system_tables.cache import adjusts_totals_by_key
from raftdjango.formats.system_tables.errors import EnvironmentFault
from raftdjango.node.applier.commit_groups import commit_groups
from raftdjango.node.applier.errors import SQL_ERRORS, Rejected
from raftdjango.node.applier.outcomes import PRUNE_INTERVAL_ENTRIES

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.formats.entries import Command, Operation, Row
    from raftdjango.node.applier.commit_groups import CommitGroup
    from raftdjango.node.applier.log_entries import LogEntry
    from raftdjango.node.applier.schema_cache import SchemaCache
    from raftdjango.node.applier.table_sql import TableSql, TableSqlCache

ROWS_MAX = 64
"""Maximum total number of rows that a small batch may write."""
ROW_BYTES_MAX = 64 * 1024
"""Maximum size of an entry in a small batch, and of an existing row that the batch changes."""


class SmallBatch(NamedTuple):
    """A batch that can be applied quickly, provided that the rows in `existing_rows` are small."""

    group: CommitGroup
    existing_rows: list[tuple[TableSql, Row]]
    """The table and key of each row that the batch updates or deletes."""


def small_batch(
    entries: Sequence[LogEntry], schema: SchemaCache, table_sql: TableSqlCache
) -> SmallBatch | None:
    """Return a `SmallBatch`, or None if the entries need several COMMITs or may be slow."""
    existing_rows: list[tuple[TableSql, Row]] = []
    row_count = 0.0
    try:
        groups = list(commit_groups(entries))
        if len(groups) != 1 or groups[0].is_exclusive:
            return None
        for entry, command in groups[0].entries:
            row_count += _count_entry_rows(entry, command, schema, table_sql, existing_rows)
            if row_count > ROWS_MAX:
                return None
    except (EnvironmentFault, Rejected):
        return None  # `apply_batch()` will hit the same error and handle it.
    return SmallBatch(groups[0], existing_rows)


def has_large_row(connection: sqlite3.Connection, rows: Sequence[tuple[TableSql, Row]]) -> bool:
    """Return whether any of the rows is larger than `ROW_BYTES_MAX` or cannot be read."""
    # With this limit, SQLite raises an error instead of loading an oversized value.
    previous_limit = connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, ROW_BYTES_MAX)
    try:
        with closing(connection.cursor()) as cursor:
            for sql, key in rows:
                row = cursor.execute(sql.select_by_key, key).fetchone() or ()
                lengths = [len(value) for value in row if isinstance(value, (str, bytes))]
                if sum(lengths) > ROW_BYTES_MAX:
                    return True
    except (*SQL_ERRORS, MemoryError):
        return True
    finally:
        connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, previous_limit)
    return False


def _count_entry_rows(
    entry: LogEntry,
    command: Command | None,
    schema: SchemaCache,
    table_sql: TableSqlCache,
    existing_rows: list[tuple[TableSql, Row]],
) -> float:
    """Return the maximum number of rows that an entry writes, or infinity if it may be slow.

    Append the rows that the entry updates or deletes to `existing_rows`.
    """
    if entry.index % PRUNE_INTERVAL_ENTRIES == 0 or len(entry.command or b"") > ROW_BYTES_MAX:
        return inf
    body = None if command is None else command.body
    if type(body) is WriteSet:
        if not schema.is_loaded:
            return inf  # Loading the foreign keys of the whole schema is slow.
        return _count_write_set_rows(body, table_sql, existing_rows)
    return inf if isinstance(body, Stage | Unstage) else 0


def _count_write_set_rows(
    write_set: WriteSet, table_sql: TableSqlCache, existing_rows: list[tuple[TableSql, Row]]
) -> float:
    """Return the maximum number of rows that a write-set writes, or infinity if it may be slow."""
    reads = write_set.reads
    if reads is not None and (reads.queries or len(reads.tables) > ROWS_MAX):
        return inf
    if len(write_set.operations) > ROWS_MAX:
        return inf
    count = 0.0
    for operation in write_set.operations:
        if adjusts_totals_by_key(operation):
            continue  # The write-set also deletes the same keys, and that operation is counted.
        count += _count_operation_rows(operation, table_sql, existing_rows)
        if count == inf:
            break
    return count


def _count_operation_rows(
    operation: Operation, table_sql: TableSqlCache, existing_rows: list[tuple[TableSql, Row]]
) -> float:
    """Return the maximum number of rows that an operation writes, or infinity if it may be slow."""
    if not isinstance(operation, (BlindInsert, Insert, Update, BlindUpdate, Delete, BlindDelete)):
        return inf
    sql = table_sql.get(operation.table)
    if sql.has_triggers or sql.has_generated_columns or sql.has_regexp:
        return inf  # These features can run for any length of time and produce values of any size.
    if isinstance(operation, (BlindInsert, Insert)):
        return 1
    # Looking for the children of a parent key may require a full scan of the child table.
    if sql.incoming and _may_remove_parent_key(operation, sql):
        return inf
    keys = (operation.key,) if isinstance(operation, (Update, Delete)) else operation.keys
    existing_rows.extend([(sql, key) for key in keys])
    return len(keys)


def _may_remove_parent_key(
    operation: Update | BlindUpdate | Delete | BlindDelete, sql: TableSql
) -> bool:
    """Return whether the operation may remove a value that a foreign key refers to."""
    if isinstance(operation, (Delete, BlindDelete)):
        return True
    changed_positions = {position for position, _ in operation.changes}
    first_generated = len(sql.table.columns)  # Any update may change a generated column.
    return any(
        position in changed_positions or position >= first_generated
        for reference in sql.incoming
        for position in reference.positions
    )
