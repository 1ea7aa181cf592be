"""Each node evaluates the condition of a `ChangeWhere` to find the rows to change."""

from __future__ import annotations

import pytest

from raftdjango.formats.entries import ApplyResult, ApplyResultKind, ChangeWhere, Table
from tests.raftdjango.node.applier.replica import sql

PARENT = Table("parent", ("id", "size"), (0,))
CHILD = Table("child", ("id", "parent", "note"), (0,))
SCHEMA = (
    "CREATE TABLE parent (id integer PRIMARY KEY, size integer CHECK (size > 0))",
    "CREATE TABLE child (id integer PRIMARY KEY, parent integer REFERENCES parent, note text)",
)
ONE_BY_ONE = ApplyResult(ApplyResultKind.CONFLICT, "parent", message="one by one")


@pytest.fixture
def node(replica):
    node = replica(*SCHEMA)
    node.apply(*(node.insert(PARENT, key, key) for key in (1, 2, 3)))
    node.apply(*(node.insert(CHILD, key, 1, "x") for key in (1, 2)))
    return node


def test_all_rows_that_meet_the_condition_are_changed(node):
    change = ChangeWhere(PARENT, (1,), "SET size = size + ? WHERE size > ?", (10, 1))
    assert node.apply(change) == ApplyResult(ApplyResultKind.APPLIED, row_count=2)
    assert node.select("SELECT size FROM parent") == [(1,), (12,), (13,)]
    assert node.apply(ChangeWhere(CHILD, (), "WHERE note = ?", ("x",))).row_count == 2
    assert node.apply(ChangeWhere(PARENT, (), "", ())).row_count == 3
    assert node.apply(ChangeWhere(PARENT, (), "", ())) == ApplyResult(ApplyResultKind.APPLIED)


def test_constraint_error_asks_for_row_by_row_execution(node):
    assert node.apply(ChangeWhere(PARENT, (1,), "SET size = size - ?", (2,))) == ONE_BY_ONE
    assert node.select("SELECT size FROM parent") == [(1,), (2,), (3,)]


def test_foreign_keys_are_enforced(node):
    reference = (ChangeWhere(CHILD, (1,), "SET parent = ?", (9,)), "child")
    referred = (ChangeWhere(PARENT, (), "WHERE size < ?", (3,)), "child")
    for change, table in (reference, referred):
        result = node.apply(change)
        assert (result.kind, result.table) == (ApplyResultKind.INTEGRITY_ERROR, table)
    assert node.apply(ChangeWhere(CHILD, (1,), "SET parent = ?", (2,))).row_count == 2
    assert node.apply(ChangeWhere(PARENT, (), "WHERE size <> ?", (2,))).row_count == 2
    assert node.select("SELECT parent FROM child") == [(2,), (2,)]


def test_cascading_delete_asks_for_row_by_row_execution(node):
    node.apply(
        sql("CREATE TABLE toy (id integer PRIMARY KEY, p REFERENCES parent ON DELETE CASCADE)")
    )
    assert node.apply(ChangeWhere(PARENT, (), "", ())) == ONE_BY_ONE
