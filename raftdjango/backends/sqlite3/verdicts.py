"""Turns the applier's verdict on an entry into the exception that the project's code gets."""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

from django.db import IntegrityError, OperationalError

from raftdjango.entries import Verdict, VerdictKind
from raftdjango.entries.chosen_keys import with_remedy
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


def raise_verdict(outcome: Outcome, *, nothing_between: bool = False) -> None:
    """Raise the exception that stands for the outcome's verdict, unless the entry was applied.

    `nothing_between` says that the entry could only be applied on its own snapshot.
    """
    verdict = outcome.verdict
    kind = verdict.kind
    seen_at = outcome.winner_index or outcome.log_index
    if kind is VerdictKind.APPLIED:
        return
    if kind is VerdictKind.CONFLICT and verdict.message == "fence":
        raise MigrationLockLost(MIGRATION_LOCK_LOST)
    if kind is VerdictKind.CONFLICT:
        raise TransactionConflict(
            _conflict_message(verdict), table=verdict.table, key=verdict.key, log_index=seen_at
        )
    if kind is VerdictKind.INTEGRITY_ERROR:
        raise IntegrityError(verdict.message) from _drivers_error(verdict.message)
    if kind is VerdictKind.CONSTRAINT_CONFLICT:
        if nothing_between:
            # No other write came in between, so this transaction alone broke a deferred constraint.
            raise IntegrityError(verdict.message) from _drivers_error(verdict.message)
        raise ConstraintConflict(
            verdict.message, table=verdict.table, key=verdict.key, log_index=seen_at
        )
    if kind is VerdictKind.EXPIRED:
        raise ClusterUnavailable(
            "The cluster took the write only after its deadline. Nothing was written."
        )
    raise OperationalError(with_remedy(verdict.message))


def _drivers_error(message: str) -> sqlite3.IntegrityError:
    """Build the driver's exception, which Django promises as the `__cause__` of its own.

    The message does not tell a primary key from other unique columns, so both get the code UNIQUE.
    """
    error = sqlite3.IntegrityError(message)
    kind = _CONSTRAINTS.get(message.partition(" constraint failed")[0], "")
    error.sqlite_errorname = f"SQLITE_CONSTRAINT{kind}"
    error.sqlite_errorcode = getattr(sqlite3, error.sqlite_errorname)
    return error


def _conflict_message(verdict: Verdict) -> str:
    if verdict.table:
        return (
            f"Another transaction changed {row_name(verdict.table, verdict.key)} first. "
            "Nothing was written; run it again."
        )
    if verdict.message == "schema":
        return f"{SCHEMA_CHANGED} Nothing was written; run it again."
    return CAME_FIRST if verdict.message in {"", "read"} else verdict.message
