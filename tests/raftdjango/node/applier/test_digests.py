"""Two databases have equal digests if and only if their rows are equal."""

from __future__ import annotations

import sqlite3
import struct
import tracemalloc
from collections import Counter
from contextlib import closing
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdjango.formats.sql.raw_text import RawText
from raftdjango.node.applier.digests import SCHEMA, Digests, database_digests

TABLES = [
    "t (a, b)",
    "t (a COLLATE NOCASE, b REAL)",
    "t (a INTEGER PRIMARY KEY, b)",
    "t (a INTEGER PRIMARY KEY DESC, b)",
    "t (a PRIMARY KEY, b)",
    "t (a NOT NULL PRIMARY KEY, b TEXT UNIQUE)",
    "t (a NOT NULL, b, PRIMARY KEY (a, b))",
    "t (a, b, PRIMARY KEY (b DESC, a)) WITHOUT ROWID",
    "t (a NOT NULL COLLATE NOCASE, b, PRIMARY KEY (a COLLATE BINARY))",
    "t (c1 NOT NULL PRIMARY KEY, c2)",
    "t (a PRIMARY KEY, g AS (typeof(a)), b)",
]
ALIKE = [
    [None, "", b"", "NULL"],
    [0, 0.0, -0.0, "0", 5e-324],
    [1, 1.0, "1", b"1", 1.0000000000000002],
    [2**63 - 1, 2.0**63, -(2**63), float("inf"), float("-inf")],
    ["a", "A", "a ", b"a", "a\0", "a\0b", "a\0c"],
    [RawText(b"\xff"), RawText(b"\xfe"), "\\xff", b"\xff", "\ufffd", RawText(b"\xed\xb3\xbf")],
]
"""Groups of distinct values that look equal when SQLite sorts them or converts them to text, or
when they are encoded carelessly.
"""
ANY = st.integers(-(2**63), 2**63 - 1) | st.floats(allow_nan=False) | st.text() | st.binary()


def database(table: str, rows: list[tuple[Any, ...]]) -> closing[sqlite3.Connection]:
    """Return a database with the given rows, skipping any that the table rejects."""
    connection = sqlite3.connect(":memory:")
    connection.execute(f"CREATE TABLE {table}")
    for row in rows:
        marks = ", ".join("CAST(? AS TEXT)" if type(value) is RawText else "?" for value in row)
        try:
            connection.execute(f"INSERT INTO t VALUES ({marks})", row)
        except (sqlite3.IntegrityError, sqlite3.OperationalError):
            continue
    return closing(connection)


def stored_rows(connection: sqlite3.Connection) -> Counter[Any]:
    connection.text_factory = RawText
    return Counter(
        tuple(
            (type(value), struct.pack("d", value) if type(value) is float else value)
            for value in row
        )
        for row in connection.execute("SELECT * FROM t")
    )


def assert_digests_match_rows(table: str, one: list[Any], other: list[Any]) -> None:
    with database(table, one) as first, database(table, other) as second:
        digests = database_digests(first)
        is_equal = stored_rows(first) == stored_rows(second)
        assert (digests == database_digests(second)) == is_equal, (one, other)


@settings(max_examples=80)
@given(st.sampled_from(TABLES), st.sampled_from(ALIKE), st.data())
def test_digests_are_equal_if_and_only_if_rows_are_equal(
    table: str, alike: list[Any], data: Any
) -> None:
    values = st.sampled_from([*alike, None, data.draw(ANY)])
    rows = data.draw(st.lists(st.tuples(values, values), min_size=1, max_size=5))
    (a, b), *rest = shuffled = data.draw(st.permutations(rows))
    value = data.draw(values)
    for first in [(a, b)], [(value, b)], [(a, value)], [(b, a)], [], [(a, b)] * 3:
        assert_digests_match_rows(table, rows, first + rest)
    assert_digests_match_rows(table, rows, shuffled[::-1])


