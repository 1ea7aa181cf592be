"""Keep the sign of -0.0 out of numeric columns, because only SQLite 3.55 and later store it.

Nodes with different versions would otherwise store different rows, and disagree about the
before-image of the row's next change. A captured row is therefore sent with 0.0 instead.

An old row image can still contain -0.0. Either the transaction has written that value, so the nodes
have 0.0, or the database already had it. No before-image matches both, so such a change is sent as
SQL, which needs none.
"""

from __future__ import annotations

import math
import sqlite3
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.capture.triggers import JournalRow
    from raftdjango.formats.entries import Row

STORES_SIGN = sqlite3.sqlite_version_info >= (3, 55)


def find(spec: TableSpec, row: Row) -> list[int]:
    """Return the positions of the numeric columns that contain -0.0."""
    return [
        position
        for position in spec.numeric
        if type(value := row[position]) is float and not value and math.copysign(1, value) < 0
    ]


def occur_in(rows: Iterable[JournalRow], specs: Mapping[int, TableSpec], ops: set[str]) -> bool:
    """Return whether a journal row of one of these kinds has -0.0 in a numeric column."""
    return STORES_SIGN and any(
        find(specs[spec_number], values)
        for spec_number, op, values in rows
        if spec_number and op in ops
    )


def remove(spec: TableSpec, row: Row) -> Row:
    """Return the row with 0.0 instead of -0.0 in its numeric columns."""
    if positions := find(spec, row):
        return tuple(0.0 if position in positions else value for position, value in enumerate(row))
    return row


def remove_from_column(spec: TableSpec, position: int, values: Row) -> Row:
    """Return the values of one column, with 0.0 instead of -0.0 if the column is numeric."""
    if STORES_SIGN and position in spec.numeric:
        return tuple(value + 0.0 if type(value) is float else value for value in values)
    return values
