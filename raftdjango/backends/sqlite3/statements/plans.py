"""What is known of writes that a block can leave for its commit: by their text, under one schema.

Only tables have such plans of which all constraints can be checked by a look at the row and at the block's view.
"""

from __future__ import annotations

import os
import re
import sqlite3
import weakref
from functools import lru_cache
from threading import get_ident
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.applier import open_database
from raftdjango.backends.sqlite3.capture.guard import PRODUCT_PREFIX
from raftdjango.backends.sqlite3.capture.tables import quote
from raftdjango.backends.sqlite3.statements.blind import BY_KEY
from raftdjango.exceptions import NotReplicable

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.backends.sqlite3.capture.tables import TableSpec
    from raftdjango.backends.sqlite3.capture.triggers import Capture
    from raftdjango.writeset import Row, Table

PLANS_BYTES_MAX = 256 * 1024
"""Of the texts whose plans a connection keeps, beside the last one."""

_NAME = r'"(?:[^"]|"")+"'
_INSERT = re.compile(rf"INSERT INTO ({_NAME}) \(({_NAME}(?:, {_NAME})*)\) VALUES ")
_COLUMN = re.compile(_NAME)
_ASSIGNMENT = re.compile(rf"({_NAME}) = (%s|NULL|(?:{_NAME}\.{_NAME}|%s|[-+*().\d ])+)(?:, |$)")
"""Sums and products of the row's own columns: the same here as in the UPDATE."""
_SAYS_MORE = re.compile(r"\b(?:COLLATE|CONFLICT|GENERATED|STRICT)\b", re.IGNORECASE)


class Checks:
    """A table's CHECKs, on an empty copy of it in memory: they compare by the types of its columns."""

    def __init__(self, table: Table, declaration: str) -> None:
        self._copy = open_database(":memory:")
        weakref.finalize(self, self._copy.close)
        self._copy.execute("PRAGMA foreign_keys = OFF")
        self._copy.execute(declaration)
        self._insert = (
            f"INSERT INTO {quote(table.name)} VALUES ({', '.join('?' * len(table.columns))})"
        )

    def allow(self, rows: Sequence[Row]) -> bool:
        """Whether SQLite takes the rows."""
        try:
            self._copy.execute("BEGIN")
            self._copy.executemany(self._insert, rows)
        except sqlite3.Error:
            return False
        finally:
            self._copy.rollback()
        return True


@lru_cache(maxsize=256)
def _checks(table: Table, declaration: str, process: int, thread: int) -> Checks:
    """One for each thread, since a connection may last for one request only."""
    return Checks(table, declaration)


class Rules(NamedTuple):
    """What a table asks of its rows."""

    spec: TableSpec
    required: tuple[int, ...]
    """Places of columns that must not be NULL."""
    texts: tuple[int, ...]
    """Places of those that may make texts of numbers."""
    numeric: tuple[int, ...]
    unique: tuple[tuple[tuple[int, ...], str], ...]
    """Places of columns, and how to find a row that has the same values there."""
    checks: Checks | None


class InsertPlan(NamedTuple):
    """An INSERT of whole rows."""

    rules: Rules
    order: tuple[int, ...]
    """Of each of the table's columns, which parameter of a row it has."""
    rows: int
    returning: bool
    """Whether it answers the keys."""


class UpdatePlan(NamedTuple):
    """An UPDATE of one row by its key."""

    rules: Rules
    select_sql: str
    """Gives the row as it is, and what is computed from it."""
    plain: tuple[tuple[int, int | None], ...]
    """Places of columns, and which parameter each is set to; None: to NULL."""
    computed: tuple[int, ...]
    """Places of columns that are set to what is computed, in order."""
    parameters: tuple[int, ...]
    """Which ones that takes."""
    given: int
    """How many the statement has."""


Plan = InsertPlan | UpdatePlan | None


def plan_of(capture: Capture, sql: str) -> Plan:
    """How the write can wait; None if it has to be executed.  Call it in the block's transaction."""
    plans = capture.waiting_plans
    try:
        return plans[sql]
    except KeyError:
        pass
    found: Plan = None
    if insert := _INSERT.match(sql):
        found = _read_insert(capture, sql, insert)
    elif update := BY_KEY.fullmatch(sql):
        found = _read_update(capture, update)
    if len(sql) + sum(map(len, plans)) > PLANS_BYTES_MAX:
        plans.clear()
    plans[sql] = found
    return found


