"""Tests that triggers and full-text tables give the same results however the log is batched."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdjango.backends.sqlite3.capture.project_triggers import CONDITION, INSERT_MARKER_SQL
from raftdjango.formats.entries import ApplyResultKind, BlindDelete, BlindUpdate, Insert, Table
from raftdjango.node.applier import EnvironmentFault
from raftdjango.node.applier.digests import project_tables, tables_digest
from tests.raftdjango.node.applier.replica import Replica

ITEM = Table("item", ("id", "body"), (0,))
AUDIT = Table("audit", ("id", "body"), (0,))
SCHEMA = (
    "CREATE TABLE item (id INTEGER PRIMARY KEY, body TEXT)",
    "CREATE TABLE audit (id INTEGER PRIMARY KEY, body TEXT)",
    f"CREATE TRIGGER audited AFTER INSERT ON item WHEN {CONDITION}"
    " BEGIN INSERT INTO audit (body) VALUES (NEW.body); END",
    "CREATE TRIGGER checked BEFORE INSERT ON item WHEN NEW.body = 'no'"
    " BEGIN SELECT RAISE(ABORT, 'never'); END",
)
INDEX = (
    "CREATE VIRTUAL TABLE found USING fts5 (body, content='item', content_rowid='id')",
    "CREATE TRIGGER index_insert AFTER INSERT ON item BEGIN"
    " INSERT INTO found (rowid, body) VALUES (NEW.id, NEW.body); END",
    "CREATE TRIGGER index_delete AFTER DELETE ON item BEGIN"
    " INSERT INTO found (found, rowid, body) VALUES ('delete', OLD.id, OLD.body); END",
    "CREATE TRIGGER index_update AFTER UPDATE ON item BEGIN"
    " INSERT INTO found (found, rowid, body) VALUES ('delete', OLD.id, OLD.body);"
    " INSERT INTO found (rowid, body) VALUES (NEW.id, NEW.body); END",
)


def indexed(node: Replica) -> list[tuple[object, ...]]:
    """Return every word in the full-text index, with its location."""
    node.connection.execute(
        "CREATE VIRTUAL TABLE temp.words USING fts5vocab (main, found, instance)"
    )
    try:
        return node.select("SELECT * FROM temp.words")
    finally:
        node.connection.execute("DROP TABLE temp.words")


def test_applier_does_not_refire_triggers_whose_rows_were_captured(replica):
    node = replica(*SCHEMA)
    node.apply(Insert(ITEM, (1, "a")), Insert(AUDIT, (1, "a")))
    node.apply(Insert(ITEM, (2, "b")))
    assert node.select("SELECT * FROM audit") == [(1, "a")]
    assert node.select("SELECT * FROM raftdjango_lock") == []


def test_triggers_fire_in_an_application_process(replica):
    node = replica(*SCHEMA)
    node.connection.execute("BEGIN")
    node.connection.execute(INSERT_MARKER_SQL)
    node.connection.execute("INSERT INTO item VALUES (1, 'a')")
    assert node.select("SELECT body FROM audit") == [("a",)]
    node.connection.execute("ROLLBACK")


def test_trigger_that_aborts_on_apply_is_a_constraint_conflict(replica):
    result = replica(*SCHEMA).apply(Insert(ITEM, (1, "no")))
    assert (result.kind, result.message) == (ApplyResultKind.CONSTRAINT_CONFLICT, "never")


def test_rows_with_triggers_are_left_to_the_applier_thread(replica):
    node = replica(*SCHEMA)
    node.apply(Insert(ITEM, (1, "a")))
    for table, waits in ((ITEM, True), (AUDIT, False)):
        entries = node.entries([node.command(Insert(table, (2, "b")))])
        assert (node.applier.apply_inline(entries) is None) is waits


class TestIncompleteIndex:
    """The project created a full-text index on a non-empty table and did not populate it."""

    BEFORE = (*SCHEMA[:1], "INSERT INTO item VALUES (1, 'a b c'), (2, 'd e f')")

    def test_incomplete_index_is_rebuilt(self, replica):
        node = replica(*self.BEFORE, *INDEX)
        changes = [BlindUpdate(ITEM, ((key,),), ((1, "x"),)) for key in (1, 2)]
        applied = node.batch([node.command(Insert(ITEM, (3, "g"))), *map(node.command, changes)])
        assert [outcome.result.kind for outcome in applied] == [ApplyResultKind.APPLIED] * 3
        assert [row[:3] for row in indexed(node)] == [
            ("g", 3, "body"),
            ("x", 1, "body"),
            ("x", 2, "body"),
        ]
        node.connection.execute("INSERT INTO found (found) VALUES ('integrity-check')")

    def test_index_made_inconsistent_within_the_batch_is_rebuilt(self, replica):
        node = replica(SCHEMA[0], *INDEX[:3], "INSERT INTO item VALUES (1, 'a'), (2, 'b c')")
        changes = [BlindUpdate(ITEM, ((1,),), ((1, "a x y"),))]
        changes += [BlindDelete(ITEM, ((key,),)) for key in (1, 2)]
        applied = node.batch(list(map(node.command, changes)))
        assert [outcome.result.kind for outcome in applied] == [ApplyResultKind.APPLIED] * 3
        assert indexed(node) == []

    def test_incomplete_contentless_index_stops_the_node(self, replica):
        contentless = INDEX[0].replace("'item', content_rowid='id'", "''")
        node = replica(*self.BEFORE, contentless, *INDEX[1:])
        with pytest.raises(EnvironmentFault, match="malformed"):
            node.apply(BlindUpdate(ITEM, ((1,),), ((1, "x"),)))
        assert node.select("SELECT body FROM item WHERE id = 1") == [("a b c",)]


def test_a_node_whose_sqlite_has_no_full_text_search_stops(replica):
    """Otherwise the node would continue with a different schema than the other nodes."""
    with pytest.raises(EnvironmentFault, match="no such module: fts9"):
        replica("CREATE VIRTUAL TABLE found USING fts9 (body)")


words = st.lists(st.sampled_from(["ada", "bob", "cy"]), max_size=4).map(" ".join)
changes = st.tuples(st.sampled_from(["insert", "update", "delete"]), st.integers(1, 6), words)


@settings(max_examples=100)
@given(
    st.lists(st.lists(changes, min_size=1, max_size=3), min_size=3, max_size=20),
    st.lists(st.integers(1, 20), max_size=5),
)
def test_full_text_index_does_not_depend_on_batch_boundaries(plan, borders):
    first, second, third = (Replica(*SCHEMA, *INDEX) for _ in range(3))
    try:
        log = []
        expected = []
        for steps in plan:
            made = [
                Insert(ITEM, (key, body))
                if what == "insert"
                else node_change(first, what, key, body)
                for what, key, body in steps
            ]
            log += first.entries([first.command(*made)])
            expected += first.applier.apply_batch(log[-1:])
        edges = [0, *sorted({border for border in borders if border < len(log)}), len(log)]
        done = [
            applied
            for start, end in itertools.pairwise(edges)
            for applied in second.applier.apply_batch(log[start:end])
        ]
        assert done == third.applier.apply_batch(log) == expected
        names = project_tables(first.connection)
        assert {"item", "found_config"} <= set(names)
        for node in (second, third):
            assert tables_digest(node.connection, names) == tables_digest(first.connection, names)
            assert indexed(node) == indexed(first)
        first.connection.execute("INSERT INTO found (found) VALUES ('integrity-check')")
    finally:
        for node in (first, second, third):
            node.connection.close()


def node_change(node: Replica, what: str, key: int, body: str) -> object:
    """Return an update or a delete of the current row, or a read if the row does not exist."""
    if not node.row(ITEM, key):
        return node.read(ITEM, key)
    return node.delete(ITEM, key) if what == "delete" else node.update(ITEM, key, body=body)
