"""Keeps the rows of a plan, and the relations between them, in a scratch file.

A change can have millions of rows, so none of this is kept in memory. Rows are identified by
numbers, which are valid until the plan is made again.
"""

from __future__ import annotations

import pickle
import sqlite3
from enum import IntEnum
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.ops.undo.rows import Action, Conflict, Counts, Reason, Row, RowId
from raftdjango.utils.files.modes import create_private

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from raftdjango.ops.undo.rows import Values

_SCHEMA = """
PRAGMA journal_mode = MEMORY;
PRAGMA synchronous = OFF;
CREATE TABLE rows (number INTEGER PRIMARY KEY, alias, tbl, key, action, step, data);
CREATE UNIQUE INDEX rows_key ON rows (alias, tbl, key);
CREATE INDEX rows_step ON rows (alias, step);
CREATE TABLE conflicts (number INTEGER PRIMARY KEY, conflict, cause);
CREATE TABLE unselected (number INTEGER PRIMARY KEY);
CREATE TABLE incomplete (number INTEGER PRIMARY KEY);
CREATE TABLE relations (kind, source, target, PRIMARY KEY (kind, source, target)) WITHOUT ROWID;
CREATE INDEX relations_target ON relations (target, kind);
CREATE TABLE groups (name PRIMARY KEY, number) WITHOUT ROWID;
CREATE TABLE steps (position INTEGER PRIMARY KEY, alias, number, temporary);
CREATE INDEX steps_row ON steps (number);
"""
_TABLES = ("rows", "conflicts", "unselected", "incomplete", "relations", "groups", "steps")
_IS_SELECTED = "number NOT IN unselected"
_IS_WRITTEN = f"{_IS_SELECTED} AND number NOT IN (SELECT number FROM conflicts)"


class Relation(IntEnum):
    """What one row of a plan, the source, means for another, the target."""

    ENABLES = 1
    """The database would be inconsistent if only the target were taken back."""
    HOLDS = 2
    """If the source stays, the target stays too, although that is not needed for consistency."""
    SELECTS = 3
    """Selecting the source's model selects the target too."""
    COMPLETES = 4
    """The target is incomplete without the source."""


class Item(NamedTuple):
    """A row in the store. Its `row` has no conflict, because conflicts are stored separately."""

    number: int
    row: Row
    first_commit: int
    """The log index of the change's first write to the row."""
    is_replaced: bool
    """Whether the change deleted the row and then inserted another one with the same key."""

    @property
    def target(self) -> Values | None:
        """The whole row after the undo, unless it has been deleted or is to be removed."""
        row = self.row
        if row.action is Action.REVERT:
            return row.now | row.before if row.now and row.before else None
        return row.before

    def alters(self, columns: Iterable[str]) -> bool:
        """Return whether the undo inserts or deletes the row, or changes any of the columns."""
        row = self.row
        return row.action is not Action.REVERT or any(
            name in (row.before or ()) for name in columns
        )


def _load(data: bytes) -> Any:
    return pickle.loads(data)  # noqa: S301 (This process has written the private file.)


