"""`raftdjango.formats.sql.schema` reports what a database declares."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from raftdjango.formats.sql import schema

SCHEMA = """
CREATE TABLE "Parent" (a text COLLATE NOCASE, b integer, twice AS (b * 2), PRIMARY KEY (b, a));
CREATE TABLE child (
    id integer PRIMARY KEY AUTOINCREMENT, a DEFAULT 'ON UPDATE conflict', b, code UNIQUE,
    up REFERENCES child,
    FOREIGN KEY (b, a) REFERENCES parent (b, a) ON /* of the parent */ DELETE CASCADE);
CREATE UNIQUE INDEX few ON child (lower(code)) WHERE b > 0;
CREATE VIEW seen AS SELECT 1;
CREATE TRIGGER seen AFTER INSERT ON child BEGIN SELECT 1; END;
"""


@pytest.fixture
def connection():
    with closing(sqlite3.connect(":memory:")) as made:
        made.executescript(SCHEMA)
        made.row_factory = lambda cursor, row: "the project's own row"
        yield made


def test_read_table_reports_columns_and_keys(connection):
    parent, child = (schema.read_table(connection, name) for name in ("PARENT", "child"))
    assert (parent.name, parent.column_names, parent.key) == ("Parent", ("a", "b"), (1, 0))
    assert [column.affinity for column in parent.all_columns] == ["TEXT", "INTEGER", "BLOB"]
    assert (parent.has_rowid_key, parent.has_autoincrement) == (False, False)
    assert (child.has_rowid_key, child.has_autoincrement) == (True, True)


def test_a_view_is_neither_a_table_nor_the_trigger_of_its_name(connection):
    assert schema.read_table(connection, "seen") is None
    assert schema.find_table_or_view(connection, "seen").type == "view"


def test_keywords_count_only_outside_strings_and_comments(connection):
    child = schema.find_table_or_view(connection, "child")
    assert child.declares("ON DELETE CASCADE")
    assert not child.declares("ON UPDATE")
    assert not schema.describe_table(connection, child).has_conflict_clause


def test_unique_indexes_report_columns_and_collations(connection):
    assert sorted(schema.unique_indexes(connection, "child")) == [
        (("",), ("BINARY",), True),
        (("code",), ("BINARY",), False),
    ]
    assert schema.unique_indexes(connection, "Parent") == [
        (("b", "a"), ("BINARY", "NOCASE"), False)
    ]


def test_foreign_keys_report_columns_and_actions(connection):
    to_parent = ("child", ("b", "a"), "parent", ("b", "a"), "NO ACTION", "CASCADE")
    to_itself = ("child", ("up",), "child", (), "NO ACTION", "NO ACTION")
    assert schema.foreign_keys(connection) == [to_parent, to_itself]
    assert schema.foreign_keys(connection, parent="Parent") == [to_parent]
