"""Tests that the gate rejects entries or halts the applier.

A fault must be attributed to the entry that caused it.
"""

from __future__ import annotations

import sqlite3
import threading

import pytest

from raftdjango.formats.entries import (
    FORMAT_VERSION,
    ApplyResultKind,
    BlindInsert,
    Insert,
    RaiseFormatVersion,
    Restore,
    Table,
)
from raftdjango.node.applier import Applier, ApplyGate, EnvironmentFault, Halted
from raftdjango.node.applier.errors import may_be_caused_by_entry
from tests.raftdjango.node.applier.replica import sql
from tests.support.waiting import wait_until

T = Table("t", ("id", "v"), (0,))
SCHEMA = "CREATE TABLE t (id integer PRIMARY KEY, v)"
ENDLESS = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT max(x) FROM n"


def inserts(node, *keys):
    return [node.command(Insert(T, (key, 0))) for key in keys]


def keys(node):
    return [key for (key,) in node.select("SELECT id FROM t")]


@pytest.mark.parametrize("way", ["apply_batch", "apply_inline"])
def test_rejected_entry_changes_nothing_and_keeps_its_result(replica, way):
    node = replica(SCHEMA)
    node.batch(inserts(node, 0))
    node.applier.gate = ApplyGate({4: "no"})
    commands = inserts(node, 1, 2, 3)
    applied = getattr(node.applier, way)(node.entries(commands))
    assert [outcome.result.message for outcome in applied] == ["", "no", ""]
    assert node.submit(commands[1]).kind is ApplyResultKind.OPERATIONAL_ERROR, "sent again"
    assert keys(node) == [0, 1, 3]


def test_an_entry_is_rejected_without_being_decoded_or_restored(replica):
    node = replica(SCHEMA)
    node.applier.gate = ApplyGate({2: "unknown", 3: "no file"})
    unknown_field = b"\xf8\x07\x01"
    applied = node.batch([inserts(node, 1)[0] + unknown_field, node.wrap(Restore(bytes(32)))])
    assert [outcome.result.message for outcome in applied] == ["unknown", "no file"]


def test_a_closed_gate_lets_the_earlier_entries_through(replica):
    node = replica(SCHEMA)
    assert node.applier.gate.close(4)
    with pytest.raises(Halted):
        node.batch(inserts(node, 1, 2, 3, 4))
    assert (keys(node), node.state.applied_index) == ([1, 2], 3)
    assert not node.applier.gate.close(3), "that one is committed"


def test_a_gate_that_closes_during_the_entry_stops_its_commit(replica):
    node = replica(SCHEMA)
    closed = []
    node.applier = Applier(
        node.connection, after_write_set=lambda _: closed.append(node.applier.gate.close(2))
    )
    node.applier.prepare()
    with pytest.raises(Halted):
        node.batch(inserts(node, 1))
    assert (closed, keys(node)) == ([True], [])


def test_an_endless_entry_can_be_interrupted(replica):
    node = replica(SCHEMA)
    faults = []

    def apply():
        with pytest.raises(EnvironmentFault) as caught:
            node.apply(Insert(T, (1, 0)), sql(ENDLESS))
        faults.append(caught.value)

    threading.Thread(target=apply, daemon=True).start()
    wait_until(lambda: node.applier.current, "the entry to begin")
    wait_until(lambda: node.applier.interrupt() or faults, "the applier to stop")
    assert (keys(node), node.state.applied_index) == ([], 1)


def test_unexpected_error_is_attributed_to_its_entry(replica):
    node = replica(
        SCHEMA, "CREATE TRIGGER i BEFORE INSERT ON t WHEN NEW.v BEGIN SELECT RAISE(IGNORE); END"
    )
    ignored = node.command(BlindInsert(T, (0, 1), (2, 1), returning=(1,)))
    with pytest.raises(EnvironmentFault, match="IndexError") as caught:
        node.batch([*inserts(node, 1), ignored, *inserts(node, 3)])
    assert may_be_caused_by_entry(caught.value)
    assert (keys(node), node.applier.current[0]) == ([1], node.state.applied_index + 1)
    assert node.applier.gate.close(3)


def test_a_full_disk_is_not_the_entrys_fault(replica, tmp_path):
    node = replica(SCHEMA, path=tmp_path / "db.sqlite3")
    node.connection.execute("PRAGMA max_page_count = 1")
    with pytest.raises(EnvironmentFault, match="SQLITE_FULL") as caught:
        node.apply(Insert(T, (1, bytes(100_000))))
    assert not may_be_caused_by_entry(caught.value)


@pytest.mark.parametrize(
    ("statement", "limit"),
    [
        ("SELECT of_a_newer_sqlite(1)", None),
        ("SELECT 'a' = 'b' COLLATE icu", None),
        ("CREATE TABLE u (a) OF A NEWER SQLITE", None),
        ("CREATE TABLE u (a) NEWER", None),
        ("CREATE VIRTUAL TABLE f USING fts5 (a, tokenize = newer)", None),
        ("CREATE VIRTUAL TABLE f USING fts4 (a, tokenize = newer)", None),
        ("SELECT ?9", sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER),
        ("SELECT ?, ?, ?, ?, ?, ?, ?, ?, ?", sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER),
        ("CREATE TABLE u (a, b, c, d, e, f, g, h, i)", sqlite3.SQLITE_LIMIT_COLUMN),
        ("SELECT 1" + " + 1" * 9, sqlite3.SQLITE_LIMIT_EXPR_DEPTH),
        ("SELECT 1" + " UNION SELECT 1" * 9, sqlite3.SQLITE_LIMIT_COMPOUND_SELECT),
        ("SELECT max(1, 2, 3, 4, 5, 6, 7, 8, 9)", sqlite3.SQLITE_LIMIT_FUNCTION_ARG),
    ],
)
def test_error_specific_to_this_sqlite_build_is_a_fault(replica, statement, limit):
    """Another node may apply the statement successfully, and the databases would diverge."""
    node = replica(SCHEMA)
    if limit is not None:
        node.connection.setlimit(limit, 8)
    assert node.apply(sql(statement)).kind is ApplyResultKind.OPERATIONAL_ERROR, (
        "as earlier releases"
    )
    node.do(RaiseFormatVersion(FORMAT_VERSION))
    with pytest.raises(EnvironmentFault) as caught:
        node.apply(sql(statement))
    assert may_be_caused_by_entry(caught.value)
