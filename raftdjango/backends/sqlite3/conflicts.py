"""Builds the exceptions for conflicts that the application process detects locally."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.apply_errors import RETRY_ADVICE
from raftdjango.backends.sqlite3.modes import DEFERRED, IMMEDIATE, keep_lock_applies
from raftdjango.backends.sqlite3.transaction_state import VoluntaryYield
from raftdjango.exceptions import ConstraintConflict, TransactionConflict
from raftdjango.formats.sql.row_names import row_name
from raftdjango.formats.wire.application_pb2 import LockEvent

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.backends.sqlite3.history import StatementResult
    from raftdjango.backends.sqlite3.transaction_state import TransactionState
    from raftdjango.formats.entries import LockedRow, Row

NONDETERMINISTIC_MESSAGE = (
    "This transaction had to be replayed, but one of its statements returns a different result "
    "each time it is executed."
)
USE_IMMEDIATE_ADVICE = (
    'To make other transactions wait instead, set transaction_mode to "IMMEDIATE" in the '
    'database\'s OPTIONS, or use raftdjango.transaction.transaction_mode("IMMEDIATE").'
)
YIELDED_ADVICE = (
    'This transaction yielded the write lock despite its "IMMEDIATE" mode, because it reached '
    "its time limit, or had to wait for row locks or for another database. The default limit is "
    "30 s before the first write, and 60 s afterward."
)
OUTAGE_ADVICE = (
    "This transaction temporarily ran without the write lock. Either the leader or the raftnode "
    'was unavailable, or this process was paused. Normally, the "IMMEDIATE" mode makes other '
    "transactions wait."
)
KEEP_LOCK_ADVICE = (
    'To make other transactions wait instead, set RAFTDJANGO["KEEP_LOCK"] to True, or use '
    'raftdjango.transaction.transaction_mode("IMMEDIATE").'
)
KEPT_LOCK_ADVICE = (
    "This transaction ran without the write lock despite KEEP_LOCK, because it reached its time "
    "limit, or had to wait for row locks or for another database. The default limit is 30 s before "
    "the first write, and 60 s afterward. Read contended rows with select_for_update() before any "
    "other query reads them."
)
LONG_QUERY_ADVICE = (
    "This transaction released the write lock because it reached its time limit during a "
    "query. To make other transactions wait instead, begin it inside "
    'raftdjango.transaction.transaction_mode("IMMEDIATE"). If the result may be slightly out of '
    "date, run the query before the transaction."
)
MISSED_ROW_LOCK_ADVICE = (
    "yield_lock() found that another transaction had locked this transaction's rows. To wait for "
    "them sooner, read them with select_for_update() before any other query reads them."
)
RELEASED_SNAPSHOT_ADVICE = (
    "This transaction had called yield_lock(), so it released its snapshot when SQLite's -wal file "
    "grew too large. Read the rows that others may change with select_for_update(), or before the "
    "transaction. A transaction that only reads needs no yield_lock(), and keeps its snapshot "
    'inside raftdjango.transaction.transaction_mode("DEFERRED").'
)
ADVICE_BY_YIELD = {
    VoluntaryYield.REQUESTED: (
        "This transaction called yield_lock(). To keep other transactions from changing the rows "
        "that it reads, read them with select_for_update() before that call. Row locks are lost if "
        "the process is paused or the local raftnode is unavailable for eight seconds."
    ),
    VoluntaryYield.WAITING: (
        "This transaction released the write lock while it waited for another process, for example "
        "in cache.lock(), lock() or AsyncResult.get(). Read the rows that the other process "
        "changes only after the wait, or wait before the transaction begins."
    ),
    VoluntaryYield.PASSWORD: (
        "This transaction released the write lock while authenticate() hashed a password. With "
        "ATOMIC_REQUESTS, decorate the login view with non_atomic_requests. Otherwise, call "
        "authenticate() before the transaction begins, or begin the transaction inside "
        'raftdjango.transaction.transaction_mode("IMMEDIATE").'
    ),
}


def add_advice(
    conflict: TransactionConflict, state: TransactionState, log_index: int, *, is_reading: bool
) -> None:
    """Add retry advice to a conflict's message, and explain why the write lock was not held."""
    # A write would have needed the replay even if the transaction had kept its snapshot.
    is_due_to_drain = state.has_released_snapshot and is_reading
    advice = RELEASED_SNAPSHOT_ADVICE if is_due_to_drain else _advice(state)
    conflict.args = (f"{conflict} {RETRY_ADVICE} {advice}",)
    conflict.log_index = log_index
    conflict.stale_read = True
    # The mode has no influence on a yield that the transaction itself has caused.
    conflict._was_slow = state.is_slow and state.voluntary_yield is None


def _advice(state: TransactionState) -> str:
    if state.had_outage:
        return OUTAGE_ADVICE
    if state.voluntary_yield is not None:
        return ADVICE_BY_YIELD[state.voluntary_yield]
    if state.missed_row_lock:
        return MISSED_ROW_LOCK_ADVICE
    if state.has_yielded_in_query:
        return LONG_QUERY_ADVICE
    return _advice_for_mode(state)


