"""Executes a replicated SQL statement so that it has the same effect on every node."""

from __future__ import annotations

import sqlite3
from collections import deque
from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.formats.sql.pinning import FORBIDDEN_FUNCTIONS, Pinning
from raftdjango.formats.system_tables.schema import PREFIX
from raftdjango.formats.system_tables.statistics import analyzes_own_table
from raftdjango.node.applier import change_triggers

if TYPE_CHECKING:
    from raftdjango.formats.entries import Statement

_DENIED_ACTIONS = frozenset(
    {
        # These actions would either end the entry's transaction or leave state on one node's
        # connection after the transaction.
        sqlite3.SQLITE_TRANSACTION,
        sqlite3.SQLITE_SAVEPOINT,
        sqlite3.SQLITE_ATTACH,
        sqlite3.SQLITE_DETACH,
        sqlite3.SQLITE_CREATE_TEMP_INDEX,
        sqlite3.SQLITE_CREATE_TEMP_TABLE,
        sqlite3.SQLITE_CREATE_TEMP_TRIGGER,
        sqlite3.SQLITE_CREATE_TEMP_VIEW,
    }
)
_MAINTENANCE_ACTIONS = frozenset({sqlite3.SQLITE_REINDEX, sqlite3.SQLITE_ANALYZE})
"""Maintenance actions, which are allowed even on system tables.

They change no rows and may cover all tables. They are replicated so that all nodes have the same
indexes and statistics.
"""
_READ_ACTIONS = frozenset({sqlite3.SQLITE_READ, sqlite3.SQLITE_SELECT, sqlite3.SQLITE_RECURSIVE})
_HARMLESS_PRAGMAS = frozenset(
    {
        "foreign_key_check",
        "foreign_key_list",
        "index_info",
        "index_list",
        "index_xinfo",
        "integrity_check",
        "quick_check",
        "table_info",
        "table_xinfo",
    }
)


def _authorize(
    action: int, first: str | None, second: str | None, _: str | None, trigger: str | None
) -> int:
    """Deny actions that would escape the entry's transaction or modify the system tables.

    This is an SQLite authorizer callback. The meaning of `first` and `second` depends on `action`.
    """
    if action in _READ_ACTIONS:
        return sqlite3.SQLITE_OK
    if action in _DENIED_ACTIONS or _is_denied_pragma(action, first, second):
        return sqlite3.SQLITE_DENY
    if action == sqlite3.SQLITE_FUNCTION:
        return _authorize_function(second)
    if analyzes_own_table(action, first):
        return sqlite3.SQLITE_IGNORE
    if action in _MAINTENANCE_ACTIONS or _is_recorder_action(action, first, trigger):
        return sqlite3.SQLITE_OK
    # For actions such as DROP INDEX and ALTER TABLE, the table name is the second argument.
    if _is_reserved_name(first) or _is_reserved_name(second):
        return sqlite3.SQLITE_DENY
    return sqlite3.SQLITE_OK


def _is_denied_pragma(action: int, name: str | None, argument: str | None) -> bool:
    return (
        action == sqlite3.SQLITE_PRAGMA and argument is not None and name not in _HARMLESS_PRAGMAS
    )


def _authorize_function(name: str | None) -> int:
    is_forbidden = (name or "").lower() in FORBIDDEN_FUNCTIONS
    return sqlite3.SQLITE_DENY if is_forbidden else sqlite3.SQLITE_OK


def _is_reserved_name(name: str | None) -> bool:
    return name is not None and name.lower().startswith(PREFIX)


def _is_recorder_action(action: int, name: str | None, trigger: str | None) -> bool:
    """Return whether the action runs inside a change recorder trigger or drops such a trigger.

    SQLite drops these triggers implicitly when their table is dropped.
    """
    name = name if action == sqlite3.SQLITE_DROP_TEMP_TRIGGER else trigger
    return name is not None and name.startswith(change_triggers.TRACE_PREFIX)


def execute_restricted(
    connection: sqlite3.Connection, pinning: Pinning, statement: Statement
) -> int:
    """Call `execute_pinned()` under the authorizer that restricts replicated statements."""
    connection.set_authorizer(_authorize)
    try:
        return execute_pinned(connection, pinning, statement)
    finally:
        connection.set_authorizer(None)


def execute_pinned(connection: sqlite3.Connection, pinning: Pinning, statement: Statement) -> int:
    """Execute a statement with its entry's time and random seed, and return the row count."""
    with closing(connection.cursor()) as cursor, pinning.pinned(statement.pins):
        deque(cursor.execute(statement.sql, statement.parameters), maxlen=0)
        return max(cursor.rowcount, 0)
