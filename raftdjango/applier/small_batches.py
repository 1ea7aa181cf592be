"""Decides whether a batch is so little work that the event loop may apply it itself.

Nothing here changes the database or produces a verdict. A wrong estimate costs only time.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.applier.commit_groups import commit_groups
from raftdjango.applier.errors import SQL_ERRORS, Rejected
from raftdjango.applier.outcomes import PRUNE_EVERY
from raftdjango.entries import (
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
from raftdjango.system_tables.errors import EnvironmentFault

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.applier.commit_groups import CommitGroup
    from raftdjango.applier.log_entries import LogEntry
    from raftdjango.applier.schema_cache import SchemaCache
    from raftdjango.applier.table_sql import TableSql, TableSqlCache
    from raftdjango.entries import Row

ROWS_MAX = 64
"""The most rows that all entries of a small batch may write together."""
ROW_BYTES_MAX = 64 * 1024
"""The greatest length of an entry in a small batch, and of an existing row that it changes."""


class SmallBatch(NamedTuple):
    """A batch that is little work unless one of the rows that it changes is long."""

    group: CommitGroup
    existing_rows: list[tuple[TableSql, Row]]
    """The table and key of each row that the batch updates or deletes."""


def small_batch(
    entries: Sequence[LogEntry], schema: SchemaCache, table_sql: TableSqlCache
) -> SmallBatch | None:
    """Return the batch if the event loop may apply it (one COMMIT, few rows), or else None."""
    existing_rows: list[tuple[TableSql, Row]] = []
    row_count = 0.0
    try:
        groups = list(commit_groups(entries))
        if len(groups) != 1 or groups[0].is_exclusive:
            return None
        for entry, command in groups[0].entries:
            if entry.index % PRUNE_EVERY == 0 or len(entry.command or b"") > ROW_BYTES_MAX:
                return None
            body = None if command is None else command.body
            if type(body) is WriteSet:
                # Reading the foreign keys of a whole schema takes long.
                row_count += (
                    _count_rows(body, table_sql, existing_rows) if schema.is_loaded else inf
                )
            if row_count > ROWS_MAX or isinstance(body, Stage | Unstage):
                return None
    except (EnvironmentFault, Rejected):
        return None  # `apply_batch()` meets the same error, and deals with it.
    return SmallBatch(groups[0], existing_rows)


def has_long_row(connection: sqlite3.Connection, rows: Sequence[tuple[TableSql, Row]]) -> bool:
    """Return whether one of the rows is longer than `ROW_BYTES_MAX` or cannot be read."""
    # Under this limit SQLite raises an error before it loads a longer value.
    usual_limit = connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, ROW_BYTES_MAX)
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
        connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, usual_limit)
    return False


def _count_rows(
    write_set: WriteSet, table_sql: TableSqlCache, existing_rows: list[tuple[TableSql, Row]]
) -> float:
    """Return how many rows a write-set writes at most, and add to `existing_rows`.

    The result is infinite if the work has no known bound.
    """
    reads = write_set.reads
    if reads is not None and (reads.queries or len(reads.tables) > ROWS_MAX):
        return inf
    count = len(write_set.operations)
    if count > ROWS_MAX:
        return inf
    for operation in write_set.operations:
        if not isinstance(
            operation, (BlindInsert, Insert, Update, BlindUpdate, Delete, BlindDelete)
        ):
            return inf
        sql = table_sql.get(operation.table)
        if sql.has_triggers or sql.has_generated_columns or sql.has_regexp:
            return inf  # These may compute for any time, and values of any size.
        if isinstance(operation, (BlindInsert, Insert)):
            continue
        # Searching the children of a key may scan their whole table.
        if sql.incoming and _may_remove_parent_key(operation, sql):
            return inf
        keys = (operation.key,) if isinstance(operation, (Update, Delete)) else operation.keys
        count += len(keys) - 1
        existing_rows += [(sql, key) for key in keys]
    return count


def _may_remove_parent_key(
    operation: Update | BlindUpdate | Delete | BlindDelete, sql: TableSql
) -> bool:
    """Return whether the operation may remove a value that a foreign key refers to."""
    if isinstance(operation, (Delete, BlindDelete)):
        return True
    changed = {position for position, _ in operation.changes}
    first_generated = len(sql.table.columns)  # Any update may change a generated column.
    return any(
        position in changed or position >= first_generated
        for reference in sql.incoming
        for position in reference.positions
    )
