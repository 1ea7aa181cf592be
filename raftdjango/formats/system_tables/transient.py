"""Lists the transient tables, which hold cache entries and channel messages.

Their rows are not part of a site's data. A restore, a clone and an adoption discard them, so that
released locks and ended sessions do not come back and no message is delivered twice. For the same
reason, a cluster that has written only such rows still counts as empty.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries import Statement
from raftdjango.formats.sql.schema import has_table
from raftdjango.formats.system_tables.cache import (
    CACHE_TABLES,
    existing_cache_tables,
    is_cache_operation,
)

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.formats.entries import Operation

CHANNEL_TABLE = "raft_channel_message"
TRANSIENT_TABLES = (*CACHE_TABLES, CHANNEL_TABLE)
"""The names of the tables. Use `existing_transient_tables()` to decide which rows to discard,
because a project may have its own table with the name of a cache table."""


def existing_transient_tables(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the transient tables that exist in a database."""
    tables = existing_cache_tables(connection)
    if has_table(connection, CHANNEL_TABLE):
        tables.append(CHANNEL_TABLE)
    return tables


def is_transient_operation(operation: Operation) -> bool:
    """Return whether an operation of a write-set affects only transient tables."""
    if not isinstance(operation, Statement) and operation.table.name == CHANNEL_TABLE:
        return True
    return is_cache_operation(operation)
