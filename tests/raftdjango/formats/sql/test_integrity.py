"""Tests of which integrity check results count as corruption of a database file."""

from __future__ import annotations

import math
import sqlite3
from contextlib import closing

import pytest

from raftdjango.formats.sql import integrity
from raftdjango.formats.sql.integrity import find_corruption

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


@pytest.mark.parametrize(
    ("rows", "available_mib", "cache_mib"),
    [(1, 8000, 64), (100, 8000, 200), (1000, 8000, 512), (1000, 800, 100), (1000, 0, 64)],
)
def test_the_cache_grows_with_the_indexes_within_the_available_memory(
    monkeypatch, rows, available_mib, cache_mib
):
    monkeypatch.setattr(integrity, "INDEX_ENTRY_BYTES", 1 << 20)
    monkeypatch.setattr(integrity, "available_memory", lambda: available_mib << 20)
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript("CREATE TABLE t (a UNIQUE, b UNIQUE); CREATE TABLE unindexed (a);")
        connection.executemany("INSERT INTO t DEFAULT VALUES", [()] * rows)
        connection.executemany("INSERT INTO unindexed DEFAULT VALUES", [()] * 1000)
        assert find_corruption(connection) == ""
        assert connection.execute("PRAGMA cache_size").fetchone() == (-1024 * cache_mib,)
