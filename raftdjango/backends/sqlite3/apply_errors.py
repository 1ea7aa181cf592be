"""Translates an entry's apply result into the exception that application code receives."""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

from django.db import IntegrityError, OperationalError

from raftdjango.exceptions import (
    ClusterUnavailable,
    ConstraintConflict,
    MigrationLockLost,
    TransactionConflict,
)
from raftdjango.formats.entries import ApplyResult, ApplyResultKind
from raftdjango.formats.entries.chosen_keys import with_advice
from raftdjango.formats.sql.row_names import row_name

if TYPE_CHECKING:
    from raftdjango.backends.node_client import Outcome

RETRY_ADVICE = (
    "Nothing was written. Retry the transaction, unless that would repeat a side effect such as a "
    "payment."
)
SCHEMA_CHANGED_MESSAGE = "The database schema changed while this transaction was running."
GENERIC_CONFLICT_MESSAGE = f"A conflicting transaction committed first. {RETRY_ADVICE}"
MIGRATION_LOCK_LOST = (
    "This migrate command was paused or disconnected from the cluster for too long, and another "
    "migrate command has acquired the migration lock. The current transaction was rolled back."
)
_ERROR_NAME_SUFFIXES = {
    "UNIQUE": "_UNIQUE",
    "NOT NULL": "_NOTNULL",
    "CHECK": "_CHECK",
    "FOREIGN KEY": "_FOREIGNKEY",
}


def raise_apply_error(outcome: Outcome, *, no_intervening_writes: bool = False) -> None:
    """Raise the exception that corresponds to the apply result, unless the entry succeeded.

    Set `no_intervening_writes` if the entry is valid only if no other write has been committed
    since the transaction took its snapshot.
    """
    result = outcome.apply_result
    kind = result.kind
    conflict_index = outcome.winner_index or outcome.log_index
    if kind is ApplyResultKind.APPLIED:
        return
    if kind is ApplyResultKind.CONFLICT:
        if result.message == "fence":
            raise MigrationLockLost(MIGRATION_LOCK_LOST)
        raise TransactionConflict(
            _conflict_message(result), table=result.table, key=result.key, log_index=conflict_index
        )
    if kind is ApplyResultKind.INTEGRITY_ERROR:
        raise integrity_error(result.message)
    if kind is ApplyResultKind.CONSTRAINT_CONFLICT:
        if no_intervening_writes:
            # No other transaction was involved, so this transaction violated a deferred constraint.
            raise integrity_error(result.message)
        raise ConstraintConflict(
            result.message, table=result.table, key=result.key, log_index=conflict_index
        )
    if kind is ApplyResultKind.EXPIRED:
        raise ClusterUnavailable(
            "The write reached the cluster after its deadline. Nothing was written."
        )
    raise OperationalError(with_advice(result.message))


def integrity_error(message: str) -> IntegrityError:
    """Return an `IntegrityError` whose `__cause__` is a `sqlite3` exception, as Django documents.

    SQLite's error message does not distinguish a primary key from other unique columns, so both are
    reported as SQLITE_CONSTRAINT_UNIQUE.
    """
    error = IntegrityError(message)
    cause = sqlite3.IntegrityError(message)
    suffix = _ERROR_NAME_SUFFIXES.get(message.partition(" constraint failed")[0], "")
    cause.sqlite_errorname = f"SQLITE_CONSTRAINT{suffix}"
    cause.sqlite_errorcode = getattr(sqlite3, cause.sqlite_errorname)
    error.__cause__ = cause
    return error


def _conflict_message(result: ApplyResult) -> str:
    if result.table:
        name = row_name(result.table, result.key)
        return f"Another transaction changed {name} first. {RETRY_ADVICE}"
    if result.message == "schema":
        return f"{SCHEMA_CHANGED_MESSAGE} {RETRY_ADVICE}"
    if result.message in {"", "read"}:
        return GENERIC_CONFLICT_MESSAGE
    return result.message
