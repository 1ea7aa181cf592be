"""From a local transaction to the log: collect the write-set, propose it, read the verdict."""

from __future__ import annotations

import sqlite3
import time
from dataclasses import replace
from typing import TYPE_CHECKING

from django.db import IntegrityError, OperationalError

from raftdjango.backends.sqlite3.capture.journal import operations
from raftdjango.client import proposal_ids
from raftdjango.client.own_writes import note_commit, proposing
from raftdjango.conf import get_settings
from raftdjango.entries import Command, Reads, Verdict, VerdictKind, WriteSet, encode_command
from raftdjango.entries.chosen_keys import with_remedy
from raftdjango.exceptions import (
    ClusterUnavailable,
    ConstraintConflict,
    MigrationLockLost,
    TransactionConflict,
    TransactionTooLarge,
)
from raftdjango.row_names import row_name
from raftdjango.sql.explain import ANY_TABLE

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.capture.triggers import Journal
    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.client import Outcome
    from raftdjango.entries import Body, ChangeWhere

ATTEMPTS_MAX = 50
"""How often the worker proposes a transaction that has lost the write lock on its way."""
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


def collect(
    replication: Replication, journal: Journal, condition: ChangeWhere | None = None
) -> WriteSet | None:
    """The write-set of the journal, or of a DELETE that was not executed; None if no row has changed."""
    changes = tuple(operations(journal)) if condition is None else (condition,)
    if not changes:
        return None
    snapshot = replication.transaction.block.snapshot
    write_set = WriteSet(
        snapshot.schema_version,
        changes,
        foreign_keys_off=journal.needs_no_foreign_keys
        or not replication.capture.minds_foreign_keys(),
        # Safety rests on this, and not on the lock: the entry is void if any write came in between.
        reads=Reads(snapshot.index, (ANY_TABLE,), ()),
    )
    return write_set if condition else replication.verifiable(write_set)


def propose(replication: Replication, write_set: WriteSet) -> TransactionConflict | None:
    """Propose a transaction's write-set, which ends its locks, and wait until it is applied here.

    Returns the conflict if a replay may help, and raises any other error.  After `LockedOut` the locks go on.
    """
    transaction = replication.transaction
    outcome = propose_body(replication, write_set, transaction.lock.token, may_send_back=True)
    transaction.lock.forget()
    try:
        raise_verdict(outcome, nothing_between=write_set.reads is not None and not outcome.final)
    except TransactionConflict as conflict:
        if outcome.final and transaction.block.alone is None:
            raise
        return conflict
    return None


def propose_body(
    replication: Replication, body: Body, proposal_id: bytes = b"", *, may_send_back: bool = False
) -> Outcome:
    """Propose any command, by default under a new id."""
    proposal_id = proposal_id or proposal_ids.next()
    command = encode(replication, body, proposal_id)
    asked_at, timeout_s = time.monotonic(), get_settings().commit_timeout_s
    with proposing(proposal_id):
        if replication.nested.active:
            outcome = replication.nested.propose(command)
        else:
            outcome = replication.client.propose(
                proposal_id, command, timeout_s=timeout_s, may_send_back=may_send_back
            )
        if outcome.verdict.kind is VerdictKind.APPLIED:
            note_commit()
    if isinstance(body, WriteSet):
        replication.freshness.wrote(outcome.log_index, asked_at)
        replication.commits += outcome.verdict.kind is VerdictKind.APPLIED
    return outcome


def encode(replication: Replication, body: Body, proposal_id: bytes) -> bytes:
    """The command as the log has it; raises `TransactionTooLarge`."""
    client = replication.client
    if isinstance(body, WriteSet) and replication.fence:
        body = replace(body, fence=replication.fence)
    expires_at_ms = client.cluster_time_ms() + int(get_settings().commit_timeout_s * 2000)
    command = encode_command(Command(proposal_id, expires_at_ms, body), level=client.level())
    if len(command) > client.transaction_bytes_max:
        raise TransactionTooLarge(
            f"The transaction comes to {len(command):,} bytes and "
            f"RAFTDJANGO['TRANSACTION_BYTES_MAX'] is {client.transaction_bytes_max:,}. "
            "Nothing was written. Split it into several."
        )
    return command


def raise_verdict(outcome: Outcome, *, nothing_between: bool = False) -> None:
    """Raise what a verdict other than `applied` means to the caller."""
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
            # A deferred constraint, broken by this transaction alone: no other came in between.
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
    """The `__cause__` that Django promises.  Its text does not tell a primary key from other unique values."""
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
