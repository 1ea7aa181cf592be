"""Tests of which indexes an upgrade can make stale, verified with SQLite's integrity check."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from raftdjango.formats.sql.computed_indexes import computed_indexes, reindex
from raftdjango.formats.sql.integrity import find_corruption


@pytest.mark.parametrize(
    ("schema", "expected"),
    [
        ("CREATE TABLE t (a); CREATE INDEX i ON t (a, f(a))", ["i"]),
        # The row is missing from the index. Newer versions of SQLite do not report a surplus row.
        ("CREATE TABLE t (a); CREATE INDEX i ON t (a) WHERE f(a) = 'ada'", ["i"]),
        ("CREATE TABLE t (a, b AS (f(a))); CREATE INDEX i ON t (b)", ["i"]),
        ("CREATE TABLE t (a, b AS (f(a)) UNIQUE)", ["sqlite_autoindex_t_1"]),
        ("CREATE TABLE t (a PRIMARY KEY) WITHOUT ROWID; CREATE INDEX i ON t (f(a))", ["i"]),
        ("CREATE TABLE t (a, b AS (f(a)) STORED); CREATE INDEX i ON t (b)", []),
        ("CREATE TABLE t (a UNIQUE, b AS (f(a)), CHECK (f(a) = 'ADA'))", []),
        ("CREATE VIRTUAL TABLE t USING fts5 (a)", []),
    ],
)
def test_indexes_made_stale_by_a_changed_function_are_found_and_rebuilt(schema, expected):
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        connection.create_function("f", 1, str.upper, deterministic=True)
        connection.executescript(f"{schema}; INSERT INTO t (a) VALUES ('Ada')")
        connection.create_function("f", 1, str.lower, deterministic=True)
        assert computed_indexes(connection) == expected
        stale = set()
        assert find_corruption(connection, on_stale=stale.add) == ""
        assert sorted(stale) == expected
        assert reindex(connection, [*expected, "dropped_meanwhile"]) == {}
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
