"""A batch of updates or deletes has the same result as its operations have one at a time."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from raftdjango.formats.entries import (
    FORMAT_VERSION,
    ApplyResultKind,
    Insert,
    RaiseFormatVersion,
    Table,
)
from raftdjango.node.applier import operations as operations_module
from tests.raftdjango.node.applier.replica import sql

T = Table("t", ("id", "value", "other"), (0,))
PLAIN = "CREATE TABLE t (id integer PRIMARY KEY, value UNIQUE, other)"
SCHEMAS = {
    "plain": [PLAIN],
    "text key": ["CREATE TABLE t (id text COLLATE NOCASE PRIMARY KEY, value UNIQUE, other)"],
    "no key": ["CREATE TABLE t (id, value UNIQUE ON CONFLICT REPLACE, other)"],
    "trigger": [
        PLAIN,
        "CREATE TRIGGER u AFTER UPDATE OF value ON t BEGIN UPDATE t SET other = 0; END",
        "CREATE TRIGGER d AFTER DELETE ON t BEGIN UPDATE t SET other = 0; END",
    ],
    "foreign key": ["CREATE TABLE t (id integer PRIMARY KEY, value, other REFERENCES t)"],
    "generated": [
        "CREATE TABLE t (id integer PRIMARY KEY, value, other, g AS (value) REFERENCES t)"
    ],
}


def make_node(replica, schema, rows=8):
    node = replica(*schema)
    node.do(RaiseFormatVersion(FORMAT_VERSION))
    node.apply(*[Insert(T, (n, n, 1)) for n in range(rows)])
    return node


def random_operations(node, random):
    """Return changes that were captured on the current rows, sometimes with a mistake."""
    keys = [key for (key,) in node.select("SELECT id FROM t")]
    keys = random.sample(keys, min(5, len(keys)))
    keys += random.choices([[], keys[:1], [99]], weights=[6, 1, 1])[0]
    if random.random() < 0.2:
        return [node.delete(T, key) for key in keys]
    names = random.choice([["value"], ["value"], ["other"], ["id"], [], ["value", "other"]])
    operations = [
        node.update(T, key, **{name: random.randrange(30) for name in names}) for key in keys
    ]
    if len(operations) > 1 and random.random() < 0.2:
        operations[1] = replace(operations[1], key=operations[0].key)
    return operations


@pytest.mark.parametrize("schema", SCHEMAS.values(), ids=SCHEMAS)
def test_batches_agree_with_single_operations(replica, monkeypatch, schema):
    for seed in range(8):
        random = Random(seed)
        nodes = {2: make_node(replica, schema), 100: make_node(replica, schema)}
        for _ in range(20):
            operations = random_operations(nodes[2], random)
            results = set()
            for batch_rows, node in nodes.items():
                monkeypatch.setattr(operations_module, "CHECKED_BATCH_ROWS", batch_rows)
                results.add(node.apply(*operations))
            assert len(results) == 1, (seed, operations)
        assert nodes[2].dump() == nodes[100].dump(), seed


def test_a_batch_reads_its_rows_with_one_query(replica):
    node = make_node(replica, [PLAIN], rows=600)
    updates = [node.update(T, key, other=2) for key in range(600)]
    statements = []
    node.connection.set_trace_callback(statements.append)
    assert node.apply(*updates).kind is ApplyResultKind.APPLIED
    assert (
        sum('+"value"' in statement for statement in statements)
        == 600 // operations_module.CHECKED_BATCH_ROWS
    )
    assert node.select("SELECT sum(other) FROM t") == [(1200,)]


def test_an_unreadable_row_does_not_hide_an_earlier_conflict(replica):
    node = make_node(replica, [PLAIN], rows=60)
    deletes = [node.delete(T, key) for key in range(60)]
    node.apply(sql("UPDATE t SET other = iif(id, CAST(x'ff' AS text), 2)"))
    result = node.apply(*deletes)
    assert (result.kind, result.key) == (ApplyResultKind.CONFLICT, (0,))
