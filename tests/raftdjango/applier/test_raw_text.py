"""A row with text that is no UTF-8, which the applier cannot read, does not stop it."""

from __future__ import annotations

from raftdjango.entries import ApplyResultKind, BlindUpdate, Table
from tests.raftdjango.applier.replica import sql

T = Table("t", ("id", "parent", "v"), (0,))


def test_a_table_can_be_dropped_after_such_a_row_was_met(replica):
    node = replica(
        "CREATE TABLE t (id integer PRIMARY KEY, parent REFERENCES t, v)",
        "CREATE TABLE other (id integer PRIMARY KEY)",
        "INSERT INTO t VALUES (1, NULL, CAST(x'ff' AS TEXT))",
    )
    assert node.apply(BlindUpdate(T, ((1,),), ((1, 1),))).kind is ApplyResultKind.OPERATIONAL_ERROR
    assert node.apply(sql("DROP TABLE other")).kind is ApplyResultKind.APPLIED
