"""Writes give the same results with Debian 12's SQLite and with the newest version."""

from __future__ import annotations

import random
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import apsw
import pytest

from raftdjango.backends.sqlite3.blind.by_condition import change_where
from raftdjango.backends.sqlite3.blind.by_key import PlainInsert, build_inserts, change_by_key
from raftdjango.backends.sqlite3.capture.table_specs import read_spec
from raftdjango.formats.sql.values import bound_row, to_number
from tests.support.sweeps import sweep_seeds

pytestmark = pytest.mark.extended

if TYPE_CHECKING:
    from collections.abc import Callable

NUMBERS = ("i", "j", "r", "d", "w")
COLUMNS = (*NUMBERS, "c")
DDL = 'CREATE TABLE "t" ("id" integer PRIMARY KEY, "i" integer, "j" bigint, "r" real, "d" decimal, "w" datetime, "c" text)'
INSERT = "INSERT INTO t VALUES (?, ?, ?, ?, ?, ?, ?)"
ALL = "SELECT id, +i, +j, +r, +d, +w, +c FROM t ORDER BY id"
LEAST = -(2**63)
"""A result that overflows the integer range and rounds to this value can be stored in two ways."""


class Words:
    """Generates random SQL in the style of Django's compilers."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.parameters: list[Any] = []

    def value(self) -> Any:
        draw = self.random
        kinds: list[Callable[[], Any]] = [
            lambda: draw.choice([None, 0, 1, -1, 2**63 - 1, 2**53 + 1, 1e300, -0.0, 0.1]),
            lambda: draw.randrange(10**12) / 10 ** draw.randrange(8),
            lambda: Decimal(draw.randrange(-(10**15), 10**15)) / 10 ** draw.randrange(12),
            lambda: draw.choice(["", "a", "10", "0.258881", " 7 ", "-0", "12abc", "2026-01-01"]),
        ]
        return draw.choice(kinds)()

    def parameter(self) -> str:
        self.parameters.append(self.value())
        return "%s"

    def column(self) -> str:
        return f'"t"."{self.random.choice(COLUMNS)}"'

    def term(self, depth: int = 0) -> str:
        kind = self.random.randrange(6 if depth < 3 else 2)
        if kind == 0:
            return self.parameter()
        if kind == 1:
            return self.column()
        left, right = self.term(depth + 1), self.term(depth + 1)
        if kind == 2:
            return f"COALESCE({left}, {right})"
        if kind == 3:
            return f"CASE WHEN {self.condition(2)} THEN {self.term(3)} ELSE {self.term(3)} END"
        calculated = f"({left} {self.random.choice('+-*')} {right})"
        return f"CAST({calculated} AS NUMERIC)" if kind == 4 else calculated

    def condition(self, depth: int = 0) -> str:
        kind = self.random.randrange(5 if depth < 2 else 3)
        if kind == 0:
            return f"{self.column()} IS NULL"
        if kind == 1:
            return f"{self.column()} IN ({self.parameter()}, {self.parameter()})"
        if kind == 2:
            return f"{self.column()} {self.random.choice(['=', '<', '>='])} {self.term(2)}"
        left, right = self.condition(depth + 1), self.condition(depth + 1)
        return f"({left} AND {right})" if kind == 3 else f"(NOT ({left}) OR {right})"

    def statement(self) -> str:
        self.parameters.clear()
        if self.random.random() < 0.2:
            return f'DELETE FROM "t" WHERE {self.condition()}'
        names = self.random.sample(COLUMNS, self.random.randrange(1, 3))
        changes = ", ".join([f'"{name}" = {self.term()}' for name in names])
        return f'UPDATE "t" SET {changes} WHERE {self.condition()}'


def shown(rows: Any) -> list[list[str]]:
    """Return the `repr()` of each value, which distinguishes 1 from 1.0, and 0.0 from -0.0."""
    return [[repr(float(v) if v == LEAST else v) for v in row] for row in rows]


@sweep_seeds(3, quick=1)
def test_conditional_writes_give_the_same_rows_on_both_versions(seed: int) -> None:
    words = Words(seed)
    old = sqlite3.connect(":memory:", isolation_level=None)
    new = apsw.Connection(":memory:")
    old.execute(DDL)
    new.execute(DDL)
    spec = read_spec(old, "t")
    travelled = 0
    for number in range(3_000):
        if number % 50 == 0:
            old.execute("DELETE FROM t")
            for key in range(6):
                row = [value for _ in COLUMNS if type(value := words.value()) is not Decimal]
                old.execute(INSERT, [key, *row, *[None] * (len(COLUMNS) - len(row))])
            rows = old.execute(ALL).fetchall()
        sql = words.statement()
        change = change_where(spec, sql, bound_row(words.parameters))
        if change is None:
            continue
        travelled += 1
        verb = 'UPDATE OR ABORT "t"' if change.columns else 'DELETE FROM "t"'
        results = []
        for connection in (old, new):
            connection.execute("DELETE FROM t")
            connection.executemany(INSERT, rows)
            connection.execute(f"{verb} {change.sql}", change.parameters)
            results.append(shown(connection.execute(ALL)))
        assert results[0] == results[1], (sql, words.parameters, change)
    old.close()
    assert travelled > 300


def test_inserted_numbers_are_the_same_on_both_versions() -> None:
    old = sqlite3.connect(":memory:")
    new = apsw.Connection(":memory:")
    new.execute(DDL)
    old.execute(DDL)
    spec = read_spec(old, "t")
    insert = PlainInsert("t", ("id", "r", "d"), 1, ())
    draw = random.Random(1)
    for key in range(20_000):
        texts = [f"{draw.randrange(-(10**9), 10**9) / 10**6:.6f}" for _ in "rd"]
        (row,) = build_inserts(spec, insert, (key, *texts)) or ()
        for connection in (old, new):
            connection.execute("INSERT INTO t (id, r, d) VALUES (?, ?, ?)", row.values)
    assert shown(old.execute(ALL)) == shown(new.execute(ALL))
    old.close()


@pytest.mark.parametrize("column", NUMBERS)
@pytest.mark.parametrize("zero", [-0.0, Decimal("-0.00")])
def test_a_negative_zero_is_stored_in_the_same_way_by_both_versions(column: str, zero: Any) -> None:
    """SQLite 3.55 keeps the sign of -0.0 in a numeric column, and earlier versions drop it."""
    values = bound_row([zero])
    with closing(sqlite3.connect(":memory:")) as old, closing(apsw.Connection(":memory:")) as new:
        old.execute(DDL)
        new.execute(DDL)
        spec = read_spec(old, "t")
        assignment = f'UPDATE "t" SET "{column}" = %s'
        (insert,) = build_inserts(spec, PlainInsert("t", ("id", column), 1, ()), (1, *values))
        update = change_by_key(spec, f'{assignment} WHERE "t"."id" = %s', (*values, 1))
        (parameter,) = change_where(spec, assignment, values).parameters
        for value in (insert.values[1], update.changes[0][1], parameter):
            for connection in (old, new):
                connection.execute(f"INSERT INTO t ({column}) VALUES (?)", (value,))
        assert shown(old.execute(ALL)) == shown(new.execute(ALL))


@pytest.mark.parametrize("column", COLUMNS)
def test_no_blind_write_leaves_it_to_the_nodes_to_convert_a_float_to_text(column: str) -> None:
    """SQLite 3.53 converts 0.1 + 0.2 to "0.30000000000000004", and earlier versions to "0.3"."""
    value = 0.1 + 0.2
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(DDL)
        connection.execute(
            f'CREATE TABLE "k" ("id" {"text" if column == "c" else "real"} PRIMARY KEY)'
        )
        spec = read_spec(connection, "t")
        keyed_spec = read_spec(connection, "k")
    writes = [
        build_inserts(spec, PlainInsert("t", ("id", column), 2, ()), (1, None, 2, value)),
        change_by_key(spec, f'UPDATE "t" SET "{column}" = %s WHERE "t"."id" = %s', (value, 1)),
        change_by_key(keyed_spec, 'DELETE FROM "k" WHERE "k"."id" = %s', (value,)),
        change_where(spec, f'UPDATE "t" SET "{column}" = %s', (value,)),
    ]
    assert [write is not None for write in writes] == [column in NUMBERS] * len(writes)


def test_threads_that_convert_numbers_at_once_each_get_their_own():
    """From Python 3.12 on, threads on one connection can share a cached statement and its parameters."""

    def converted(thread):
        texts = [f"{thread}{number}.5" for number in range(3000)]
        return [text for text in texts if to_number(text) != float(text)]

    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(converted, range(1, 9))) == [[]] * 8
