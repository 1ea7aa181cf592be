"""A row that contains invalid UTF-8 does not stop the applier."""

from __future__ import annotations

from raftdjango.formats.entries import ApplyResultKind, BlindUpdate, Table
from tests.raftdjango.node.applier.replica import sql

T = Table("t", ("id", "parent", "v"), (0,))


def test_table_can_be_dropped_after_reading_invalid_utf8_failed(replica):
    node = replica(
        "CREATE TABLE t (id integer PRIMARY KEY, parent REFERENCES t, v)",
        "CREATE TABLE other (id integer PRIMARY KEY)",
        "INSERT INTO t VALUES (1, NULL, CAST(x'ff' AS TEXT))",
    )
    assert node.apply(BlindUpdate(T, ((1,),), ((1, 1),))).kind is ApplyResultKind.OPERATIONAL_ERROR
    assert node.apply(sql("DROP TABLE other")).kind is ApplyResultKind.APPLIED
