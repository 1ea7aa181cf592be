"""Reads what the journal says of an update beside its two images, and puts it ahead of them.

SQLite fires the capture triggers of one row together, but in no certain order.  So a row's `ASSIGNED` notes stand
before or behind its images.  The `BEGUN` of the next update ends them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture.triggers import ASSIGNED, BEGUN, DELETED, OLD, REPLACING
from raftdjango.exceptions import NotReplicable

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftdjango.backends.sqlite3.capture.own_actions import JournalRow
    from raftdjango.backends.sqlite3.capture.tables import TableSpec
    from raftdjango.entries import Row


def gathered(rows: Sequence[JournalRow], specs: Mapping[int, TableSpec]) -> Sequence[JournalRow]:
    """The rows, with one `ASSIGNED` ahead of each update whose values are the places of its columns."""
    if not any(spec.amid_triggers for spec in specs.values()):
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
        if op == BEGUN:
            assigned = defaultdict(list)
        elif op == BEGUN + REPLACING:
            replacing[row] += 1
        elif op.startswith(ASSIGNED):
            assigned[row].append(int(op[1:]))
        elif op == DELETED and replacing[row]:
            raise NotReplicable(
                f'Not replicable: an update of "{table.name}" replaces a row whose deletion deletes the '
                "updated row itself. Delete the row in its way first."
            )
        else:
            if op == OLD:
                replacing[row] -= replacing[row] > 0
                found.append((number, ASSIGNED, assigned[row]))
            found.append((number, op, values))
    return [(number, op, tuple(values)) for number, op, values in found]