def _advice_for_mode(state: TransactionState) -> str:
    mode = state.mode
    if mode.name == IMMEDIATE:
        return YIELDED_ADVICE
    if mode.keeps_lock:
        return KEPT_LOCK_ADVICE
    # A long query would yield despite KEEP_LOCK.
    if mode.name is None and keep_lock_applies() and not state.is_slow:
        return KEEP_LOCK_ADVICE
    return USE_IMMEDIATE_ADVICE


def lock_event(state: TransactionState) -> LockEvent.Event:
    """Return the lock event that reports a replay conflict to the raftnode."""
    if state.had_outage:
        return LockEvent.CONFLICT_OUTAGE
    if state.voluntary_yield in (VoluntaryYield.REQUESTED, VoluntaryYield.WAITING):
        return LockEvent.CONFLICT_YIELDED
    if state.mode.is_firm and state.voluntary_yield is None:
        return LockEvent.CONFLICT_IMMEDIATE
    if state.mode.name == DEFERRED:
        return LockEvent.CONFLICT_DEFERRED
    return LockEvent.CONFLICT_NO_MODE


def row_unavailable(row: LockedRow) -> TransactionConflict:
    """Return the conflict for a row that `yield_lock()` was unable to lock."""
    return TransactionConflict(
        f"yield_lock() could not lock {row_name(row.table, row.key)}, because of a deadlock or "
        f"because other transactions kept it locked for too long. {RETRY_ADVICE} To avoid "
        "deadlocks, lock rows in the same order in every transaction.",
        table=row.table,
        key=row.key,
    )


def read_changed(table: str, key: Row) -> TransactionConflict:
    """Return the conflict for a query that returned different rows during a replay.

    `table` and `key` are empty if they are unknown.
    """
    name = row_name(table, key)
    if key:
        message = f"Another transaction changed {name} after this transaction had read it."
    elif table:
        message = f"Another transaction changed rows of {name} that this transaction had read."
    else:
        message = "Another transaction changed rows that this transaction had read."
    return TransactionConflict(message, table=table, key=key)


def write_changed(original: StatementResult, replayed: StatementResult) -> TransactionConflict:
    """Return the conflict for a write whose result or error changed when it was replayed."""
    error_class, _, message = replayed.error.partition(": ")
    if error_class == "IntegrityError":
        return ConstraintConflict(
            "Another transaction committed first, and this transaction now violates a constraint "
            f"({message})."
        )
    if replayed.error:
        return TransactionConflict(
            "Another transaction committed first, and a statement in this transaction now fails "
            f"({message})."
        )
    if original.error:
        return TransactionConflict(
            "A statement failed because this transaction had read stale data."
        )
    return TransactionConflict(
        "Another transaction changed rows that this transaction was trying to write."
    )


def key_already_used(table: str) -> TransactionConflict:
    """Return the conflict for an auto-increment primary key that two transactions have used."""
    return TransactionConflict(
        f"A primary key that was assigned to a new {row_name(table, ())} row in this transaction "
        "has since been used by another transaction.",
        table=table,
    )


def held_too_long(limit_s: float) -> TransactionConflict:
    """Return the conflict for a statement that cannot finish within the lock's time limit."""
    conflict = TransactionConflict(
        f"This transaction needs to hold the write lock for more than {limit_s:g} s while other "
        "transactions are waiting. Nothing was written. Split the work into smaller "
        'transactions, or use raftdjango.transaction.transaction_mode("IMMEDIATE").'
    )
    conflict._was_slow = True
    conflict._exceeded_hold_limit = True
    return conflict


def local_file_locked(waited_s: float) -> TransactionConflict:
    """Return the conflict for a transaction that timed out waiting for SQLite's own write lock."""
    return TransactionConflict(
        "The database is locked: another process or connection on this machine has held SQLite's "
        f"write lock for {waited_s:g} s. {RETRY_ADVICE}"
    )


def packing_failed(error: BaseException) -> TransactionConflict:
    """Return the conflict for a transaction that failed while its journal was being packed."""
    conflict = TransactionConflict(
        f"The entire transaction was rolled back after an error in a large write ({error!r}). "
        "The transaction cannot execute any more statements. Nothing was written."
    )
    conflict.__cause__ = error
    return conflict


def rolled_back(error: sqlite3.Error | MemoryError) -> TransactionConflict:
    """Return the conflict for a transaction that SQLite rolled back automatically.

    This happens, for example, when a constraint declared with ON CONFLICT ROLLBACK is violated.
    """
    reason = str(error) or "out of memory"
    conflict = TransactionConflict(
        f"SQLite rolled back the entire transaction after an error ({reason}). "
        "The transaction cannot execute any more statements. Nothing was written."
    )
    conflict.__cause__ = error
    return conflict
