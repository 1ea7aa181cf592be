"""A replay executes a transaction's statements again, and compares their answers with those that its code got.

The conflicts that a transaction can raise are worded here too, with the name of the row if it is known.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture.tables import quote
from raftdjango.backends.sqlite3.capture.triggers import STATEMENT
from raftdjango.backends.sqlite3.commit import SCHEMA_CHANGED
from raftdjango.backends.sqlite3.history import Statement
from raftdjango.backends.sqlite3.iterator import ComparingCursor
from raftdjango.backends.sqlite3.local_transaction import Interrupted
from raftdjango.backends.sqlite3.modes import IMMEDIATE
from raftdjango.exceptions import (
    ConstraintConflict,
    NotReplicable,
    ReplicationError,
    TransactionConflict,
)
from raftdjango.row_names import row_name
from raftdjango.sql.classify import WRITES, Kind
from raftdjango.sql.explain import ANY_TABLE, tables_read
from raftdjango.system_tables.changes import Changes, folded

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftdjango.backends.sqlite3.capture.triggers import Capture
    from raftdjango.backends.sqlite3.history import Answer, Result, Step
    from raftdjango.backends.sqlite3.local_transaction import Snapshot
    from raftdjango.backends.sqlite3.transaction import Transaction
    from raftdjango.entries import Row, Table

_STORED = frozenset({int, float, str, bytes})
BY_CHANCE = (
    "This transaction had to be replayed, and one of its statements gives another result each time."
)
WOULD_HAVE_WAITED = (
    'With transaction_mode "IMMEDIATE" in the database\'s OPTIONS, or inside '
    'raftdjango.transaction.transaction_mode("IMMEDIATE"), the other transaction would have waited.'
)
YIELDED = (
    'Though "IMMEDIATE", this transaction had yielded the write lock: it was idle for longer than '
    "OPTIONS['timeout'] or busy for longer than 30 s, or it waited for rows or for another database."
)
OUTAGE = (
    "This transaction was without the write lock for a while, because the leader or the raftnode was away or "
    'this process stood still. Otherwise the mode "IMMEDIATE" has the other transaction wait.'
)


def replay(
    transaction: Transaction, snapshot: Snapshot, *, keys_taken_in: str | None
) -> TransactionConflict | None:
    """Execute the script in the new local transaction; return the conflict if the code would be told something else."""
    block = transaction.block
    if block.script.complete:
        block.savepoints.clear()  # The replay opens them again.
    if not block.script.count:
        return None
    conflict = (
        _key_taken(keys_taken_in) if keys_taken_in else _first_difference(transaction, snapshot)
    )
    if conflict is not None:
        advice = YIELDED if block.mode.name == IMMEDIATE else WOULD_HAVE_WAITED
        advice = OUTAGE if block.met_outage else advice
        conflict.args = (f"{conflict} Nothing was written; run it again. {advice}",)
        conflict.log_index, conflict.stale_read = snapshot.index, True
    return conflict


def _first_difference(transaction: Transaction, snapshot: Snapshot) -> TransactionConflict | None:
    block, capture = transaction.block, transaction.local.capture
    seen = block.snapshot.index
    if snapshot.schema_version != block.snapshot.schema_version:
        if block.changes_schema:  # To rebuild a table is to drop the columns that were added since.
            return TransactionConflict(SCHEMA_CHANGED)
        seen = -1  # With the old schema it is forgotten which tables were changed.
    is_newer = (
        seen != snapshot.index and Changes(capture.connection.cursor()).last(ANY_TABLE) > seen
    )
    if not block.script.complete:
        if is_newer or block.writes:
            return TransactionConflict(
                "This transaction has too many statements for a replay: split it."
            )
        for name in block.savepoints:  # Its queries need no replay.
            capture.connection.execute(f"SAVEPOINT {quote(name)}")
    has_written = False
    for step in block.script.steps:
        if transaction.lock.hold is not None and transaction.lock.hold.must_yield():
            raise Interrupted
        has_written |= step.kind in WRITES
        is_sure = step.kind is Kind.READ and not (is_newer or has_written)
        if not is_sure and (conflict := _repeat(transaction, step, seen, is_newer=is_newer)):
            return conflict
    return None


def _repeat(
    transaction: Transaction, step: Step, seen: int, *, is_newer: bool
) -> TransactionConflict | None:
    """Execute a statement again.  `is_newer` says whether others have written after the entry `seen`."""
    with closing(transaction.replication.wrapper.replicated_cursor(ComparingCursor)) as cursor:
        again = Statement(
            cursor, step.sql, step.params, many=step.many, as_statement=step.as_statement
        )
        try:
            transaction.perform(again)
            now = again.answer()
        except (ReplicationError, Interrupted):
            raise
        except Exception as error:
            if not isinstance(error, sqlite3.Error) and not step.answer.error:
                raise  # A signal handler's, which says nothing of the database.
            now = again.answer(error)
        if step.answer.holds(now):
            step.answer.count, step.answer.key = now.count, now.key  # Its code may ask later.
            return None
        if step.kind is Kind.READ and not (now.error or step.answer.error):
            return _read_changed(transaction.local.capture, step, again, now, seen)
    if is_newer or now.error != step.answer.error:
        return _write_changed(step.answer, now)
    return None if step.kind is Kind.PRAGMA else TransactionConflict(BY_CHANCE)


def _write_changed(before: Answer, now: Answer) -> TransactionConflict:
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


def _key_taken(table: str) -> TransactionConflict:
    return TransactionConflict(
        f"Another transaction has taken a key of {row_name(table, ())} that this one was told.",
        table=table,
    )


def _read_changed(
    capture: Capture, step: Step, again: Statement, now: Answer, seen: int
) -> TransactionConflict | None:
    """A query gives other rows now.  If its tables are as they were, that is time or chance, and no conflict."""
    read = tables_read(capture, again.driver_sql(), step.params or ())
    changes = Changes(capture.connection.cursor())
    by_others = any(changes.last(table) > seen for table in read) or seen < 0
    if not by_others and not _has_written(capture, read):
        return None
    if changes.last(ANY_TABLE) <= seen:
        return TransactionConflict(BY_CHANCE)
    table = next(iter(read)) if len(read) == 1 else ""
    key: Row = ()
    if table:
        try:
            columns = [column[0] for column in again.cursor.description or ()]
            key = _changed_key(capture.spec(table).table, columns, step.answer.result, now.result)
        except NotReplicable:
            pass  # A view, or a table without a key.
    name = row_name(table, key)
    rows = f"Rows of {name}" if table and not key else name or "Rows"
    return TransactionConflict(
        f"{rows} that the transaction had read {'was' if key else 'were'} changed meanwhile by another one.",
        table=table,
        key=key,
    )


def _has_written(capture: Capture, tables: Iterable[str]) -> bool:
    """Whether the transaction has changed one of the tables itself: perhaps by what others changed, or by chance."""
    written = {(op, number) for number, op, _ in capture.entries()}
    if any(op == STATEMENT for op, _ in written) or (written and ANY_TABLE in tables):
        return True
    names = {folded(capture.specs[number].name) for _, number in written if number is not None}
    return not names.isdisjoint(map(folded, tables))


def _changed_key(
    table: Table, columns: Sequence[str], before: Result | None, now: Result | None
) -> Row:
    """The key of the only row that two results differ in; empty where there is no telling."""
    names = [table.columns[place] for place in table.key]
    if before is None or now is None or before.rows is None or now.rows is None:
        return ()
    if any(name not in columns for name in names):
        return ()
    places = [columns.index(name) for name in names]
    changed = [row for row in before.rows if row not in now.rows]
    changed += [row for row in now.rows if row not in before.rows]
    keys = {tuple(row[place] for place in places) for row in changed}
    if len(keys) != 1:
        return ()
    (key,) = keys
    return key if all(type(value) in _STORED for value in key) else ()


def too_long(limit_s: float) -> TransactionConflict:
    """The conflict of a transaction that cannot finish one more statement in the time that it may keep the lock."""
    return TransactionConflict(
        f"This transaction needs the write lock for more than {limit_s:g} s while others wait. Nothing was "
        'written. Split it, or run it inside raftdjango.transaction.transaction_mode("IMMEDIATE").'
    )


def locked_here(waited_s: float) -> TransactionConflict:
    """The conflict of a transaction that another program keeps from writing to the local file."""
    return TransactionConflict(
        f"The database is locked: another process or connection has kept SQLite's own write lock on this "
        f"machine for {waited_s:g} s. Nothing was written; run it again."
    )


def rolled_back(error: sqlite3.Error) -> TransactionConflict:
    """The conflict of a transaction that SQLite has rolled back by itself, as ON CONFLICT ROLLBACK asks it to."""
    conflict = TransactionConflict(
        f"SQLite has rolled back the whole transaction after an error in it ({error}), so nothing can follow in "
        "it. Nothing was written."
    )
    conflict.__cause__ = error
    return conflict
