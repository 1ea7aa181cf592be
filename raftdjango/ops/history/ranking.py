"""Ranks the changes of a period by time and by size, in bounded memory.

Any origin may commit again at any time, so no change can be discarded before the period ends. A few
numbers about each change therefore go to a temporary SQLite database, which spills to disk.
"""

from __future__ import annotations

import sqlite3
from enum import Enum
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

from django.apps import apps
from django.conf import settings

from raftdjango.formats.archive.writing import is_restore
from raftdjango.formats.entries.origins import OriginKind, read_origin
from raftdjango.formats.sql.schema import fold_case
from raftdjango.formats.sql.values import INTEGER_MAX
from raftdjango.ops.history.collecting import Undos, change_key
from raftdjango.ops.history.commits import is_commit, proposal_id_of
from raftdjango.ops.history.naming import name_of
from raftdjango.ops.history.tables import OUTBOX_TABLE, never_undone_tables
from raftdjango.ops.history.writes import Outline, shape_of
from raftdjango.ops.inert import PERIODIC_TASK_TABLE

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.formats.entries.origins import Origin
    from raftdjango.ops.history.writes import Write

RECENT_ROWS_MAX = 20_000
"""How many updated rows to remember, so that a loop over the same rows does not rank as large."""
SMALL_BYTES = 8192
SMALL_ROWS = 8
NEW_ORIGIN_MS = 250
"""A small commit of an origin younger than this ranks like any other commit of the same shape."""
SHAPES_MAX = 2000
_CREATE = """
    CREATE TABLE part (
        key, alias, first, last, began_ms, time_ms, rows, is_shown, has_user, has_name,
        commits DEFAULT 1, PRIMARY KEY (key, alias)
    ) WITHOUT ROWID"""
_ADD = """
    INSERT INTO part VALUES (?1, ?2, ?3, ?3, ?4, ?5, ?6, ?7, ?8, ?9, 1) ON CONFLICT (key, alias)
    DO UPDATE SET last = ?3, time_ms = iif(?7, ?5, time_ms), rows = rows + ?6,
        commits = commits + 1, is_shown = is_shown OR ?7,
        has_user = has_user OR ?8, has_name = has_name OR ?9"""
_CHANGES = """
    SELECT key, max(time_ms * is_shown) AS time_ms, max(last) AS last, sum(rows) AS rows,
        sum(commits) AS commits, max(is_shown) AS is_shown
    FROM part GROUP BY key HAVING max(has_user) AND max(has_name)"""


class Order(Enum):
    """Which changes come first."""

    TIME = "time"
    SIZE = "size"
    BOTH = "both"
    """Half of the list has the latest changes, and the rest the largest. It is sorted by time."""


_ORDER_SQL = {
    Order.TIME: "time_ms DESC, last DESC",
    Order.SIZE: "rows DESC, time_ms DESC, last DESC",
}


class Totals(NamedTuple):
    """The numbers of changes and commits that pass the filters."""

    changes: int
    commits: int
    hidden: int
    """The changes that would pass, except that they are routine or affect other tables."""


class Part(NamedTuple):
    """Where a change's commits are within the period, in one database."""

    alias: str
    first: int
    last: int
    began_ms: int


