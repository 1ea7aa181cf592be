"""Pins every apply result whose message or table is chosen by raftdjango rather than by SQLite.

Each node computes apply results itself and stores them in `raftdjango_outcome`, which the nodes
compare. If a release rewords a message, a cluster that runs both releases diverges as soon as that
error occurs. The texts are therefore frozen, even where they could be better worded.

The expected values are the results of release 0.4. If a test fails, restore the text instead of
updating the test. Changing a result requires a new format version.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import pytest

from raftdjango.formats.entries import (
    ApplyResult,
    ApplyResultKind,
    BindIncarnation,
    BlindDelete,
    BlindInsert,
    BlindUpdate,
    Body,
    ChangeWhere,
    Delete,
    Insert,
    InsertStaged,
    KeyLease,
    Operation,
    Query,
    RaiseFormatVersion,
    Reads,
    Row,
    Stage,
    Table,
    Update,
    ValidatedRead,
    WriteSet,
    decode_apply_result,
    row_digest,
)
from raftdjango.formats.sql.values import INTEGER_MAX
from tests.raftdjango.node.applier.replica import Replica, sql

if TYPE_CHECKING:
    from collections.abc import Callable

RELEASED_FORMAT_VERSION = 9
"""The highest format version that release 0.4 supports."""
SCHEMA = (
    "CREATE TABLE parent (id INTEGER PRIMARY KEY, value)",
    "INSERT INTO parent VALUES (1, 'a'), (2, 'b')",
    "CREATE TABLE child (id INTEGER PRIMARY KEY, value REFERENCES parent ON DELETE RESTRICT)",
    "INSERT INTO child VALUES (1, 1)",
    "CREATE TABLE nullable (id TEXT PRIMARY KEY, value)",
    "INSERT INTO nullable VALUES (NULL, 1), (NULL, 2)",
    "CREATE TABLE exhausted (id INTEGER PRIMARY KEY, value)",
    f"INSERT INTO exhausted VALUES ({INTEGER_MAX}, 1)",
    "CREATE TABLE ignoring (id INTEGER PRIMARY KEY, value)",
    "CREATE TRIGGER skip_row BEFORE INSERT ON ignoring BEGIN SELECT RAISE(IGNORE); END",
    "CREATE TABLE orphan (id INTEGER PRIMARY KEY, value REFERENCES missing (id))",
    "CREATE TABLE keyless (id INTEGER PRIMARY KEY, value)",
    "CREATE TABLE mismatched (id INTEGER PRIMARY KEY, value REFERENCES keyless (value))",
    "CREATE TABLE source (id INTEGER PRIMARY KEY, value)",
    "INSERT INTO source VALUES (1, 1)",
    "CREATE TABLE derived (id INTEGER PRIMARY KEY,"
    " computed AS (id) REFERENCES source ON UPDATE CASCADE)",
    "INSERT INTO derived VALUES (1)",
    # Updating the value in the first row cascades through all the other rows.
    "CREATE TABLE chain (id INTEGER PRIMARY KEY, value, previous, UNIQUE (id, value),"
    " FOREIGN KEY (previous, value) REFERENCES chain (id, value) ON UPDATE CASCADE)",
    "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 260)"
    " INSERT INTO chain SELECT n, 0, nullif(n - 1, 0) FROM numbers",
)
SCHEMA_VERSION = 2
"""The log index of the entry that creates the schema."""


def table(name: str) -> Table:
    return Table(name, ("id", "value"), (0,))


PARENT = table("parent")
CHILD = table("child")
CHAIN = Table("chain", ("id", "value", "previous"), (0,))
ALLOCATOR = Table("raftdjango_key", ("table_name", "next_key"), (0, 1))
STALE_DIGEST = row_digest((1, "stale"))
STALE_QUERY = Query("SELECT id FROM parent", (), 1, 1, STALE_DIGEST, ("parent",))


class Case(NamedTuple):
    """A command, its expected result, and the commands to apply before it."""

    body: Body
    expected: ApplyResult
    setup: tuple[Body, ...] = ()


def write(*operations: Operation, reads: Reads | None = None, fence: bytes = b"") -> WriteSet:
    return WriteSet(SCHEMA_VERSION, operations, reads=reads, fence=fence)


def conflict(message: str, table: str = "", key: Row = ()) -> ApplyResult:
    return ApplyResult(ApplyResultKind.CONFLICT, table, key, message)


def operational_error(message: str, table: str = "", key: Row = ()) -> ApplyResult:
    return ApplyResult(ApplyResultKind.OPERATIONAL_ERROR, table, key, message)


def foreign_key_error(kind: ApplyResultKind) -> ApplyResult:
    return ApplyResult(kind, "child", (), "FOREIGN KEY constraint failed")


CONCURRENT_WRITE = write(Insert(PARENT, (3, "c")))
CASES = {
    "schema changed": Case(WriteSet(0, (Insert(PARENT, (3, "c")),)), conflict("schema")),
    "migration lock lost": Case(write(sql("DROP TABLE orphan"), fence=b"id"), conflict("fence")),
    "any table changed since the snapshot": Case(
        write(Insert(PARENT, (4, "d")), reads=Reads(SCHEMA_VERSION, ("",), ())),
        conflict("read"),
        setup=(CONCURRENT_WRITE,),
    ),
    "named table changed since the snapshot": Case(
        write(Insert(PARENT, (4, "d")), reads=Reads(SCHEMA_VERSION, ("parent",), ())),
        conflict("read", "parent"),
        setup=(CONCURRENT_WRITE,),
    ),
    "query result changed": Case(
        write(Insert(PARENT, (4, "d")), reads=Reads(SCHEMA_VERSION, (), (STALE_QUERY,))),
        conflict("read", "parent"),
        setup=(CONCURRENT_WRITE,),
    ),
    "row changed": Case(
        write(Update(PARENT, (1,), STALE_DIGEST, ((1, "x"),))), conflict("changed", "parent", (1,))
    ),
    "row deleted": Case(
        write(Delete(PARENT, (9,), STALE_DIGEST)), conflict("gone", "parent", (9,))
    ),
    "row inserted": Case(
        write(ValidatedRead(PARENT, (1,), b"")), conflict("present", "parent", (1,))
    ),
    "unexpected row count": Case(
        write(BlindDelete(PARENT, ((9,),), expected_rows=1)), conflict("rows", "parent", (9,))
    ),
    "row ignored by a trigger": Case(
        write(Insert(table("ignoring"), (1, 1))), conflict("rows", "ignoring")
    ),
    "chosen keys already used": Case(
        write(ValidatedRead(ALLOCATOR, ("parent", 1), b""), Insert(PARENT, (1, "x"))),
        conflict("keys", "parent"),
    ),
    "conditional delete with a foreign key action": Case(
        write(ChangeWhere(PARENT, (), "WHERE id = 2", ())), conflict("one by one", "parent")
    ),
    "conditional update fails": Case(
        write(ChangeWhere(table("nullable"), (0,), "SET id = 'same'", ())),
        conflict("one by one", "nullable"),
    ),
    "staged rows missing": Case(write(InsertStaged(PARENT, 50, 1)), conflict("gone", "parent")),
    "staged row numbers in use": Case(
        Stage(1, ((1, "a"),)),
        conflict("Another transaction has staged rows under these numbers. Run it again."),
        setup=(Stage(1, ((1, "a"),)),),
    ),
    "node bound to another incarnation": Case(
        BindIncarnation("a", b"2" * 16),
        conflict("bound", "raftdjango_member", ("a",)),
        setup=(BindIncarnation("a", b"1" * 16),),
    ),
    "duplicate null key": Case(
        write(Delete(table("nullable"), (None,), STALE_DIGEST)),
        operational_error("the key is not unique in table nullable", "nullable", (None,)),
    ),
    "write to a system table": Case(
        write(Insert(ALLOCATOR, ("parent", 1))),
        operational_error("table raftdjango_key may not be modified", "raftdjango_key"),
    ),
    "rename to a reserved name": Case(
        write(sql("ALTER TABLE nullable RENAME TO raftdjango_custom")),
        operational_error("the name raftdjango_custom is reserved"),
    ),
    "error from the sqlite3 module": Case(
        write(sql("DELETE FROM nullable WHERE id = ?")),
        operational_error("the statement or its parameters are not acceptable to SQLite"),
    ),
    "lease for a missing table": Case(
        KeyLease("missing", 1), operational_error("no such table: missing", "missing")
    ),
    "lease for a text key": Case(
        KeyLease("nullable", 1),
        operational_error("table nullable has no integer primary key", "nullable"),
    ),
    "no keys left to lease": Case(
        KeyLease("exhausted", 1), operational_error("table exhausted has no keys left", "exhausted")
    ),
    "no keys left for SQLite to assign": Case(
        write(BlindInsert(table("exhausted"), (1,), (2,))),
        operational_error("table exhausted has no keys left", "exhausted"),
    ),
    "foreign key to a missing table": Case(
        write(Insert(table("orphan"), (1, 1))), operational_error("no such table: main.missing")
    ),
    "foreign key to a column that is not unique": Case(
        write(Insert(table("mismatched"), (1, 1))),
        operational_error('foreign key mismatch - "mismatched" referencing "keyless"'),
    ),
    "cascade to a generated column": Case(
        write(BlindUpdate(table("source"), ((1,),), ((0, 2),))),
        operational_error('cannot UPDATE generated column "computed"'),
    ),
    "cascade too deep": Case(
        write(BlindUpdate(CHAIN, ((1,),), ((1, 1),))),
        operational_error("too many levels of trigger recursion"),
    ),
    "captured row without a parent": Case(
        write(Insert(CHILD, (2, 9))), foreign_key_error(ApplyResultKind.CONSTRAINT_CONFLICT)
    ),
    "blind insert without a parent": Case(
        write(BlindInsert(CHILD, (0, 1), (2, 9))),
        foreign_key_error(ApplyResultKind.INTEGRITY_ERROR),
    ),
    "restricted delete": Case(
        write(BlindDelete(PARENT, ((1,),))), foreign_key_error(ApplyResultKind.INTEGRITY_ERROR)
    ),
}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES.keys())
def test_stored_result_matches_release_0_4(replica: Callable[..., Replica], case: Case) -> None:
    node = replica()
    node.do(RaiseFormatVersion(RELEASED_FORMAT_VERSION))
    schema = WriteSet(0, tuple(map(sql, SCHEMA)), foreign_keys_off=True)
    for body in (schema, *case.setup):
        assert node.do(body).kind is ApplyResultKind.APPLIED

    assert node.do(case.body) == case.expected

    ((stored,),) = node.select(
        "SELECT verdict FROM raftdjango_outcome WHERE log_index = ?", node.state.applied_index
    )
    assert decode_apply_result(stored) == case.expected
