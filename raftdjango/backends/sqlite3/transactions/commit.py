"""From a local transaction to the log: collect the write-set, propose it, read the verdict."""

from __future__ import annotations

import sqlite3
import time
from dataclasses import replace
from typing import TYPE_CHECKING

from django.db import IntegrityError, OperationalError

from raftdjango.backends.sqlite3.capture import journal
from raftdjango.backends.sqlite3.transactions import pieces
from raftdjango.client import proposal_ids
from raftdjango.conf import get_settings
from raftdjango.consistency.recording import note_commit, proposing
from raftdjango.exceptions import (
    ClusterUnavailable,
    ConstraintConflict,
    MigrationLockLost,
    TransactionConflict,
    TransactionTooLarge,
)
from raftdjango.naming import row_name
from raftdjango.writeset import ChangeWhere, Command, Verdict, VerdictKind, WriteSet, encode_command
from raftdjango.writeset.chosen_keys import keys_chosen, with_remedy
from raftdjango.writeset.immutable import immutable

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.backends.sqlite3.statements.blind import BlindOperation
    from raftdjango.backends.sqlite3.transactions.block import Block
    from raftdjango.client import Outcome
    from raftdjango.writeset import Body

SCHEMA_CHANGED = (
    "The database's schema was changed while this transaction ran. "
    "Nothing was written; run it again."
)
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


@immutable
class Unit:
    """What one transaction came to, apart from the connection that made it."""

    write_set: WriteSet
    applied_index: int
    """Of the snapshot that it was captured on."""


def collect(replication: Replication) -> Unit | None:
    """What the block changed, as a write-set; None if no row did.  Call it before rolling back."""
    transaction = replication.transaction
    block: Block = transaction.block
    with transaction.undisturbed():
        chosen = (keys_chosen(table, first) for table, first in block.keys_chosen.items())
        changes = block.waiting or journal.operations(replication.capture)
        operations = (*chosen, *block.protected, *changes)
        if not any(journal.changes_something(operation) for operation in operations):
            return None
        recorder = transaction.recorder
        write_set = WriteSet(
            schema_version=block.schema_version,
            operations=operations,
            foreign_keys_off=block.foreign_keys_off,
            reads=None if recorder is None else recorder.reads(block.applied_index),
        )
        if not block.waiting:
            write_set = replication.verifiable(write_set)
        return Unit(write_set, block.applied_index)


def propose(replication: Replication, unit: Unit) -> TransactionConflict | None:
    """Propose a write-set and wait until it is applied here.

    Answers what beat it, if it may win when it is run again; raises what else became of it.
    """
    proposal_id, command = _encode(replication, unit.write_set)
    staged, write_set = pieces.split(replication, unit.write_set, len(command))
    if staged:
        try:
            pieces.stage(replication.client, staged)
            outcome = propose_body(replication, write_set)
        finally:
            pieces.unstage(replication.client, staged)
    else:
        outcome = _send(replication, write_set, proposal_id, command)
    block = replication.transaction.block
    try:
        raise_verdict(
            outcome, nothing_between=outcome.log_index == unit.applied_index + len(staged) + 1
        )
    except TransactionConflict as conflict:
        # Keys that the block's code knows are taken now, or a test wants it to lose.
        if block.alone is None and (block.keys_chosen or outcome.final):
            raise
        return conflict
    return None


def propose_blind(
    replication: Replication, operations: tuple[BlindOperation, ...]
) -> Verdict | None:
    """Have the applier execute the operations as one entry; the verdict, always an applied one.

    Several only for the rows of one INSERT; `Verdict.rows` has one row for each that returns.
    Raises `IntegrityError`, `TransactionConflict` and the rest of `raftdjango.exceptions`.
    None when the schema had moved: nothing was written, and the operations have to be made again
    for the table as it is now.  None, too, where the rows that meet a condition have to be changed one by one:
    then execute the statement.  Call it in true autocommit only.
    """
    capture = replication.capture
    if replication.nested.active:
        replication.nested.settle()
        replication.transaction.start_writing()
        version = replication.schema_version()
    else:
        # Known without a look at the database: where it has moved on, the applier says so.
        pinned = capture.schema_version
        if pinned is None:
            return None
        version = pinned
    outcome = propose_body(replication, WriteSet(version, operations))
    verdict = outcome.verdict
    if verdict.kind is VerdictKind.CONFLICT and verdict.message == "schema":
        capture.schema_version = None
        return None
    if verdict.kind is VerdictKind.CONFLICT and isinstance(operations[0], ChangeWhere):
        return None
    raise_verdict(outcome)
    return verdict


def propose_body(replication: Replication, body: Body) -> Outcome:
    """Propose any command under a new id."""
    return _send(replication, body, *_encode(replication, body))


def _encode(replication: Replication, body: Body) -> tuple[bytes, bytes]:
    """Proposal id and command."""
    client = replication.client
    timeout_s = get_settings().commit_timeout_s
    proposal_id = proposal_ids.next()
    if isinstance(body, WriteSet):
        # By this id the leader knows whose turn it is, and whose claims end.
        proposal_id = replication.turn or replication.claims.proposal_id or proposal_id
        if replication.fence:
            body = replace(body, fence=replication.fence)
    expires_at_ms = client.cluster_time_ms() + int(timeout_s * 2000)
    command = encode_command(Command(proposal_id, expires_at_ms, body), level=client.level())
    if len(command) > client.transaction_bytes_max:
        raise TransactionTooLarge(
            f"The transaction comes to {len(command):,} bytes and "
            f"RAFTDJANGO['TRANSACTION_BYTES_MAX'] is {client.transaction_bytes_max:,}. "
            "Nothing was written. Split it into several."
        )
    return proposal_id, command


def _send(replication: Replication, body: Body, proposal_id: bytes, command: bytes) -> Outcome:
    # The proposal ends turn and claims; what fails before here leaves that to those that took them.
    if proposal_id == replication.turn:
        replication.turn = None
        replication.transaction.write_lock.turn_s = 0.0
    elif proposal_id == replication.claims.proposal_id:
        replication.claims.use()
    asked_at = time.monotonic()
    with proposing(proposal_id):
        outcome = replication.send(proposal_id, command, timeout_s=get_settings().commit_timeout_s)
        if outcome.verdict.kind is VerdictKind.APPLIED:
            note_commit()
    if isinstance(body, WriteSet):
        # Of other commands the node may have told before they were applied here.
        replication.freshness.wrote(outcome.log_index, asked_at)
        replication.commits += outcome.verdict.kind is VerdictKind.APPLIED
    return outcome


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
    if verdict.message == "read":
        return (
            f"What this serializable transaction had read in {row_name(verdict.table, ()) or 'the database'} was "
            "changed by another transaction that came first. Nothing was written; run it again."
        )
    if verdict.message == "keys":
        return (
            f"This transaction got no keys of {row_name(verdict.table, ())} from the cluster in time, and "
            "another one has taken those that it chose. Nothing was written; run it again."
        )
    if verdict.table:
        return (
            f"Another transaction changed {row_name(verdict.table, verdict.key)} first. "
            "Nothing was written; run it again."
        )
    if verdict.message == "schema":
        return SCHEMA_CHANGED
    return verdict.message or "Another transaction came first. Nothing was written; run it again."
