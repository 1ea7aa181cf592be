"""From format version 7, the applier follows SQLite more exactly than earlier releases did."""

from __future__ import annotations

import pytest

from raftdjango.formats.entries import (
    ApplyResultKind,
    Insert,
    InsertStaged,
    RaiseFormatVersion,
    Stage,
    Table,
)
from raftdjango.formats.entries.commands import EXACT_FORMAT_VERSION
from tests.raftdjango.node.applier.assigned_keys import create

ITEM = Table("item", ("id", "body"), (0,))
SCHEMA = "CREATE TABLE item (id INTEGER PRIMARY KEY, body TEXT)"


@pytest.fixture(params=[False, True], ids=["below", "exact"])
def exact(request):
    return request.param


@pytest.fixture
def make(replica, exact):
    def made(*schema):
        node = replica(*schema)
        # Fill the schema cache, which raising the format version must invalidate.
        node.applier._machine.schema.outgoing("item")
        node.do(RaiseFormatVersion(EXACT_FORMAT_VERSION if exact else EXACT_FORMAT_VERSION - 1))
        return node

    return made


def test_foreign_key_on_non_ascii_uppercase_column_is_checked_if_exact(make, exact):
    node = make(SCHEMA, 'CREATE TABLE child (id INTEGER PRIMARY KEY, "Ära" REFERENCES item (id))')
    node.apply(Insert(ITEM, (1, "a")), Insert(Table("child", ("id", "Ära"), (0,)), (1, 1)))
    result = node.apply(node.delete(ITEM, 1))
    assert result.kind is (
        ApplyResultKind.CONSTRAINT_CONFLICT if exact else ApplyResultKind.APPLIED
    )


def test_tables_differing_in_non_ascii_case_have_own_keys_if_exact(make, exact):
    names = "Ära", "ära"
    node = make(*[f'CREATE TABLE "{name}" (id INTEGER PRIMARY KEY, v)' for name in names])
    keys = [create(node, Table(name, ("id", "v"), (0,)), "a") for name in names]
    assert keys == [[1], [1 if exact else 2]]


@pytest.mark.parametrize("change", ["insert", "inserts", "staged", "update", "delete"])
def test_a_row_that_a_trigger_ignores_is_a_conflict(make, exact, change):
    node = make(
        SCHEMA,
        "INSERT INTO item VALUES (1, 'a')",
        "CREATE VIRTUAL TABLE found USING fts5 (body)",
        *[
            f"CREATE TRIGGER no_{event} BEFORE {event} ON item WHEN {row}.id < 3 BEGIN"
            " INSERT INTO found VALUES ('fired'); SELECT RAISE(IGNORE); END"
            for event, row in {"INSERT": "NEW", "UPDATE": "OLD", "DELETE": "OLD"}.items()
        ],
    )
    node.do(Stage(0, ((2, "b"), (3, "c"), (4, "d"))))
    operations = {
        "insert": [Insert(ITEM, (2, "b"))],
        "inserts": [Insert(ITEM, (2, "b")), Insert(ITEM, (3, "c"))],
        "staged": [InsertStaged(ITEM, 0, 2)],
        "update": [node.update(ITEM, 1, body="b")],
        "delete": [node.delete(ITEM, 1)],
    }[change]
    assert node.apply(*operations).kind is (
        ApplyResultKind.CONFLICT if exact else ApplyResultKind.APPLIED
    )
    assert node.select("SELECT count(*) FROM found") == [(0 if exact else 1,)]
    let_pass = InsertStaged(ITEM, 2, 1), Insert(ITEM, (5, "e")), Insert(ITEM, (6, "f"))
    assert node.apply(*let_pass).kind is ApplyResultKind.APPLIED


def test_a_trigger_may_replace_rows_of_a_full_text_table(make, exact):
    node = make(
        SCHEMA,
        "CREATE VIRTUAL TABLE found USING fts5 (body)",
        *[
            f"CREATE TRIGGER on_{event} AFTER {event} ON item BEGIN"
            " INSERT OR REPLACE INTO found (rowid, body) VALUES (NEW.id, NEW.body); END"
            for event in ("INSERT", "UPDATE")
        ],
    )
    node.apply(Insert(ITEM, (1, "a")))
    node.apply(node.update(ITEM, 1, body="b"))
    assert node.select("SELECT body FROM found") == [("b" if exact else "a",)]


def test_tables_own_conflict_clause_is_overridden(make):
    node = make(SCHEMA.replace("TEXT", "TEXT UNIQUE ON CONFLICT REPLACE"))
    node.apply(Insert(ITEM, (1, "a")))
    assert node.apply(Insert(ITEM, (2, "a"))).kind is ApplyResultKind.CONSTRAINT_CONFLICT