def _read_insert(capture: Capture, sql: str, insert: re.Match[str]) -> InsertPlan | None:
    rules = _rules(capture, insert[1])
    if rules is None:
        return None
    names = [_unquoted(name) for name in _COLUMN.findall(insert[2])]
    table = rules.spec.table
    if sorted(names) != sorted(table.columns):
        return None
    row, values = f"({', '.join(['%s'] * len(names))})", sql[insert.end() :]
    count = values.count(row)
    rows = ", ".join([row] * count)
    if not count or not values.startswith(rows):
        return None
    returning = values[len(rows) :]
    if returning and (
        rules.spec.rowid_key is None
        or returning != f" RETURNING {insert[1]}.{quote(rules.spec.rowid_key)}"
    ):
        return None
    order = tuple(names.index(column) for column in table.columns)
    return InsertPlan(rules, order, count, bool(returning))


def _read_update(capture: Capture, update: re.Match[str]) -> UpdatePlan | None:
    rules = _rules(capture, update["updated"]) if update["updated"] and update["one"] else None
    if rules is None:
        return None
    table = rules.spec.table
    if len(table.key) != 1:
        return None
    name = update["updated"]
    if update["column"] != f"{name}.{quote(table.columns[table.key[0]])}":
        return None
    own = {f"{name}.{quote(column)}" for column in table.columns}
    plain: list[tuple[int, int | None]] = []
    computed: list[tuple[int, str]] = []
    parameters: list[int] = []
    end = count = 0
    for assignment in _ASSIGNMENT.finditer(update["set"]):
        column, value = _unquoted(assignment[1]), assignment[2]
        if assignment.start() != end or column not in table.columns:
            return None
        end, place = assignment.end(), table.columns.index(column)
        if value in {"%s", "NULL"}:
            plain.append((place, None if value == "NULL" else count))
        elif "--" not in value and own.issuperset(re.findall(rf"{_NAME}\.{_NAME}", value)):
            computed.append((place, value.replace("%s", "?")))
            parameters.extend(range(count, count + value.count("%s")))
        else:
            return None
        count += value.count("%s")
    places = [place for place, _ in (*plain, *computed)]
    if end != len(update["set"]) or len(set(places)) < len(places):
        return None
    # Unary plus hides the declared type, or the driver's converters would change the values.
    columns = [f"+{name}.{quote(column)}" for column in table.columns]
    columns += [f"+({sql})" for _, sql in computed]
    select_sql = f"SELECT {', '.join(columns)} FROM main.{name} WHERE {update['column']} = ?"
    return UpdatePlan(
        rules,
        select_sql,
        tuple(plain),
        tuple(place for place, _ in computed),
        (*parameters, count),
        count + 1,
    )


def _rules(capture: Capture, name: str) -> Rules | None:
    """What the table asks of its rows; None if only SQLite can tell."""
    try:
        spec = capture.spec(_unquoted(name))
    except NotReplicable:
        return None
    if spec.name != _unquoted(name) or spec.name.lower().startswith((PRODUCT_PREFIX, "sqlite")):
        return None
    project, connection = capture.project, capture.connection
    if spec.has_odd_unique or spec.needs_executing or spec.name.lower() in project.tables:
        return None
    if project.names_shadow is not None and project.names_shadow.search(name):
        return None
    declared = [
        str(sql)
        for (sql,) in connection.execute(
            "SELECT sql FROM main.sqlite_master WHERE tbl_name = ? COLLATE NOCASE"
            " AND type IN ('table', 'index') AND sql IS NOT NULL ORDER BY type DESC",
            (spec.name,),
        ).fetchall()
    ]
    deferred = declared[0].upper().count("DEFERRABLE INITIALLY DEFERRED")
    if deferred != declared[0].upper().count("REFERENCES") or any(map(_SAYS_MORE.search, declared)):
        return None
    columns = connection.execute(f"PRAGMA main.table_xinfo({name})").fetchall()
    if any(column[6] for column in columns):
        return None
    table = spec.table
    unique = spec.unique if spec.rowid_key is not None else (table.key, *spec.unique)
    return Rules(
        spec,
        tuple(place for place, column in enumerate(columns) if column[3] or place in table.key),
        tuple(place for place in range(len(columns)) if place not in spec.numeric),
        tuple(spec.numeric),
        tuple((places, _select_same(table.name, table.columns, places)) for places in unique),
        _checks(table, declared[0], os.getpid(), get_ident())
        if "CHECK" in declared[0].upper()
        else None,
    )


def _unquoted(name: str) -> str:
    return name[1:-1].replace('""', '"')


def _select_same(name: str, columns: Sequence[str], places: Sequence[int]) -> str:
    same = " AND ".join(f"{quote(columns[place])} = ?" for place in places)
    return f"SELECT 1 FROM main.{quote(name)} WHERE {same} LIMIT 1"
