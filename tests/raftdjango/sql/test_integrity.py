"""Tests of which integrity check results count as corruption of a database file."""

from __future__ import annotations

import math
import sqlite3
from contextlib import closing

import pytest

from raftdjango.sql.integrity import find_corruption

SCHEMA = """
CREATE TABLE t (a ANY, b ANY) STRICT; CREATE INDEX i ON t (a);
INSERT INTO t VALUES ('text', NULL);
CREATE TABLE keyed (k PRIMARY KEY) WITHOUT ROWID; INSERT INTO keyed VALUES ('a'), ('B');
"""
NULLS = "".join(f"CREATE TABLE {name} (n ANY);" for name in "xy")
NULLS += "INSERT INTO x VALUES (NULL); INSERT INTO y VALUES (NULL);" * 120


def finding(path, schema, *changes):
    """Edit the declarations in `sqlite_master` directly, and return the corruption found."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.create_function("shout", 1, str, deterministic=True)
        connection.executescript(f"BEGIN; {schema} COMMIT; PRAGMA writable_schema = ON;")
        connection.executemany("UPDATE sqlite_master SET sql = replace(sql, ?, ?)", changes)
    with closing(sqlite3.connect(path)) as connection:
        return find_corruption(connection)


@pytest.mark.parametrize(
    ("old", "new", "found"),
    [
        ("a ANY", "a ANY CHECK (a = 1)", ""),
        ("b ANY", "b ANY NOT NULL", ""),
        ("a ANY", "a INTEGER", ""),
        ("t (a)", "t (b)", "row 1 missing from index i"),
        ("k PRIMARY", "k COLLATE NOCASE PRIMARY", "row not in PRIMARY KEY order for keyed"),
    ],
)
def test_index_errors_are_corruption_but_constraint_violations_are_not(tmp_path, old, new, found):
    assert finding(tmp_path / "db", SCHEMA, (old, new)) == found


@pytest.mark.parametrize("schema", [NULLS + SCHEMA, SCHEMA + NULLS], ids=["before", "after"])
def test_many_constraint_violations_do_not_hide_corruption(tmp_path, schema):
    changes = ("n ANY", "n NOT NULL"), ("t (a)", "t (b)")
    assert finding(tmp_path / "db", schema, *changes) == "row 1 missing from index i"


def test_missing_function_does_not_hide_corruption_in_other_tables(tmp_path):
    schema = f"{SCHEMA} CREATE TABLE loud (a); CREATE INDEX shouted ON loud (shout(a));"
    assert finding(tmp_path / "sound", schema) == ""
    assert finding(tmp_path / "db", schema, ("t (a)", "t (b)")) == "row 1 missing from index i"


@pytest.mark.parametrize("name", ["by_price", "an index of prices"])
def test_an_index_whose_values_differ_in_the_last_bit_is_stale(name):
    """SQLite 3.53 introduced a separate message for this mismatch."""
    results = [1.1]
    stale = []
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.create_function("price", 1, lambda _: results[-1], deterministic=True)
        connection.executescript(
            f'CREATE TABLE t (a); CREATE INDEX "{name}" ON t (price(a)); INSERT INTO t VALUES (1);'
        )
        results.append(math.nextafter(1.1, 2))
        assert find_corruption(connection, on_stale=stale.append) == ""
    assert stale == [name]