@pytest.mark.parametrize("table", TABLES)
def test_similar_values_have_different_digests_in_any_row_order(table: str) -> None:
    for alike in ALIKE:
        for rows in (
            [(value, 1) for value in alike],
            [(None, value) for value in alike],
            list(enumerate(alike)),
        ):
            assert_digests_match_rows(table, rows, rows[::-1])
        for value in alike[1:]:
            assert_digests_match_rows(table, [(1, alike[0])], [(1, value)])
    assert_digests_match_rows(table, [(1, RawText(b"\xff"))], [(1, "\\xff")])


def test_the_digests_are_the_same_with_every_sqlite_and_python() -> None:
    values = [value for alike in ALIKE for value in alike]
    # U+1FA77 is missing from Python 3.11's Unicode database, and U+10D50 from Python 3.12's.
    with database(
        "t (a DEFAULT '\U0001fa77', b)", list(zip(values, values[::-1], strict=True))
    ) as c:
        c.executescript("""
            CREATE TABLE "\U00010d50" (a INTEGER PRIMARY KEY, b);
            CREATE TABLE keyed (id INTEGER PRIMARY KEY, a, b REAL);
            INSERT INTO keyed SELECT rowid, a, a FROM t WHERE rowid < 27;
            UPDATE keyed SET b = 0 WHERE b = 0; -- SQLite 3.55 stores the sign of -0.0.
        """)
        assert database_digests(c) == {
            SCHEMA: "f3cb4190168e4896c1ee6f131c8032ece13f23d453cc1c7f1bab2e87f88d808f",
            "keyed": "fb437597187e4b45b3ae37838991c2bb",
            "t": "112077d510bc6bf179db1e9285bfc733681d7789bc801ed09e2be5535fa7c36aee",
            "\U00010d50": "0",
        }


@pytest.mark.parametrize("names", [("É", "é"), ("k", "\N{KELVIN SIGN}")])
def test_names_that_differ_only_in_non_ascii_case_are_separate_tables(
    names: tuple[str, str],
) -> None:
    def digests(*values: int) -> Any:
        with closing(sqlite3.connect(":memory:")) as connection:
            for name, value in zip(names, values, strict=True):
                connection.execute(f"CREATE TABLE {name} (a INTEGER PRIMARY KEY)")
                connection.execute(f"INSERT INTO {name} VALUES ({value})")
            return database_digests(connection)

    assert digests(2, 1) != digests(1, 1) != digests(1, 2)


@pytest.mark.parametrize("key", ["INTEGER PRIMARY KEY", "PRIMARY KEY"])
def test_digest_covers_a_table_with_the_maximum_column_count(key: str) -> None:
    def digests(last: object) -> Digests:
        with database(f"t (id {key}, {', '.join(f'v{n}' for n in range(1999))})", []) as connection:
            connection.execute("INSERT INTO t (v1998) VALUES (?)", (last,))
            return database_digests(connection)

    assert digests(1) == digests(1)
    assert digests(1) != digests(1.0)


@pytest.mark.parametrize("table", ["t (a NOT NULL PRIMARY KEY, b)", "t (a, b)"])
def test_digest_covers_a_value_near_the_length_limit(table: str) -> None:
    def digests(end: bytes) -> Digests:
        with database(table, [(1, bytes(99_900) + end)]) as connection:
            connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 100_000)
            return database_digests(connection)

    assert digests(b"a") == digests(b"a") != digests(b"b")


@pytest.mark.parametrize("table", ["t (a INTEGER PRIMARY KEY, b)", "t (a, b)"])
def test_only_one_row_is_in_memory(table: str) -> None:
    with database(table, [(n, bytes(50_000)) for n in range(200)]) as connection:
        tracemalloc.start()
        try:
            database_digests(connection)
            assert tracemalloc.get_traced_memory()[1] < 3_000_000
        finally:
            tracemalloc.stop()


def test_an_ordinary_table_is_read_once_and_not_sorted() -> None:
    columns = ", ".join(f"v{n} text COLLATE NOCASE" for n in range(70))
    with database(f"t (id integer NOT NULL PRIMARY KEY, {columns})", [(1,) * 71]) as connection:
        statements: list[str] = []
        connection.set_trace_callback(statements.append)
        database_digests(connection)
        (query,) = [statement for statement in statements if "v69" in statement]
        assert "TEMP" not in str(connection.execute(f"EXPLAIN QUERY PLAN {query}").fetchall())
