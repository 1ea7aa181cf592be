"""Turns the applier's verdict on an entry into the exception that the project's code gets."""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

from django.db import IntegrityError, OperationalError

from raftdjango.entries import ApplyResult, ApplyResultKind
from raftdjango.entries.chosen_keys import with_advice
from raftdjango.exceptions import (
    ClusterUnavailable,
    ConstraintConflict,
    MigrationLockLost,
    TransactionConflict,
)
from raftdjango.sql.row_names import row_name

if TYPE_CHECKING:
    from raftdjango.client import Outcome

SCHEMA_CHANGED = "The database's schema was changed while this transaction ran."
CAME_FIRST = "Another transaction came first. Nothing was written; run it again."
MIGRATION_LOCK_LOST = (
    "This migrate was paused or cut off for too long, and another migrate has taken its lock. The present "
    "transaction wrote nothing."
)
_CONSTRAINTS = {
    "UNIQUE": "_UNIQUE",
    "NOT NULL": "_NOTNULL",
    "CHECK": "_CHECK",
    "FOREIGN KEY": "_FOREIGNKEY",
}


def raise_apply_error(outcome: Outcome, *, nothing_between: bool = False) -> None:
    """Raise the exception that stands for the outcome's verdict, unless the entry was applied.

    `nothing_between` says that the entry could only be applied on its own snapshot.
    """
    verdict = outcome.apply_result
    kind = verdict.kind
    seen_at = outcome.winner_index or outcome.log_index
    if kind is ApplyResultKind.APPLIED:
        return
    if kind is ApplyResultKind.CONFLICT and verdict.message == "fence":
        raise MigrationLockLost(MIGRATION_LOCK_LOST)
    if kind is ApplyResultKind.CONFLICT:
        raise TransactionConflict(
            _conflict_message(verdict), table=verdict.table, key=verdict.key, log_index=seen_at
        )
    is_constraint = kind is ApplyResultKind.CONSTRAINT_CONFLICT
    # If no other write came in between, this transaction alone broke a deferred constraint.
    if kind is ApplyResultKind.INTEGRITY_ERROR or (is_constraint and nothing_between):
        raise integrity_error(verdict.message)
    if is_constraint:
        raise ConstraintConflict(
            verdict.message, table=verdict.table, key=verdict.key, log_index=seen_at
        )
    if kind is ApplyResultKind.EXPIRED:
        raise ClusterUnavailable(
            "The cluster took the write only after its deadline. Nothing was written."
        )
    raise OperationalError(with_advice(verdict.message))


def integrity_error(message: str) -> IntegrityError:
    """Return Django's exception, with the driver's as the `__cause__` that Django promises.

    The message does not tell a primary key from other unique columns, so both get the code UNIQUE.
    """
    error, cause = IntegrityError(message), sqlite3.IntegrityError(message)
    kind = _CONSTRAINTS.get(message.partition(" constraint failed")[0], "")
    cause.sqlite_errorname = f"SQLITE_CONSTRAINT{kind}"
    cause.sqlite_errorcode = getattr(sqlite3, cause.sqlite_errorname)
    error.__cause__ = cause
    return error


def _conflict_message(verdict: ApplyResult) -> str:
    if verdict.table:
        return (
            f"Another transaction changed {row_name(verdict.table, verdict.key)} first. "
            "Nothing was written; run it again."
        )
    if verdict.message == "schema":
        return f"{SCHEMA_CHANGED} Nothing was written; run it again."
    return CAME_FIRST if verdict.message in {"", "read"} else verdict.message
