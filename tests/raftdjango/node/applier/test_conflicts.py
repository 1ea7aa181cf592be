"""The applier validates a transaction's table reads and legacy queries at its log index."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from raftdjango.formats.entries import (
    ApplyResult,
    ApplyResultKind,
    BlindDelete,
    BlindInsert,
    BlindUpdate,
    ChangeWhere,
    Delete,
    Insert,
    Operation,
    Query,
    Reads,
    Table,
    Update,
    ValidatedRead,
    row_digest,
)
from raftdjango.formats.sql.schema import fold_case
from raftdjango.node.applier import Applier, EnvironmentFault
from raftdjango.testing.applier import verify_digest
from tests.raftdjango.node.applier.replica import Replica, sql

if TYPE_CHECKING:
    from collections.abc import Callable

SCHEMA = (
    "CREATE TABLE p (id integer PRIMARY KEY AUTOINCREMENT, name text UNIQUE)",
    "CREATE TABLE Child (id integer PRIMARY KEY,"
    " p int REFERENCES p (id) ON DELETE CASCADE ON UPDATE CASCADE)",
    "CREATE TABLE other (id integer PRIMARY KEY, n int)",
)
P = Table("p", ("id", "name"), (0,))
CHILD = Table("Child", ("id", "p"), (0,))
OTHER = Table("other", ("id", "n"), (0,))
APPLIED = ApplyResultKind.APPLIED


@pytest.fixture
def node(replica: Callable[..., Replica]) -> Replica:
    made = replica(*SCHEMA)
    made.apply(Insert(P, (1, "a")), Insert(P, (2, "b")), Insert(CHILD, (1, 1)))
    return made


def last_changes(node: Replica) -> dict[str, int]:
    return dict(node.select("SELECT name, log_index FROM raftdjango_changes"))


def now(node: Replica) -> int:
    return node.applier.state.applied_index


def commit(node: Replica, reads: Reads, *operations: Operation, **options: Any) -> ApplyResult:
    return node.apply(*(operations or (Insert(OTHER, (now(node), 0)),)), reads=reads, **options)


def conflict(table: str) -> ApplyResult:
    return ApplyResult(ApplyResultKind.CONFLICT, table=table, message="read")


# The table of last changes ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("operation", "changed"),
    [
        (Insert(P, (3, "c")), "p"),
        (Update(P, (2,), row_digest((2, "b")), ((1, "c"),)), "p"),
        (Update(P, (2,), row_digest((2, "b")), ()), ""),
        (ValidatedRead(P, (2,), row_digest((2, "b"))), ""),
        (Delete(CHILD, (1,), row_digest((1, 1))), "child"),
        (BlindInsert(P, (0, 1), (3, "c")), "p"),
        (BlindUpdate(P, ((2,),), ((1, "c"),)), "p"),
        (BlindUpdate(P, ((9,),), ((1, "c"),)), ""),
        (BlindUpdate(P, ((1,),), ((0, 7),)), "p child"),
        (BlindDelete(P, ((2,),)), "p"),
        (BlindDelete(P, ((1,),)), "p child"),
        (BlindDelete(P, ((9,),)), ""),
        (ChangeWhere(P, (1,), "SET name = ? WHERE id = ?", ("x", 2)), "p"),
        (ChangeWhere(P, (1,), "SET name = ? WHERE id = ?", ("x", 9)), ""),
        (Insert(P, (3, "a")), ""),
        (BlindDelete(P, ((1,),), expected_rows=5), ""),
    ],
    ids=str,
)
def test_operation_records_the_tables_it_changes(node, operation, changed):
    before = last_changes(node)
    node.apply(operation)
    assert last_changes(node) == before | dict.fromkeys(changed.split(), now(node))


def test_table_change_is_recorded_at_its_own_index_within_a_batch(node):
    start = now(node)
    commands = [node.command(Insert(OTHER, (n, 0))) for n in range(3)]
    rejected = node.command(Insert(P, (9, "a")))
    node.batch([*commands, node.command(Insert(P, (5, "e"))), rejected, None])
    assert last_changes(node) == {"other": start + 3, "p": start + 4, "child": start}


def test_statement_clears_the_recorded_table_changes(node):
    node.apply(sql("ALTER TABLE other RENAME TO another"))
    assert last_changes(node) == {}
    reads = Reads(now(node), ("", "p", "another"), ())
    assert commit(node, reads, Insert(P, (5, "e"))).kind is APPLIED


def test_names_are_compared_as_sqlite_does():
    assert fold_case("Ärger_X") == "Ärger_x" != fold_case("ärger_x")


# Tables -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["p", "P", "", "child", "CHILD"])
def test_read_of_a_changed_table_conflicts(node, name):
    reads = Reads(now(node), (name,), ())
    assert commit(node, reads, Insert(OTHER, (1, 1))).kind is APPLIED
    node.apply(Update(P, (2,), row_digest((2, "b")), ((1, "x"),)), Insert(CHILD, (2, 2)))
    assert commit(node, reads) == conflict(name)
    assert node.select("SELECT count(*) FROM other") == [(1,)], "nothing of it stays"
    assert commit(node, replace(reads, log_index=now(node))).kind is APPLIED


def test_read_of_an_unchanged_table_does_not_conflict(node):
    reads = Reads(now(node), ("other", "none"), ())
    node.apply(Insert(P, (3, "c")))
    assert commit(node, reads).kind is APPLIED


def test_a_blocks_own_changes_do_not_invalidate_its_reads(node):
    reads = Reads(now(node), ("p", "child", "other"), ())
    assert commit(node, reads, Insert(P, (3, "c")), Insert(OTHER, (1, 1))).kind is APPLIED


def test_a_change_in_the_same_batch_counts(node):
    reads = Reads(now(node), ("p",), ())
    write = node.command(Insert(P, (3, "c")))
    late = node.command(Insert(OTHER, (1, 1)), reads=reads)
    assert [outcome.result for outcome in node.batch([write, late])][1] == conflict("p")


def test_failed_change_in_the_same_batch_causes_no_conflict(node):
    reads = Reads(now(node), ("p",), ())
    rejected = node.command(Insert(P, (3, "c")), Insert(P, (4, "c")))
    late = node.command(Insert(OTHER, (1, 1)), reads=reads)
    kinds = [outcome.result.kind for outcome in node.batch([rejected, late])]
    assert kinds == [ApplyResultKind.CONSTRAINT_CONFLICT, APPLIED]


def test_reads_from_an_older_schema_conflict(node):
    reads = Reads(now(node), ("p",), ())
    version = node.applier.state.schema_version
    node.apply(sql("UPDATE p SET name = 'z' WHERE id = 1"))
    assert commit(node, reads, schema_version=version).message == "schema"
    only_statements = commit(node, reads, sql("DELETE FROM other"), schema_version=version)
    assert only_statements.message == "schema"


# Queries ----------------------------------------------------------------------------------------


@pytest.fixture
def names(node: Replica) -> Query:
    return node.query("SELECT name FROM p WHERE name < ?", ("c",), ("p",))


def check(node: Replica, since: int, *queries: Query) -> ApplyResult:
    return commit(node, Reads(since, (), queries))


def test_query_with_unchanged_result_does_not_conflict(node, names):
    since = now(node)
    node.apply(Insert(P, (3, "x")))
    assert check(node, since, names).kind is APPLIED


@pytest.mark.parametrize(
    "change",
    [
        Insert(P, (3, "bb")),
        Update(P, (2,), row_digest((2, "b")), ((1, "x"),)),
        Delete(P, (2,), row_digest((2, "b"))),
    ],
    ids=["a phantom", "a changed row", "a row less"],
)
def test_query_with_changed_result_conflicts(node, names, change):
    since = now(node)
    node.apply(change)
    assert check(node, since, names) == conflict("p")


def test_query_with_reordered_rows_does_not_conflict(node):
    since = now(node)
    before = node.query("SELECT name FROM p ORDER BY name", (), ("p",))
    node.apply(
        Update(P, (1,), row_digest((1, "a")), ((1, "swap"),)),
        Update(P, (2,), row_digest((2, "b")), ((1, "a"),)),
        Update(P, (1,), row_digest((1, "swap")), ((1, "b"),)),
    )
    assert check(node, since, replace(before, sql="SELECT name FROM p ORDER BY id")).kind is APPLIED


def test_query_with_fewer_duplicate_rows_conflicts(node):
    node.apply(Insert(OTHER, (1, 5)), Insert(OTHER, (2, 5)))
    since = now(node)
    fives = node.query("SELECT n FROM other", (), ("other",))
    node.apply(Delete(OTHER, (2,), row_digest((2, 5))))
    assert check(node, since, fives) == conflict("other")


def test_query_with_changed_storage_class_conflicts(node):
    node.apply(sql("CREATE TABLE loose (id integer PRIMARY KEY, x)"))
    loose = Table("loose", ("id", "x"), (0,))
    node.apply(Insert(loose, (1, 1)))
    since = now(node)
    query = node.query("SELECT x FROM loose", (), ("loose",))
    node.apply(Update(loose, (1,), row_digest((1, 1)), ((1, 1.0),)))
    assert check(node, since, query) == conflict("loose")


def test_a_query_is_not_repeated_if_its_tables_are_unchanged(node, names):
    wrong = replace(names, digest=bytes(16))
    assert check(node, now(node), wrong).kind is APPLIED


def test_query_that_now_fails_is_a_conflict_not_a_fault(node):
    since = now(node)
    broken = node.query("SELECT missing FROM p", (), ("p",))
    node.apply(Insert(P, (3, "c")))
    assert check(node, since, broken) == conflict("p")


def test_reads_are_validated_before_the_entrys_own_changes(node, names):
    since = now(node)
    node.apply(Insert(P, (3, "x")))
    reads = Reads(since, (), (names,))
    assert commit(node, reads, Insert(P, (4, "bb"))).kind is APPLIED


def test_entry_with_queries_or_many_read_tables_is_not_applied_inline(node, names):
    tables = Reads(0, ("other",), ())
    queries = Reads(now(node), (), (names,))
    batch = node.entries([node.command(Insert(OTHER, (1, 1)), reads=queries)])
    assert node.applier.apply_inline(batch) is None
    batch = node.entries([node.command(Insert(OTHER, (1, 1)), reads=tables)])
    assert node.applier.apply_inline(batch) is not None
    many = Reads(0, tuple(f"t{n}" for n in range(100)), ())
    batch = node.entries([node.command(Insert(OTHER, (2, 1)), reads=many)])
    assert node.applier.apply_inline(batch) is None


def test_entry_that_faults_records_no_table_change(node):
    node.applier = Applier(node.connection, after_write_set=partial(verify_digest, node.connection))
    node.applier.prepare()
    start = last_changes(node)
    write = node.command(Insert(P, (3, "c")))
    wrong = node.command(Insert(P, (4, "d")), expected_digest=bytes(16))
    with pytest.raises(EnvironmentFault):
        node.batch([write, wrong])
    late = Reads(now(node), ("p",), ())
    assert last_changes(node) == start | {"p": now(node)}, "the write before the fault, alone"
    assert commit(node, late).kind is APPLIED


def test_restarted_applier_still_detects_read_conflicts(node, names):
    since = now(node)
    node.apply(Insert(P, (3, "c")))
    node.applier = Applier(node.connection)
    node.applier.prepare()
    assert commit(node, Reads(since, ("p",), ())) == conflict("p")
