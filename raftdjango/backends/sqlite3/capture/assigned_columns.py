"""Works out which columns each UPDATE in the journal has assigned, for `UPDATE OF` triggers.

SQLite fires the capture triggers of one row together, but in no defined order. So a row's
`ASSIGNED` notes may come before or after its images. The next `UPDATE_BEGINS` ends them.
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
    from raftdjango.entries import Row


def gather_assigned_columns(
    rows: Sequence[JournalRow], specs: Mapping[int, TableSpec]
) -> Sequence[JournalRow]:
    """Return the rows with one `ASSIGNED` row before each update, which lists its columns."""
    if not any(spec.database_has_triggers for spec in specs.values()):
        return rows
    found: list[tuple[int | None, str, Row | list[int]]] = []
    assigned: defaultdict[tuple[int, Row], list[int]] = defaultdict(list)
    replacing: Counter[tuple[int, Row]] = Counter()
    for number, op, values in rows:
        if not number:
            found.append((number, op, values))
            continue
        table = specs[number].table
        row = number, table.key_of(values)
        if op == UPDATE_BEGINS:
            assigned = defaultdict(list)
        elif op == UPDATE_BEGINS + REPLACING:
            replacing[row] += 1
        elif op.startswith(ASSIGNED):
            assigned[row].append(int(op[1:]))
        elif op == DELETED and replacing[row]:
            raise NotReplicable(
                f'Not replicable: an update of "{table.name}" replaces a '
                "row whose deletion deletes the "
                "updated row itself. Delete the row in its way first."
            )
        else:
            if op == OLD:
                replacing[row] -= replacing[row] > 0
                found.append((number, ASSIGNED, assigned[row]))
            found.append((number, op, values))
    return [(number, op, tuple(values)) for number, op, values in found]
