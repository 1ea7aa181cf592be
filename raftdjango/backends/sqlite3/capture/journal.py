"""Turns the rows of the journal into the operations of a write-set, in their original order.

Nothing is compacted or reordered, because another order may violate a constraint, as when two rows
swap unique values. `self_references.py` makes the only exception.
"""

from __future__ import annotations

import datetime as dt
import os
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture.assigned_columns import gather_assigned_columns
from raftdjango.backends.sqlite3.capture.self_references import merge_self_updates
from raftdjango.backends.sqlite3.capture.triggers import (
    ASSIGNED,
    DELETED,
    INSERTED,
    NEW,
    OLD,
    REPLACING,
    STATEMENT,
)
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
    row_digest,
    unpack_row,
)
from raftdjango.entries.packed import PackedOperations
from raftdjango.entries.row_statements import row_statement
from raftdjango.exceptions import NotReplicable
from raftdjango.sql.raw_text import RawText

if TYPE_CHECKING:
    from collections.abc import Container, Iterator

    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.capture.triggers import Capture, Journal


def operations(journal: Journal) -> Iterator[Operation]:
    """Yield the operations of the journal's rows that are not packed."""
    old: Row = ()
    assigned: Row = ()
    conflict: str | None = None
    change: Insert | Update | Delete
    rows = gather_assigned_columns(journal.entries, journal.specs)
    for number, op, values in merge_self_updates(rows, journal.specs):
        if op == STATEMENT:
            sql, parameters, seed, now = values[:4]
            assert isinstance(parameters, bytes) and isinstance(seed, bytes)
            yield Statement(str(sql), unpack_row(parameters), Pins(seed, str(now)))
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
    """Return the rows of these tables that were updated or deleted after journal row `after`.

    After a large statement, the result may also have rows that were changed just before it.
    """
    journal = capture.read(after)
    packed = PackedOperations([each.part for each in journal.packed], journal.positions)
    return [
        LockedRow(each.table.name, each.key)
        for each in packed
        if isinstance(each, Update | Delete) and each.table.name in tables
    ] + [
        LockedRow(table.name, table.key_of(values))
        for number, op, values in journal.entries
        if op in {OLD, DELETED} and (table := capture.specs[number or 0].table).name in tables
        if RawText not in map(type, table.key_of(values))
    ]


def _update(spec: TableSpec, old: Row, new: Row, assigned: Row) -> Update:
    """Return an `Update` that fires the same triggers on the nodes as it did in the worker.

    An `Update` without changes only has the row's before-image checked.
    """
    table, changes = spec.table, changes_between(old, new)
    _key(table, new)
    if spec.update_of is not None:
        positions = {at for at, _ in changes} | spec.update_of.intersection(assigned)
        others = [at for at in (*table.key, *range(len(new))) if at not in spec.update_of]
        changes = tuple((at, new[at]) for at in sorted(positions) or others[:1])
    return Update(table, _key(table, old), row_digest(old), changes)


def changes_between(old: Row, new: Row) -> tuple[tuple[int, Value], ...]:
    """Return the position and new value of each column whose stored value differs."""
    return tuple(
        (position, value)
        for position, (before, value) in enumerate(zip(old, new, strict=True))
        # SQLite distinguishes 1 from 1.0, and -0.0 from 0.0.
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


def new_pins() -> Pins:
    """Return fresh values for `random()` and `'now'` in a replicated statement."""
    now = dt.datetime.now(dt.UTC).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]
    return Pins(os.urandom(16), now)
