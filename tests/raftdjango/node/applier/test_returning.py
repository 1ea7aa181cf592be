"""A member whose SQLite has no RETURNING gets the same apply results and rows as the others."""

from __future__ import annotations

from contextlib import closing
from unittest import mock

from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftdjango.formats.entries import BlindInsert, ChangeWhere, InsertStaged, Stage, Table
from raftdjango.node.applier import returning
from tests.raftdjango.node.applier.replica import Replica, sql

T = Table("t", ("id", "parent", "size"), (0,))
SCHEMA = (
    "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, parent INTEGER DEFAULT 2 REFERENCES t,"
    " size INTEGER, twin INTEGER AS (nullif(size, 0)) REFERENCES t)"
)
ROWS = "INSERT INTO t VALUES (1, NULL, 0), (2, 1, 0), (3, 2, 1), (4, 99, 0)"
"""The last row is an orphan, which affects only the writes that touch that row."""

keys = st.integers(0, 7)
values = keys | st.none() | st.just("2")
conditions = st.just(("", ())) | st.tuples(
    st.sampled_from(["WHERE id > ?", 'WHERE "t"."parent" = ?', "WHERE size IS NOT ?"]),
    st.tuples(values),
)
assignments = st.sampled_from(
    [((1,), "SET parent = ?"), ((2,), "SET size = CASE WHEN size = 'WHERE ?' THEN 0 ELSE ? END")]
)
operations = st.one_of(
    st.builds(lambda where: ChangeWhere(T, (), *where), conditions),
    st.builds(
        lambda to, value, where: ChangeWhere(T, to[0], f"{to[1]} {where[0]}", (value, *where[1])),
        assignments,
        values,
        conditions,
    ),
    st.builds(
        lambda key, size: BlindInsert(T, (0, 2), (key, size), (0, 1), ("twin",)), values, values
    ),
    st.builds(lambda size: BlindInsert(T, (2,), (size,), (0, 2), without_key=True), values),
    st.lists(st.tuples(st.integers(5, 7), values, values), min_size=1, max_size=2).map(tuple),
)


def outcomes(steps):
    node = Replica(SCHEMA)
    with closing(node.connection):
        node.apply(sql(ROWS), foreign_keys_off=True)
        found = []
        for number, step in enumerate(steps):
            operation = step
            if isinstance(step, tuple):
                node.do(Stage(10 * number, step))
                operation = InsertStaged(T, 10 * number, len(step))
            found.append((node.apply(operation), node.select("SELECT * FROM t")))
        return found


@example([ChangeWhere(T, (1,), "SET parent = ? WHERE parent = ?", (7, 1))])
@example([ChangeWhere(T, (), "WHERE id = ?", (1,)), ((5, 1, 7),), ((5, 1, 1),)])
@settings(max_examples=40)
@given(st.lists(operations, max_size=5))
def test_results_are_the_same_with_and_without_returning(steps):
    expected = outcomes(steps)
    with mock.patch.object(returning, "HAS_RETURNING", new=False):
        assert outcomes(steps) == expected
