"""Words the conflicts that a worker finds by itself, and says how the project can avoid them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.modes import DEFERRED, IMMEDIATE
from raftdjango.exceptions import ConstraintConflict, TransactionConflict
from raftdjango.sql.row_names import row_name
from raftdjango.wire.application_pb2 import LockEvent

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.backends.sqlite3.history import StatementAnswer
    from raftdjango.backends.sqlite3.modes import Mode
    from raftdjango.entries import Row

BY_CHANCE = (
    "This transaction had to be replayed, and one of its statements gives another result each time."
)
WOULD_HAVE_WAITED = (
    'With transaction_mode "IMMEDIATE" in the database\'s OPTIONS, or inside '
    'raftdjango.transaction.transaction_mode("IMMEDIATE"), the other transaction would have waited, '
    "unless this one was idle for longer than OPTIONS['timeout']."
)
YIELDED = (
    'Though "IMMEDIATE", this transaction had yielded the write lock: it was idle for longer than '
    "OPTIONS['timeout'] or busy for longer than 30 s, or it waited for rows or for another database."
)
OUTAGE = (
    "This transaction was without the write lock for a while, because the leader or the raftnode was away or "
    'this process stood still. Otherwise the mode "IMMEDIATE" has the other transaction wait.'
)


def add_advice(
    conflict: TransactionConflict, mode: Mode, log_index: int, *, met_outage: bool
) -> None:
    """Add to the conflict of a replay why the transaction was without the write lock."""
    advice = YIELDED if mode.name == IMMEDIATE else WOULD_HAVE_WAITED
    advice = OUTAGE if met_outage else advice
    conflict.args = (f"{conflict} Nothing was written; run it again. {advice}",)
    conflict.log_index, conflict.stale_read = log_index, True


def event_of(mode: Mode, *, met_outage: bool) -> LockEvent.Event:
    """Return the event as which the raftnode counts the conflict of a replay."""
    if met_outage:
        return LockEvent.CONFLICT_OUTAGE
    events = {IMMEDIATE: LockEvent.CONFLICT_IMMEDIATE, DEFERRED: LockEvent.CONFLICT_DEFERRED}
    return events.get(mode.name or "", LockEvent.CONFLICT_NO_MODE)


def read_changed(table: str, key: Row) -> TransactionConflict:
    """Describe a query that gives other rows in the replay. Table and key may be unknown."""
    name = row_name(table, key)
    rows = f"Rows of {name}" if table and not key else name or "Rows"
    return TransactionConflict(
        f"{rows} that the transaction had read {'was' if key else 'were'} changed meanwhile by another one.",
        table=table,
        key=key,
    )


def write_changed(before: StatementAnswer, now: StatementAnswer) -> TransactionConflict:
    """Describe a write that succeeds, fails or counts otherwise in the replay than at first."""
    kind, _, message = now.error.partition(": ")
    if kind == "IntegrityError":
        return ConstraintConflict(
            f"Another transaction came first, and a constraint now forbids what this one wrote ({message})."
        )
    if now.error:
        return TransactionConflict(
            f"Another transaction came first, and a statement of this one now fails ({message})."
        )
    if before.error:
        return TransactionConflict("A statement failed because this transaction had read old data.")
    return TransactionConflict("Another transaction has changed rows that this one was to write.")


def key_taken(table: str) -> TransactionConflict:
    """Describe an automatic key that the project's code knows and another transaction has used."""
    return TransactionConflict(
        f"Another transaction has taken a key of {row_name(table, ())} that this one was told.",
        table=table,
    )


def too_long(limit_s: float) -> TransactionConflict:
    """Describe a transaction that cannot finish one more statement while it has the lock."""
    return TransactionConflict(
        f"This transaction needs the write lock for more than {limit_s:g} s while others wait. Nothing was "
        'written. Split it, or run it inside raftdjango.transaction.transaction_mode("IMMEDIATE").'
    )


def locked_here(waited_s: float) -> TransactionConflict:
    """Describe a transaction that another program keeps from writing to the local file."""
    return TransactionConflict(
        f"The database is locked: another process or connection has kept SQLite's own write lock on this "
        f"machine for {waited_s:g} s. Nothing was written; run it again."
    )


def broken_off(error: BaseException) -> TransactionConflict:
    """Describe a transaction that has met an error while it packed its journal."""
    what = f"The whole transaction was rolled back after an error in a large write ({error!r})"
    return _ended(what, error)


def rolled_back(error: sqlite3.Error | MemoryError) -> TransactionConflict:
    """Describe a transaction that SQLite has rolled back itself, as for ON CONFLICT ROLLBACK."""
    what = "SQLite has rolled back the whole transaction after an error in it"
    return _ended(f"{what} ({str(error) or 'out of memory'})", error)


def _ended(what: str, cause: BaseException) -> TransactionConflict:
    conflict = TransactionConflict(f"{what}, so nothing can follow in it. Nothing was written.")
    conflict.__cause__ = cause
    return conflict
