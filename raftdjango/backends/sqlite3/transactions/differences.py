"""Why a block is lost whose statement has another answer now: the conflict, with the row's name if it is known."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.applier.changes import Changes, folded
from raftdjango.backends.sqlite3.capture.triggers import STATEMENT
from raftdjango.backends.sqlite3.statements.classify import Kind
from raftdjango.backends.sqlite3.statements.facts import ANY_TABLE
from raftdjango.exceptions import ConstraintConflict, NotReplicable, TransactionConflict
from raftdjango.naming import row_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftdjango.backends.sqlite3.transactions.local import LocalTransaction
    from raftdjango.backends.sqlite3.transactions.script import (
        Answer,
        Protection,
        Result,
        Statement,
        Step,
    )
    from raftdjango.writeset import Row, Table

_STORED = frozenset({int, float, str, bytes})
BY_CHANCE = (
    "This transaction had to be replayed, and one of its statements gives another result each time it runs. "
    "Nothing was written; run it again."
)


def row_changed(step: Protection, digests: Sequence[bytes]) -> TransactionConflict:
    """Of rows that were read for update, one is different now."""
    pairs = zip(step.keys, step.digests, digests, strict=True)
    key = next(key for key, before, now in pairs if before != now)
    return TransactionConflict(
        "A row that the transaction had read with select_for_update() was changed "
        f"meanwhile: {row_name(step.table, key)}. Run it again.",
        table=step.table,
        key=key,
    )


def answer_changed(
    transaction: LocalTransaction, step: Step, again: Statement, now: Answer, *, seen_at: int
) -> TransactionConflict | None:
    """A statement says something else now; None if that is chance, since its tables are as they were."""
    if step.kind is Kind.READ:
        return _read_changed(transaction, step, again, now, seen_at)
    if transaction.block.applied_index == seen_at:
        if step.kind is Kind.PRAGMA:
            return None
        return TransactionConflict(BY_CHANCE)
    if step.answer.error:
        return TransactionConflict(
            "A constraint failed because this transaction had read old data. Nothing was written; run it again."
        )
    if now.error:
        return ConstraintConflict(
            "Another transaction came first, and a constraint now forbids what this one wrote "
            f"({now.error.partition(': ')[2]}). Nothing was written; run it again."
        )
    return TransactionConflict(
        "Rows that this transaction was to change or delete were changed meanwhile by another one. "
        "Nothing was written; run it again."
    )


def _read_changed(
    transaction: LocalTransaction, step: Step, again: Statement, now: Answer, seen_at: int
) -> TransactionConflict | None:
    capture = transaction.capture
    read = transaction.facts.of(again.driver_sql(), step.params or (), keep=False).read
    if ANY_TABLE not in read and not step.answer.error:
        changes = Changes(transaction.connection.cursor())
        by_others = any(changes.last(table) > seen_at for table in read)
        if not by_others and not _has_written(transaction, read):
            return None
        if changes.last(ANY_TABLE) <= seen_at:
            return TransactionConflict(BY_CHANCE)
    if (contended := transaction.write_lock.contended) is not None:
        contended.note(step.sql)
    table = ""
    key: Row = ()
    if len(read) == 1 and ANY_TABLE not in read:
        (table,) = read
        try:
            columns = [column[0] for column in again.cursor.description or ()]
            key = _changed_key(capture.spec(table).table, columns, step.answer.result, now.result)
        except NotReplicable:
            pass  # A view, or what has no key.
    name = row_name(table, key)
    rows = f"Rows of {name}" if table and not key else name or "Rows"
    return TransactionConflict(
        f"{rows} that the transaction had read {'was' if key else 'were'} changed meanwhile by "
        "another one. Run it again.",
        table=table,
        key=key,
    )


def _has_written(transaction: LocalTransaction, tables: Iterable[str]) -> bool:
    """Whether the block has changed one of them itself: perhaps by what others changed, or by chance."""
    capture = transaction.capture
    written = {(op, number) for number, op, _ in capture.entries()}
    if any(op == STATEMENT for op, _ in written):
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
    if any(columns.count(name) != 1 for name in names):
        return ()
    places = [columns.index(name) for name in names]
    changed = [row for row in before.rows if row not in now.rows]
    changed += [row for row in now.rows if row not in before.rows]
    keys = {tuple(row[place] for place in places) for row in changed}
    if len(keys) != 1:
        return ()
    (key,) = keys
    return key if all(type(value) in _STORED for value in key) else ()
