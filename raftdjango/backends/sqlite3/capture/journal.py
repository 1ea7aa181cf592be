"""From the journal's rows to a write-set's operations, in the order in which things happened.

Nothing is compacted or reordered: each step was legal in the order captured, and no other order need
be (unique values that swap places, for one).  What foreign keys do to a row that is just being changed
is the exception: see `own_actions`.
"""

from __future__ import annotations

import datetime as dt
import os
from typing import TYPE_CHECKING

from django.db import IntegrityError

from raftdjango.backends.sqlite3.capture.own_actions import in_order
from raftdjango.backends.sqlite3.capture.triggers import (
    ASSIGNED,
    DELETED,
    INSERTED,
    NEW,
    OLD,
    REPLACING,
    STATEMENT,
)
from raftdjango.backends.sqlite3.capture.update_notes import gathered
from raftdjango.entries import (
    Delete,
    Insert,
    LockedRow,
    Operation,
    Pins,
    Row,
    Statement,
    Table,
    Update,
    Value,
    pack_row,
    row_digest,
    unpack_row,
)
from raftdjango.exceptions import NotReplicable
from raftdjango.sql.raw_text import RawText
from raftdjango.sql.row_statements import row_statement

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Sequence

    from raftdjango.backends.sqlite3.capture.tables import TableSpec
    from raftdjango.backends.sqlite3.capture.triggers import Capture, Journal


def statement_of(values: Row) -> Statement:
    """What travels as a statement, from its row."""
    sql, parameters, seed, now = values[:4]
    return Statement(str(sql), unpack_row(_bytes(parameters)), Pins(_bytes(seed), str(now)))


def operations(journal: Journal) -> Iterator[Operation]:
    """All that the journal holds."""
    if journal.keys_hold is False:
        raise IntegrityError("FOREIGN KEY constraint failed")
    old: Row = ()
    assigned: Row = ()
    conflict: str | None = None
    change: Insert | Update | Delete
    for number, op, values in in_order(gathered(journal.entries, journal.specs), journal.specs):
        if op == STATEMENT:
            yield statement_of(values)
            continue
        assert number is not None
        table = journal.specs[number].table
        row = values[: len(table.columns)]
        if op == INSERTED:
            _key(table, row)
            change = Insert(table, row)
        elif op == NEW:
            change = _update(journal.specs[number], old, row, assigned)
        elif op == DELETED:
            change = Delete(table, _key(table, row), row_digest(row))
        else:
            old = row if op == OLD else old
            assigned = values if op == ASSIGNED else assigned
            conflict = str(values[0]) if op == REPLACING else conflict
            continue
        if conflict is not None or (journal.has_raw_text and RawText in map(type, old + row)):
            yield row_statement(change, conflict or "", new_pins())
        else:
            yield change
        old, conflict = (), None


def changed_rows(capture: Capture, after: int, tables: Container[str]) -> list[LockedRow]:
    """The rows of these tables that were updated or deleted after so many entries of the journal."""
    return [
        LockedRow(table.name, (), table.key_of(values))
        for number, op, values in capture.entries(after)
        if op in {OLD, DELETED} and (table := capture.specs[number or 0].table).name in tables
        if RawText not in map(type, table.key_of(values))
    ]


def _update(spec: TableSpec, old: Row, new: Row, assigned: Row) -> Update:
    """An update that fires the same triggers on the nodes as here.  With no changes it is a validated read."""
    table, changes = spec.table, changes_between(old, new)
    _key(table, new)
    if spec.watched is not None:
        places = {place for place, _ in changes} | spec.watched.intersection(assigned)
        unwatched = [at for at in (*table.key, *range(len(new))) if at not in spec.watched]
        changes = tuple((place, new[place]) for place in sorted(places) or unwatched[:1])
    return Update(table, _key(table, old), row_digest(old), changes)


def changes_between(old: Row, new: Row) -> tuple[tuple[int, Value], ...]:
    """By place, the values that are stored otherwise in the new row."""
    return tuple(
        (position, value)
        for position, (before, value) in enumerate(zip(old, new, strict=True))
        # SQLite tells 1 from 1.0, and -0.0 from 0.0.
        if type(before) is not type(value)
        or before != value
        or (value == 0 and repr(before) != repr(value))
    )


def _key(table: Table, row: Row) -> Row:
    key = table.key_of(row)
    if None in key:
        raise NotReplicable(
            f'Not replicable: a row of "{table.name}" has NULL in its primary key, so that nothing '
            "names it. Give the key a value."
        )
    return key


def _bytes(value: Value) -> bytes:
    assert isinstance(value, bytes)
    return value


def new_pins() -> Pins:
    """What `random()` and `'now'` shall mean in a statement."""
    now = dt.datetime.now(dt.UTC).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]
    return Pins(os.urandom(16), now)


def note_statement(capture: Capture, sql: str, parameters: Sequence[Value], pins: Pins) -> None:
    """Put a statement into the journal."""
    capture.note(STATEMENT, 0, (sql, pack_row(parameters), pins.random_seed, pins.now))