class Store:
    """The rows of a plan."""

    def __init__(self, path: Path) -> None:
        create_private(path)
        self._connection = sqlite3.connect(path, check_same_thread=False)
        self._connection.executescript(_SCHEMA)
        self._execute = self._connection.execute
        self._unspread: list[int] = []

    def close(self) -> None:
        """Close the file."""
        self._connection.close()

    def __len__(self) -> int:
        return int(self._execute("SELECT count(*) FROM rows").fetchone()[0])

    def clear(self) -> None:
        """Delete all rows."""
        self._unspread.clear()
        for table in _TABLES:
            self._execute(f"DELETE FROM {table}")
        self._connection.commit()

    # Rows

    def add(self, row: Row, first_commit: int, step: int, *, is_replaced: bool = False) -> int:
        """Add a row and return its number. Rows are written in descending order of `step`."""
        alias, table, key = row.id
        data = pickle.dumps((key, row.before, row.after, row.now, first_commit, is_replaced))
        number = self._execute(
            "INSERT INTO rows VALUES (NULL, ?, ?, ?, ?, ?, ?)",
            (alias, table, repr(key), row.action.value, step, data),
        ).lastrowid
        assert number
        return number

    def _items(self, clauses: str, *parameters: Any) -> Iterator[Item]:
        sql = f"SELECT number, alias, tbl, action, data FROM rows WHERE {clauses}"
        for number, alias, table, action, data in self._execute(sql, parameters):
            key, before, after, now, *details = _load(data)
            row = Row(RowId(alias, table, key), Action(action), before, after, now)
            yield Item(number, row, *details)

    def get(self, number: int) -> Item:
        """Return the row that has a number."""
        (item,) = self._items("number = ?", number)
        return item

    def find(self, row: RowId) -> Item | None:
        """Return a row, or None if it is not part of the plan."""
        alias, table, key = row
        items = list(self._items("alias = ? AND tbl = ? AND key = ?", alias, table, repr(key)))
        return items[0] if items else None

    def tables(self) -> list[tuple[str, str]]:
        """Return the aliases and names of the tables that have rows."""
        return self._execute("SELECT DISTINCT alias, tbl FROM rows ORDER BY 1, 2").fetchall()

    def items(self, alias: str, table: str) -> Iterator[Item]:
        """Yield all rows of a table."""
        return self._items("alias = ? AND tbl = ?", alias, table)

    def items_to_write(self, alias: str) -> Iterator[Item]:
        """Yield the selected rows without a conflict, in the reverse order of the change."""
        return self._items(f"alias = ? AND {_IS_WRITTEN} ORDER BY step DESC", alias)

    # Relations

    def relate(self, source: int, target: int, *kinds: Relation) -> None:
        """Record some relations between two rows."""
        if source != target:
            rows = [(kind.value, source, target) for kind in kinds]
            self._connection.executemany("INSERT OR IGNORE INTO relations VALUES (?, ?, ?)", rows)

    def join_group(self, number: int, *name: object) -> None:
        """Add a row to a named group, whose rows are taken back together or not at all."""
        self._execute("INSERT OR IGNORE INTO groups VALUES (?, ?)", (repr(name), number))
        ((first,),) = self._execute("SELECT number FROM groups WHERE name = ?", (repr(name),))
        self.relate(first, number, Relation.ENABLES, Relation.SELECTS)
        self.relate(number, first, Relation.ENABLES, Relation.SELECTS)

    def _targets(self, source: int, *kinds: Relation) -> list[int]:
        codes = ", ".join(f"{kind:d}" for kind in kinds)
        sql = f"SELECT target FROM relations WHERE kind IN ({codes}) AND source = ?"
        return [target for (target,) in self._execute(sql, (source,))]

    # Selection and conflicts

    def select(self, numbers: Iterable[int]) -> None:
        """Narrow the plan to some rows and the rows that they select."""
        self._execute("INSERT INTO unselected SELECT number FROM rows")
        for number in numbers:
            pending = [number]
            while pending:
                source = pending.pop()
                if self._execute("DELETE FROM unselected WHERE number = ?", (source,)).rowcount:
                    pending += self._targets(source, Relation.SELECTS)
        self._unspread += [number for (number,) in self._execute("SELECT number FROM unselected")]

    def leave(self, number: int, conflict: Conflict) -> None:
        """Record a conflict, unless the row has one already."""
        sql = "INSERT OR IGNORE INTO conflicts VALUES (?, ?, NULL)"
        if self._execute(sql, (number, pickle.dumps(conflict))).rowcount:
            self._unspread.append(number)

    def is_left(self, number: int) -> bool:
        """Return whether a row has a conflict."""
        return bool(self._execute("SELECT 1 FROM conflicts WHERE number = ?", (number,)).fetchall())

    def is_written(self, number: int) -> bool:
        """Return whether a row is selected and has no conflict."""
        return self._is_selected(number) and not self.is_left(number)

    def spread_conflicts(self) -> None:
        """Leave the rows that depend on a row that is left or is not selected."""
        sql = (
            "INSERT OR IGNORE INTO conflicts SELECT number, NULL, ?"
            f" FROM (SELECT ? AS number) WHERE {_IS_SELECTED}"
        )
        for cause in self._unspread:
            is_selected = self._is_selected(cause)
            pending = [cause]
            while pending:
                source = pending.pop()
                # A row that is not selected does not keep the rows that the operator did select.
                holds = [Relation.HOLDS] if is_selected or source != cause else []
                targets = self._targets(source, Relation.ENABLES, *holds)
                pending += [row for row in targets if self._execute(sql, (cause, row)).rowcount]
        self._unspread.clear()

    def _is_selected(self, number: int) -> bool:
        return not self._execute("SELECT 1 FROM unselected WHERE number = ?", (number,)).fetchall()

    def mark_incomplete(self) -> None:
        """Find the rows that would return without a child, or with an incomplete child."""
        self._execute(
            "WITH RECURSIVE missing (number) AS ("
            " SELECT number FROM conflicts UNION SELECT number FROM unselected UNION"
            " SELECT target FROM missing JOIN relations"
            f" ON kind = {Relation.COMPLETES:d} AND source = missing.number)"
            f" INSERT INTO incomplete SELECT number FROM missing WHERE {_IS_WRITTEN}"
        )

    # Results

    def rows(self, where: str = "1", *parameters: Any, order: str = "number") -> Iterator[Row]:
        """Yield the selected rows with their conflicts."""
        for number, conflict, cause, is_incomplete in self._execute(
            "SELECT number, conflict, cause, number IN incomplete"
            " FROM rows LEFT JOIN conflicts USING (number)"
            f" WHERE {_IS_SELECTED} AND {where} ORDER BY {order}",
            parameters,
        ):
            row = self.get(number).row._replace(is_incomplete=bool(is_incomplete))
            if cause:
                reason = Reason.DEPENDS if self._is_selected(cause) else Reason.NOT_SELECTED
                yield row._replace(conflict=Conflict(row.id, reason, other=self.get(cause).row.id))
            else:
                yield row._replace(conflict=conflict and _load(conflict))

    def rows_of(self, table: str) -> Iterator[Row]:
        """Yield the selected rows of a table in all databases."""
        return self.rows("tbl = ?", table)

    def left_rows(self) -> Iterator[Row]:
        """Yield the rows that have a conflict, beginning with those that cause the others."""
        return self.rows("ifnull(conflict, cause) NOT NULL", order="cause NOT NULL, number")

    def counts(self) -> dict[tuple[str, str], Counts]:
        """Count the selected rows by alias and table."""
        actions = [f"sum(action = '{action}' AND {_IS_WRITTEN})" for action in Action]
        return {
            (alias, table): Counts(*numbers)
            for alias, table, *numbers in self._execute(
                f"SELECT alias, tbl, {', '.join(actions)}, sum(NOT ({_IS_WRITTEN})),"
                f" sum(number IN incomplete) FROM rows WHERE {_IS_SELECTED} GROUP BY 1, 2"
            )
        }

    # Steps

    def clear_steps(self) -> None:
        """Forget the statements of the previous trial."""
        self._execute("DELETE FROM steps")

    def add_step(self, item: Item, temporary: Values | None = None) -> None:
        """Append a statement that gives a row its final values, or else temporary values."""
        data = temporary and pickle.dumps(temporary)
        sql = "INSERT INTO steps VALUES (NULL, ?, ?, ?)"
        self._execute(sql, (item.row.id.alias, item.number, data))

    def steps(self, alias: str) -> Iterator[tuple[Row, Values | None, bool]]:
        """Yield each statement's row and temporary values, and whether a commit may follow."""
        end = 0
        for position, number, temporary, is_incomplete, last_needed in self._execute(
            "SELECT position, number, temporary, number IN incomplete,"
            " (SELECT max(position) FROM steps AS needed WHERE +alias = ?1 AND number IN"
            " (SELECT s.number UNION ALL SELECT source FROM relations"
            f" WHERE kind = {Relation.ENABLES:d} AND target = s.number))"
            " FROM steps AS s WHERE alias = ?1 ORDER BY position",
            (alias,),
        ):
            end = max(end, last_needed)
            row = self.get(number).row._replace(is_incomplete=bool(is_incomplete))
            yield row, temporary and _load(temporary), position == end
