"""Read the system tables that store subscriptions and recorded row changes.

The changes are written by `node/applier/change_recorder.py` and deleted by
`node/applier/subscriptions.py`.
"""

from __future__ import annotations

from contextlib import closing
from enum import IntEnum
from typing import TYPE_CHECKING, NamedTuple, cast

from raftdjango.formats.entries.rows import COLUMNS_MAX, unpack_rows
from raftdjango.formats.sql.schema import fetch_all, fold_case, has_table
from raftdjango.formats.system_tables.schema import EVENT, SUBSCRIPTION

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.formats.entries import Row

    Parent = tuple[str, str, str]
    """An item of `Subscribe.parents`."""

# Changing these values requires a new format version, because nodes that use different values
# would diverge.
LEASE_MS = 7 * 24 * 3_600_000
"""Lifetime of a subscription, measured from its last `Subscribe` entry."""
RETENTION_MS = 600_000
"""How long row changes are retained for watchers."""
WATCHERS = ""
"""The reader name that represents all watchers of a table. Other readers are task names."""


class Action(IntEnum):
    """The kind of change that an entry made to a row. The values are part of the stored format."""

    RESET = 0
    """Any row of the table may have changed. A change of this kind has no key."""
    INSERT = 1
    DELETE = 2
    UPDATE = 3


class Position(NamedTuple):
    """The position of a change in a table's change history."""

    log_index: int
    number: int = 0
    """The number of earlier changes that the same entry made to the table."""


class RowChange(NamedTuple):
    """A recorded change to a row."""

    position: Position
    action: Action
    key: Row


class Subscription(NamedTuple):
    """A row of the `raftdjango_subscription` table."""

    table: str
    reader: str
    packed_parents: bytes
    until_ms: int
    """The cluster time at which the subscription expires, or 0 if it has already expired."""
    log_index: int
    number: int

    @property
    def parents(self) -> tuple[Parent, ...]:
        """The parent tables named by any `Subscribe` command for this subscription."""
        return cast("tuple[Parent, ...]", unpack_rows(self.packed_parents, 3))

    @property
    def position(self) -> Position:
        """The position from which changes are retained.

        If the reader is a task, this is the position of the first change that has not been sent.
        """
        return Position(self.log_index, self.number)

    def covers(self, parents: tuple[Parent, ...]) -> bool:
        """Return whether the subscription is active and includes the given parent tables."""
        return bool(self.until_ms) and set(parents) <= set(self.parents)


def read_subscriptions(connection: sqlite3.Connection) -> list[Subscription]:
    """Return all subscriptions, including expired subscriptions, sorted by table and reader."""
    if not has_table(connection, SUBSCRIPTION):
        return []
    sql = f"SELECT * FROM main.{SUBSCRIPTION} ORDER BY table_name, reader"
    return list(map(Subscription._make, fetch_all(connection, sql)))


def find_subscription(
    connection: sqlite3.Connection, table: str, reader: str
) -> Subscription | None:
    """Return a reader's subscription to a table (even if expired), or None if there is none."""
    if not has_table(connection, SUBSCRIPTION):
        return None
    sql = f"SELECT * FROM main.{SUBSCRIPTION} WHERE table_name = ? AND reader = ?"
    rows = fetch_all(connection, sql, (fold_case(table), reader))
    return Subscription._make(rows[0]) if rows else None


def last_changed(connection: sqlite3.Connection, table: str) -> int:
    """Return the log index of the table's latest retained change, or 0 if there is none."""
    sql = f"SELECT max(log_index) FROM main.{EVENT} WHERE table_name = ?"
    return fetch_all(connection, sql, (fold_case(table),))[0][0] or 0


def read_changes(
    connection: sqlite3.Connection, table: str, start: Position, count: int
) -> tuple[list[RowChange], Position]:
    """Return up to `count` changes beginning at `start`, and the position at which to resume."""
    sql = (
        f"SELECT log_index, last, changes FROM main.{EVENT}"
        " WHERE table_name = ? AND (log_index, last) >= (?, ?) ORDER BY log_index, last"
    )
    changes: list[RowChange] = []
    with closing(connection.execute(sql, (fold_case(table), *start))) as cursor:
        cursor.row_factory = None
        for index, last_number, packed_changes in cursor:
            rows = unpack_rows(packed_changes, COLUMNS_MAX)
            for number, row in enumerate(rows, last_number + 1 - len(rows)):
                position = Position(index, number)
                if position < start:
                    continue
                if len(changes) == count:
                    return changes, position
                action = Action(row[0])  # type: ignore[arg-type]
                changes.append(RowChange(position, action, row[1:]))
    if not changes:
        return changes, start
    return changes, Position(changes[-1].position.log_index + 1)
