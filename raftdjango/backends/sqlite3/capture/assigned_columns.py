"""Determine which columns each UPDATE in the journal assigned, for `UPDATE OF` triggers.

SQLite fires all capture triggers for a row together, but in an undefined order. The `ASSIGNED`
records of an update can therefore appear before or after its old and new row images. They all
appear before the next `UPDATE_BEGINS` record.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture.triggers import (
    ASSIGNED,
    DELETED,
    OLD,
    REPLACING,
    UPDATE_BEGINS,
)
from raftdjango.exceptions import NotReplicable

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.capture.triggers import JournalRow
    from raftdjango.formats.entries import Row

    _GatheredRow = tuple[int | None, str, Row | list[int]]


def gather_assigned_columns(
    rows: Sequence[JournalRow], specs: Mapping[int, TableSpec]
) -> Sequence[JournalRow]:
    """Return the journal with each update preceded by an `ASSIGNED` row that lists its columns."""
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