class Ranking:
    """The changes of a period. Close the ranking after use."""

    def __init__(
        self, *, tables: Collection[str] | None, shows_routine: bool, user: str, origin: str
    ) -> None:
        """The arguments are as in `listing.Query`."""
        self.undos = Undos()
        self.tables: set[str] = set()
        """The case-folded names of all tables that the commits have written to."""
        self._requested_tables = tables
        self._user = user
        self._origin = origin.casefold()
        self._never_undone = never_undone_tables()
        self._routine_tables = set() if shows_routine else {PERIODIC_TASK_TABLE, _user_table()}
        self._is_relevant = cache(self._check_relevance)
        self._recent_rows: set[tuple[bytes, str, bytes]] = set()
        self._rows_by_shape: dict[object, int | None] = {}
        self._connection = sqlite3.connect("")
        self._connection.execute("PRAGMA journal_mode = OFF")
        self._connection.execute(_CREATE)

    def close(self) -> None:
        """Delete the temporary database."""
        self._connection.close()

    def add(self, alias: str, entries: Iterable[FeedEntry]) -> None:
        """Add entries in log order, beginning with the main database."""
        self._rows_by_shape.clear()  # A shape's schema version is specific to its database.
        self._connection.executemany(_ADD, self._measure_all(alias, entries))

    def totals(self) -> Totals:
        """Count the changes."""
        sums = "total(is_shown), total(is_shown * commits), total(NOT is_shown)"
        row = self._connection.execute(f"SELECT {sums} FROM ({_CHANGES})").fetchone()
        return Totals(*map(int, row))

    def select(self, order: Order, offset: int, limit: int) -> list[bytes]:
        """Return the keys of the changes on one page."""
        if order is Order.BOTH:
            latest = self.select(Order.TIME, 0, (limit + 1) // 2)
            return list(dict.fromkeys(latest + self.select(Order.SIZE, 0, limit)))[:limit]
        sql = f"SELECT key FROM ({_CHANGES}) WHERE is_shown ORDER BY {_ORDER_SQL[order]}"
        limit, offset = (min(number, INTEGER_MAX) for number in (limit, offset))
        rows = self._connection.execute(f"{sql} LIMIT ? OFFSET ?", (limit, offset))
        return [key for (key,) in rows]

    def parts(self, key: bytes) -> list[Part]:
        """Return the parts of a change."""
        sql = "SELECT alias, first, last, began_ms FROM part WHERE key = ?"
        return [Part(*row) for row in self._connection.execute(sql, (key,))]

    def _measure_all(
        self, alias: str, entries: Iterable[FeedEntry]
    ) -> Iterator[tuple[object, ...]]:
        for entry in filter(is_commit, entries):
            command = entry.command or b""
            origin = read_origin(command)
            key = change_key(proposal_id_of(command), origin)
            self.undos.add(alias, entry, origin)
            rows = self._estimate(key, entry, origin)
            yield (
                key,
                alias,
                entry.index,
                entry.time_ms - (origin.age_ms if origin else 0),
                entry.time_ms,
                rows or 0,
                # The driver binds integers much faster than booleans.
                int(rows is not None),
                int(not self._user or (origin is not None and origin.user == self._user)),
                int(not self._origin or self._has_name(origin)),
            )

    def _has_name(self, origin: Origin | None) -> bool:
        return origin is not None and self._origin in name_of(origin).casefold()

    def _estimate(self, key: bytes, entry: FeedEntry, origin: Origin | None) -> int | None:
        """Return about how many rows a commit adds to its change, or None if it is not shown.

        Most commits of a site have one of a few shapes. Measuring each shape once halves the time.
        """
        if len(entry.command or b"") > SMALL_BYTES or (origin and origin.age_ms > NEW_ORIGIN_MS):
            return self._measure(key, entry, origin)
        shape = shape_of(entry), origin and origin.kind
        if shape in self._rows_by_shape:
            return self._rows_by_shape[shape]
        rows = self._measure(None, entry, origin)
        if len(self._rows_by_shape) >= SHAPES_MAX:
            self._rows_by_shape.clear()
        if (rows or 0) > SMALL_ROWS:
            return self._measure(key, entry, origin)
        self._rows_by_shape[shape] = rows
        return rows

    def _measure(self, key: bytes | None, entry: FeedEntry, origin: Origin | None) -> int | None:
        """Count a commit's rows. Given a change's key, omit the rows that it has just updated."""
        outline = Outline.of(entry)
        rows = None
        for write in outline.writes():
            if self._is_relevant(write.table) and not self._is_routine(write, outline, origin):
                rows = (rows or 0) + self._new_rows(key, write)
        if rows is not None:
            return rows
        # A restore affects every table. A migration may only have added an index.
        is_migration = self._requested_tables is None and outline.header.fence
        return 0 if is_migration or is_restore(entry) else None

    def _check_relevance(self, table: str) -> bool:
        table = fold_case(table)
        self.tables.add(table)
        if self._requested_tables is None:
            return table not in self._never_undone
        return table in self._requested_tables

    def _is_routine(self, write: Write, outline: Outline, origin: Origin | None) -> bool:
        """Return whether a write records a login, or a run of a periodic task."""
        if write.table not in self._routine_tables or (write.verb, write.rows) != ("UPDATE", 1):
            return False
        tables = outline.header.tables
        if write.table == PERIODIC_TASK_TABLE:
            # The scheduler updates a task's row in the transaction that sends the task.
            return any(table.name == OUTBOX_TABLE for table in tables)
        operation = write.operation
        columns = [tables[operation.table].columns[position] for position in operation.columns]
        return columns == ["last_login"] and (origin is None or origin.kind is OriginKind.REQUEST)

    def _new_rows(self, key: bytes | None, write: Write) -> int:
        if key and (write.verb, write.rows) == ("UPDATE", 1) and write.operation.key:
            row = key, write.table, write.operation.key
            if row in self._recent_rows:
                return 0
            if len(self._recent_rows) >= RECENT_ROWS_MAX:
                self._recent_rows.clear()
            self._recent_rows.add(row)
        return write.rows or 1


def _user_table() -> str:
    if not apps.is_installed("django.contrib.auth"):
        return ""
    return str(apps.get_model(settings.AUTH_USER_MODEL)._meta.db_table)
