"""Convert journal rows to write-set operations, preserving their order.

Operations are never compacted or reordered, because a different order could violate a constraint,
for example when two rows swap unique values. The only exception is in `self_references.py`.
"""

from __future__ import annotations

import datetime as dt
import os
from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture import negative_zeros
from raftdjango.backends.sqlite3.capture.self_references import merge_self_updates
from raftdjango.backends.sqlite3.capture.triggers import (
    ASSIGNED,
    DELETED,
    INSERTED,
    NEW,
    OLD,
    REPLACING,
    STATEMENT,
    UPDATE_BEGINS,
)
from raftdjango.exceptions import NotReplicable
from raftdjango.formats.entries import (
    ChangeWhere,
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
from raftdjango.formats.entries.packed import PackedOperations
from raftdjango.formats.entries.row_statements import row_statement
from raftdjango.formats.sql.raw_text import RawText

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.capture.triggers import Capture, Journal, JournalRow

    _GatheredRow = tuple[int | None, str, Row | list[int]]

_CHANGE_OPS = frozenset({INSERTED, NEW, DELETED})
"""The kinds of journal rows that complete a row change and therefore produce an operation."""


def operations(journal: Journal) -> Iterator[Operation]:
    """Yield the operations for the journal rows that have not been packed."""
    old: Row = ()
    assigned_positions: Row = ()
    conflict_clause: str | None = None
    rows = gather_assigned_columns(journal.rows, journal.specs)
    for spec_number, op, values in merge_self_updates(rows, journal.specs):
        if op == STATEMENT:
            yield _decode_statement(values)
            continue
        assert spec_number is not None
        spec = journal.specs[spec_number]
        row = values[: len(spec.table.columns)]
        if op in _CHANGE_OPS:
            change = _row_change(spec, op, old, row, assigned_positions)
            has_special_value = journal.needs_sql and _needs_sql(spec, op, old, row)
            yield _as_sql_if_needed(change, conflict_clause, has_special_value=has_special_value)
            old = ()
            conflict_clause = None
        elif op == OLD:
            old = row
        elif op == ASSIGNED:
            assigned_positions = values
        elif op == REPLACING:
            conflict_clause = str(values[0])


def _decode_statement(values: Row) -> Statement:
    sql, parameters, seed, now = values[:4]
    assert isinstance(parameters, bytes) and isinstance(seed, bytes)
    return Statement(str(sql), unpack_row(parameters), Pins(seed, str(now)))


def _row_change(
    spec: TableSpec, op: str, old: Row, row: Row, assigned_positions: Row
) -> Insert | Update | Delete:
    table = spec.table
    if op == DELETED:
        return Delete(table, _require_key(table, row), row_digest(row))
    if negative_zeros.STORES_SIGN:
        row = negative_zeros.remove(spec, row)
    if op == INSERTED:
        _require_key(table, row)
        return Insert(table, row)
    return _build_update(spec, old, row, assigned_positions)


def _needs_sql(spec: TableSpec, op: str, old: Row, row: Row) -> bool:
    """Return whether a change has text that is not valid UTF-8, or has no certain before-image."""
    before = row if op == DELETED else old
    return RawText in map(type, old + row) or bool(before and negative_zeros.find(spec, before))


def _as_sql_if_needed(
    change: Insert | Update | Delete, conflict_clause: str | None, *, has_special_value: bool
) -> Operation:
    """Convert the change to SQL if it may replace rows, or if one of its values requires SQL."""
    if conflict_clause is not None or has_special_value:
        return row_statement(change, conflict_clause or "", new_pins())
    return change


def changed_rows(capture: Capture, after: int = 0) -> list[LockedRow]:
    """Return the rows that were updated or deleted after journal position `after`.

    If a large statement caused the journal to be packed, the result may also include rows that
    were changed shortly before that statement.
    """
    journal = capture.read(after)
    packed = PackedOperations([rows.part for rows in journal.packed], journal.positions)
    packed_changes = [
        LockedRow(operation.table.name, operation.key)
        for operation in packed
        if isinstance(operation, Update | Delete)
    ]
    return packed_changes + _unpacked_changed_rows(journal)


def count_uncaptured_rows(capture: Capture) -> int:
    """Return the number of updated or deleted rows that are missing from `changed_rows()`."""
    journal = capture.read()
    parts = [rows.part for rows in journal.packed if ChangeWhere in rows.part.kinds]
    return sum(
        operation.expected_rows or 0
        for operation in PackedOperations(parts, journal.positions)
        if type(operation) is ChangeWhere
    )


def _unpacked_changed_rows(journal: Journal) -> list[LockedRow]:
    changed = []
    for spec_number, op, values in journal.rows:
        if op not in {OLD, DELETED}:
            continue
        assert spec_number is not None
        table = journal.specs[spec_number].table
        key = table.key_of(values)
        if RawText not in map(type, key):
            changed.append(LockedRow(table.name, key))
    return changed


def _build_update(spec: TableSpec, old: Row, new: Row, assigned_positions: Row) -> Update:
    """Return an `Update` that fires the same triggers on every node as the original update did.

    If an `Update` contains no changes, the applier only checks the row's before-image.
    """
    table = spec.table
    changes = changes_between(old, new)
    _require_key(table, new)
    if spec.update_of is not None:
        positions = {position for position, _ in changes}
        if negative_zeros.STORES_SIGN:
            # Removing the sign from a column that was not assigned must not fire its triggers.
            zeros = [position for position in negative_zeros.find(spec, old) if new[position] == 0]
            positions -= spec.update_of.intersection(zeros)
        positions |= spec.update_of.intersection(assigned_positions)
        if not positions:
            # Assign a column that appears in no `UPDATE OF` clause, so that only triggers without a
            # column list fire.
            candidates = (*table.key, *range(len(new)))
            unlisted = [position for position in candidates if position not in spec.update_of]
            positions = set(unlisted[:1])
        changes = tuple((position, new[position]) for position in sorted(positions))
    return Update(table, _require_key(table, old), row_digest(old), changes)


def changes_between(old: Row, new: Row) -> tuple[tuple[int, Value], ...]:
    """Return the position and new value of each column whose stored value has changed."""
    changes = []
    for position, value in enumerate(new):
        before = old[position]
        # SQLite distinguishes 1 from 1.0, and -0.0 from 0.0.
        if before is not value and (
            before != value
            or type(before) is not type(value)
            or (not value and repr(before) != repr(value))
        ):
            changes.append((position, value))
    return tuple(changes)


def _require_key(table: Table, row: Row) -> Row:
    """Return the row's primary key. Raise `NotReplicable` if the key contains NULL."""
    key = table.key_of(row)
    if None in key:
        raise NotReplicable(
            f'A row of the table "{table.name}" cannot be replicated, because it has NULL in its '
            "primary key. Provide a value for every primary key column."
        )
    return key


def new_pins() -> Pins:
    """Return a new random seed and the current time, for a statement that is replicated as SQL."""
    now = dt.datetime.now(dt.UTC).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]
    return Pins(os.urandom(16), now)


