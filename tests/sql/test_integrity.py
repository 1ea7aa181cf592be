"""What counts as damage in a node's database, and what in a file from outside."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from raftdjango.sql.integrity import find_damage


@pytest.mark.parametrize(
    ("old", "new", "in_a_node", "from_outside"),
    [
        ("a ANY", "a ANY CHECK (a = 1)", "", ""),
        ("b ANY", "b ANY NOT NULL", "", ""),
        ("a ANY", "a INTEGER", "", "non-INTEGER value in t.a"),
        ("t (a)", "t (b)", "row 1 missing from index i", ""),
    ],
)
def test_what_counts(tmp_path, old, new, in_a_node, from_outside):
    with closing(sqlite3.connect(tmp_path / "db", isolation_level=None)) as connection:
        connection.executescript(
            "CREATE TABLE t (a ANY, b ANY) STRICT; CREATE INDEX i ON t (a);"
            "INSERT INTO t VALUES ('text', NULL); PRAGMA writable_schema = ON;"
        )
        connection.execute("UPDATE sqlite_master SET sql = replace(sql, ?, ?)", (old, new))
    with closing(sqlite3.connect(tmp_path / "db")) as connection:
        assert find_damage(connection) == in_a_node
        assert find_damage(connection, from_outside=True) == from_outside