def gather_assigned_columns(
    rows: Sequence[JournalRow], specs: Mapping[int, TableSpec]
) -> Sequence[JournalRow]:
    """Return the journal with each update preceded by an `ASSIGNED` row that lists its columns.

    SQLite fires all capture triggers for a row together, but in an undefined order. The `ASSIGNED`
    records of an update can therefore appear before or after its old and new row images. They all
    appear before the next `UPDATE_BEGINS` record.
    """
    if not any(spec.database_has_triggers for spec in specs.values()):
        return rows
    return [(spec_number, op, tuple(values)) for spec_number, op, values in _gather(rows, specs)]


def _gather(rows: Sequence[JournalRow], specs: Mapping[int, TableSpec]) -> list[_GatheredRow]:
    gathered_rows: list[_GatheredRow] = []
    assigned_by_row: defaultdict[tuple[int, Row], list[int]] = defaultdict(list)
    pending_replaces: Counter[tuple[int, Row]] = Counter()
    for spec_number, op, values in rows:
        if not spec_number:
            gathered_rows.append((spec_number, op, values))
            continue
        table = specs[spec_number].table
        row_id = (spec_number, table.key_of(values))
        if op == UPDATE_BEGINS:
            assigned_by_row = defaultdict(list)
        elif op == UPDATE_BEGINS + REPLACING:
            pending_replaces[row_id] += 1
        elif op.startswith(ASSIGNED):
            assigned_by_row[row_id].append(int(op[1:]))
        elif op == DELETED and pending_replaces[row_id]:
            raise NotReplicable(
                f'An update of the table "{table.name}" cannot be replicated. It replaces a '
                "conflicting row, and deleting that row also deletes the row being updated. "
                "Delete the conflicting row first."
            )
        elif op == OLD:
            if pending_replaces[row_id] > 0:
                pending_replaces[row_id] -= 1
            # The list is not copied, because later `ASSIGNED` records may still extend it.
            gathered_rows.append((spec_number, ASSIGNED, assigned_by_row[row_id]))
            gathered_rows.append((spec_number, op, values))
        else:
            gathered_rows.append((spec_number, op, values))
    return gathered_rows
