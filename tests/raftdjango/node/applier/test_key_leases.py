"""An auto-increment key is never assigned twice, even after its row was deleted."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdjango.formats.entries import (
    ApplyResultKind,
    BlindDelete,
    BlindInsert,
    BlindUpdate,
    Insert,
    KeyLease,
    Table,
    ValidatedRead,
    row_digest,
)
from raftdjango.node.applier import Applier
from tests.raftdjango.node.applier.assigned_keys import create
from tests.raftdjango.node.applier.replica import Replica, sql

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    Make = Callable[..., Replica]

AUTO = "CREATE TABLE auto (id integer PRIMARY KEY AUTOINCREMENT, v)"
PLAIN = "CREATE TABLE Plain (id INTEGER PRIMARY KEY, v)"
TABLES = {"auto": Table("auto", ("id", "v"), (0,)), "Plain": Table("Plain", ("id", "v"), (0,))}
A = TABLES["auto"]
REBUILD = (
    "CREATE TABLE new__auto (id integer PRIMARY KEY AUTOINCREMENT, v, w)",
    "INSERT INTO new__auto SELECT id, v, 0 FROM auto",
    "DROP TABLE auto",
    "ALTER TABLE new__auto RENAME TO auto",
)


def keys_chosen(table: str, first: int) -> ValidatedRead:
    """Return the marker with which earlier releases claimed the keys from `first` upwards."""
    allocator = Table("raftdjango_key", ("table_name", "next_key"), (0, 1))
    return ValidatedRead(allocator, (table, first), b"")


def lease(node: Replica, table: str = "auto", count: int = 10) -> int:
    return node.do(KeyLease(table, count)).first_key


def chosen(node: Replica, table: Table, *keys: int) -> bytes:
    """A write-set whose keys were chosen without a lease."""
    rows = [Insert(table, (key, "chosen")) for key in keys]
    return node.command(keys_chosen(table.name, min(keys)), *rows)


@pytest.mark.parametrize("table", TABLES.values(), ids=TABLES)
@pytest.mark.parametrize("leased", [False, True])
def test_second_write_set_that_chose_the_same_keys_conflicts(
    replica: Make, table: Table, *, leased: bool
) -> None:
    """The conflict is detected even if the first write-set's rows have been deleted."""
    node = replica(AUTO, PLAIN)
    first = lease(node, table.name) + 10 if leased else 1
    one, other = (chosen(node, table, first, first + 1) for _ in range(2))
    assert node.submit(one).kind is ApplyResultKind.APPLIED
    node.apply(node.delete(table, first), node.delete(table, first + 1))
    result = node.submit(other)
    assert (result.kind, result.table) == (ApplyResultKind.CONFLICT, table.name)
    assert lease(node, table.name) == first + 2


def test_later_leases_start_above_chosen_keys(replica: Make) -> None:
    node = replica(AUTO)
    node.submit(chosen(node, A, 7, 8))
    assert node.select("SELECT * FROM raftdjango_key") == [("auto", 9)]
    lease(node)
    node.apply(Insert(A, (3, "of an older lease")))
    assert lease(node) == 19


def test_conflicting_write_set_does_not_advance_the_key_counter(replica: Make) -> None:
    node = replica(AUTO)
    twice = node.command(keys_chosen("auto", 500), Insert(A, (500, "x")), Insert(A, (500, "y")))
    assert node.submit(twice).kind is ApplyResultKind.CONSTRAINT_CONFLICT
    assert lease(node) == 1
    stale = node.command(keys_chosen("auto", 5), Insert(A, (600, "x")))
    assert node.submit(stale).kind is ApplyResultKind.CONFLICT
    assert lease(node) == 11


@pytest.mark.parametrize("table", TABLES.values(), ids=TABLES)
def test_leases_and_rows_below_chosen_keys_do_not_conflict(replica: Make, table: Table) -> None:
    """For example, the transaction may have discarded its own lease because it was too low."""
    node = replica(AUTO, PLAIN)
    command = chosen(node, table, 21, 22)
    assert lease(node, table.name, 20) == 1
    node.apply(Insert(table, (20, "of a lease")))
    assert node.submit(command).kind is ApplyResultKind.APPLIED


def test_row_above_chosen_keys_conflicts(replica: Make) -> None:
    node = replica(AUTO)
    command = chosen(node, A, 21)
    node.apply(Insert(A, (30, "a chosen key")))
    node.apply(node.delete(A, 30))
    assert node.submit(command).kind is ApplyResultKind.CONFLICT


def test_write_set_with_statements_ignores_outstanding_leases(replica: Make) -> None:
    """A migration that has already assigned keys does not conflict with an unused lease."""
    node = replica(AUTO)
    index = sql("CREATE INDEX i ON auto (v)")
    commands = [
        node.command(keys_chosen("auto", 1), Insert(A, (1, name)), index) for name in ("x", "y")
    ]
    lease(node)
    assert node.submit(commands[0]).kind is ApplyResultKind.APPLIED
    assert lease(node) == 11


def test_keys_can_be_chosen_for_a_table_created_in_the_same_entry(replica: Make) -> None:
    node = replica()
    command = node.command(keys_chosen("auto", 1), sql(AUTO), Insert(A, (1, "x")))
    assert node.submit(command).kind is ApplyResultKind.APPLIED
    assert lease(node) == 2


@pytest.mark.parametrize("key", [("auto",), ("auto", "x"), (None, 1), ("auto", 1)])
def test_validated_read_of_the_key_counter_is_rejected(
    replica: Make, key: tuple[object, ...]
) -> None:
    node = replica(AUTO)
    table = Table("raftdjango_key", ("table_name", "next_key"), tuple(range(len(key))))
    before = row_digest(("auto", 1)) if key == ("auto", 1) else b""
    result = node.apply(ValidatedRead(table, key, before), Insert(A, (1, "x")))
    assert result.message == "table raftdjango_key may not be modified"


def test_lease_fails_after_the_largest_key_was_used(replica: Make) -> None:
    node = replica(AUTO, PLAIN)
    for table in TABLES.values():
        assert node.submit(chosen(node, table, 2**63 - 1)).kind is ApplyResultKind.APPLIED
        assert node.do(KeyLease(table.name, 1)).message == f"table {table.name} has no keys left"


def test_keys_inserted_by_a_migration_are_not_leased_again(replica: Make) -> None:
    """The migration chose its keys without a lease and without a `keys_chosen()` marker."""
    node = replica(AUTO)
    node.apply(
        sql("ALTER TABLE auto ADD COLUMN w"),
        Insert(Table("auto", ("id", "v", "w"), (0,)), (5, 0, 0)),
    )
    node.apply(node.delete(Table("auto", ("id", "v", "w"), (0,)), 5))
    node.apply(*map(sql, REBUILD), foreign_keys_off=True)
    assert node.select("SELECT * FROM sqlite_sequence") == [("auto", 0)]
    assert lease(node) == 6


def test_a_rebuilt_table_keeps_keys_that_were_chosen(replica: Make) -> None:
    node = replica(AUTO)
    node.submit(chosen(node, A, 41))
    node.apply(node.delete(A, 41))
    node.apply(*map(sql, REBUILD), foreign_keys_off=True)
    assert lease(node) == 42


@pytest.mark.parametrize("rebuilt", [(), REBUILD])
def test_renamed_table_keeps_its_leases(replica: Make, rebuilt: tuple[str, ...]) -> None:
    node = replica(AUTO)
    lease(node)
    node.apply(Insert(A, (4, 0)))
    node.apply(node.delete(A, 4))
    node.apply(*map(sql, rebuilt), sql("ALTER TABLE auto RENAME TO other"))
    assert node.select("SELECT * FROM raftdjango_key") == [("other", 11)]
    assert lease(node, "other") == 11


def test_rebuilt_table_does_not_reuse_keys_of_deleted_rows(replica: Make) -> None:
    """Stock SQLite would reuse these keys after the rebuild."""
    node = replica(AUTO)
    node.apply(Insert(A, (70, 0)))
    node.apply(node.delete(A, 70))
    node.apply(*map(sql, REBUILD), foreign_keys_off=True)
    assert lease(node) == 71


def test_sequence_reset_does_not_affect_a_table_rebuilt_in_the_same_entry(replica: Make) -> None:
    node = replica(AUTO, AUTO.replace("auto", "b"))
    b = Table("b", A.columns, A.key)
    for table in (A, b):
        lease(node, table.name)
        node.apply(Insert(table, (4, 0)))
        node.apply(node.delete(table, 4))
    reset = "UPDATE sqlite_sequence SET seq = 0 WHERE name = 'b'"
    node.apply(*map(sql, REBUILD), sql(reset), foreign_keys_off=True)
    assert (lease(node), lease(node, "b")) == (11, 1)


def test_sequence_reset_works_for_a_table_named_drop_or_rename(replica: Make) -> None:
    node = replica(AUTO.replace("auto", "drop_or_rename"))
    lease(node, "drop_or_rename")
    node.apply(Insert(Table("drop_or_rename", A.columns, A.key), (4, 0)))
    node.apply(sql("DELETE FROM drop_or_rename"))
    node.apply(sql("DELETE FROM sqlite_sequence WHERE name = 'drop_or_rename'"))
    assert lease(node, "drop_or_rename") == 1


def test_leases_follow_tables_that_swap_names(replica: Make) -> None:
    node = replica(AUTO, AUTO.replace("auto", "b"))
    for count in (10, 20):
        lease(node, "auto" if count == 10 else "b", count)
    renames = [("auto", "tmp"), ("b", "auto"), ("tmp", "b")]
    node.apply(*(sql(f"ALTER TABLE {old} RENAME TO {new}") for old, new in renames))
    assert (lease(node, "auto"), lease(node, "b")) == (21, 11)


def test_renaming_a_column_keeps_the_leases(replica: Make) -> None:
    node = replica(AUTO)
    lease(node)
    node.apply(sql("ALTER TABLE auto RENAME COLUMN v TO w"))
    assert lease(node) == 11


def test_recreated_table_starts_at_key_1(replica: Make) -> None:
    node = replica(AUTO)
    lease(node)
    node.apply(sql("DROP TABLE auto"))
    node.apply(sql(AUTO))
    assert lease(node) == 1


@pytest.mark.parametrize("table", TABLES.values(), ids=TABLES)
def test_assigned_keys_are_above_all_used_and_leased_keys(replica: Make, table: Table) -> None:
    node = replica(AUTO, PLAIN)
    assert create(node, table, "a") == [1]
    assert lease(node, table.name) == 2
    assert create(node, table, "b", "c") == [12, 13], "others may still write those leased"
    node.apply(Insert(table, (5, "of the lease")))
    node.apply(Insert(table, (20, "chosen by the application")))
    assert create(node, table, "d") == [21]
    node.apply(node.delete(table, 20), node.delete(table, 21))
    assert create(node, table, "e") == [22], "those of rows that are gone are not given again"
    assert lease(node, table.name) == 23


@pytest.mark.parametrize(
    "word", [", autoincrement_step", " DEFAULT 'AUTOINCREMENT'", " /* AUTOINCREMENT */"]
)
def test_autoincrement_as_non_keyword_does_not_change_keys_after_restart(
    replica: Make, word: str
) -> None:
    node = replica(f"CREATE TABLE auto (id INTEGER PRIMARY KEY, v{word})")
    assert create(node, A, "a", "b") == [1, 2]
    node.apply(BlindDelete(A, ((2,),)))
    node.applier = Applier(node.connection)
    node.applier.prepare()
    assert create(node, A, "c") == [3]


def test_key_assignment_copes_with_non_integer_keys(replica: Make) -> None:
    node = replica("CREATE TABLE auto (id INTEGER PRIMARY KEY DESC, v)")
    node.apply(*[Insert(A, (key, "odd")) for key in (1, 2.5, "A-1", b"x")])
    assert create(node, A, "a") == [3]


def test_a_row_that_fails_uses_up_no_key(replica: Make) -> None:
    node = replica("CREATE TABLE auto (id integer PRIMARY KEY AUTOINCREMENT, v UNIQUE)")
    assert create(node, A, "a") == [1]
    result = node.apply(BlindInsert(A, (1,), ("a",), (0,), without_key=True))
    assert result.kind is ApplyResultKind.INTEGRITY_ERROR
    assert create(node, A, "b") == [2]


CASCADE = (
    "CREATE TABLE up (id INTEGER PRIMARY KEY, v UNIQUE)",
    "CREATE TABLE auto (id integer PRIMARY KEY AUTOINCREMENT REFERENCES up (v) ON UPDATE CASCADE,"
    " v CHECK (v <> 7))",
)
UP = Table("up", ("id", "v"), (0,))
PARENTS = (
    "INSERT INTO up WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 399)"
    " SELECT i, i FROM n"
)
numbers = st.integers(1, 12)
steps = st.lists(
    st.one_of(
        *[st.tuples(st.just("create"), numbers)] * 4,
        st.tuples(st.sampled_from(["insert", "lease", "delete", "reset"]), numbers),
        st.tuples(st.sampled_from(["move", "move parent"]), st.integers(1, 3)),
    ),
    max_size=25,
)


def step(node: Replica, what: str, number: int) -> bytes:
    """Return the command for one step. Creating a row with the value 7 violates a CHECK."""
    if what == "lease":
        return node.wrap(KeyLease("auto", number))
    row = {
        "create": BlindInsert(A, (1,), (number,), (0,), without_key=True),
        "insert": BlindInsert(A, (0, 1), (10 * number, "chosen")),
        "delete": BlindDelete(A, ((number,),)),
        "move": BlindUpdate(A, ((number,),), ((0, 15 * number),)),
        "move parent": BlindUpdate(UP, ((number,),), ((1, 400 + number),)),
        "reset": sql("UPDATE sqlite_sequence SET seq = 0"),
    }[what]
    return node.command(row)


@pytest.mark.extended
@given(steps, st.integers(1, 4))
@settings(max_examples=150, deadline=None)
def test_keys_do_not_depend_on_the_appliers_cache(
    todo: list[tuple[str, int]], together: int
) -> None:
    """One replica keeps its applier, and the other gets a new applier for each entry."""
    one, other = (Replica(*CASCADE, PARENTS) for _ in range(2))
    with closing(one.connection), closing(other.connection):
        commands = []
        for what, number in todo:
            other.applier = Applier(other.connection)
            other.applier.prepare()
            command = step(other, what, number)
            one.proposals = other.proposals
            other.submit(command)
            commands.append(command)
            if len(commands) == together or what == "reset":
                one.batch(commands)
                commands = []
        one.batch(commands)
        assert one.dump()["auto"] == other.dump()["auto"]
        assert one.dump()["raftdjango_key"] == other.dump()["raftdjango_key"]


def test_assigned_key_is_above_a_key_changed_by_a_cascade(replica: Make) -> None:
    node = replica(*CASCADE)
    node.apply(*(Insert(UP, (number, number)) for number in (1, 2, 31)))
    assert create(node, A, "a") == [1]
    node.apply(BlindUpdate(UP, ((1,),), ((1, 30),)))
    assert create(node, A, "b") == [31]


def test_insert_fails_if_no_key_can_be_assigned(replica: Make) -> None:
    node = replica(AUTO, "CREATE TABLE named (id text PRIMARY KEY, v)")
    node.apply(Insert(A, (2**63 - 1, "the last one")))
    for table in (A, Table("named", A.columns, A.key), Table("none", A.columns, A.key)):
        result = node.apply(BlindInsert(table, (1,), ("x",), without_key=True))
        assert result.kind is ApplyResultKind.OPERATIONAL_ERROR


def test_keys_start_at_1_after_a_sequence_reset(replica: Make) -> None:
    node = replica(AUTO)
    lease(node, "auto", 50)
    create(node, A, "a")
    node.apply(sql("DELETE FROM auto"), sql("UPDATE sqlite_sequence SET seq = 0"))
    assert create(node, A, "b") == [1]


@pytest.mark.parametrize("value", ["'70'", "70.0", "70"])
def test_lease_respects_sequence_rows_written_by_the_user(replica: Make, value: str) -> None:
    """SQLite converts the value to a number, and uses the first row for the table."""
    node = replica(AUTO)
    node.apply(sql(f"INSERT INTO sqlite_sequence (name, seq) VALUES ('auto', {value})"))
    node.apply(sql("INSERT INTO sqlite_sequence (name, seq) VALUES ('auto', 5)"))
    node.apply(BlindInsert(A, (1,), ("by SQLite",)))
    assert node.select("SELECT id FROM auto") == [(71,)]
    assert lease(node) == 72


def test_lease_starts_above_keys_chosen_in_the_same_batch(replica: Make) -> None:
    node = replica(AUTO)
    commands = [chosen(node, A, 1, 2), node.wrap(KeyLease("auto", 10))]
    _, leased = node.batch(commands)
    assert leased.result is not None
    assert leased.result.first_key == 3


def test_table_moved_by_auto_vacuum_is_not_treated_as_renamed(
    replica: Make, tmp_path: Path
) -> None:
    """Root pages are not replicated, so a table may move on only one node."""
    allocators = []
    for name in ("compact", "plain"):
        path = tmp_path / name
        if name == "compact":
            with closing(sqlite3.connect(path)) as connection:
                connection.execute("PRAGMA auto_vacuum = FULL")
                connection.execute("VACUUM")
        node = replica(
            AUTO, AUTO.replace("auto", "dropped", 1), AUTO.replace("auto", "last", 1), path=path
        )
        lease(node, "dropped", 500)
        lease(node, "last")
        node.apply(sql("DROP TABLE dropped"), sql(AUTO.replace("auto", "dropped", 1)))
        allocators.append(node.select("SELECT * FROM raftdjango_key ORDER BY table_name"))
        moved = node.select("PRAGMA auto_vacuum")
        assert moved == [(1 if name == "compact" else 0,)]
    assert allocators[0] == allocators[1] == [("dropped", 501), ("last", 11)]


def test_a_rejected_insert_keeps_its_key_only_if_it_is_the_whole_entry(replica):
    """Earlier releases keep that key, and all nodes must agree."""
    node = replica("CREATE TABLE u (id integer PRIMARY KEY, v UNIQUE)")
    insert = BlindInsert(Table("u", ("id", "v"), (0,)), (1,), ("a",), without_key=True)
    node.apply(insert)
    assert node.apply(insert, insert).kind is ApplyResultKind.INTEGRITY_ERROR
    assert node.select("SELECT next_key FROM raftdjango_key") == [(2,)]
    assert node.apply(insert).kind is ApplyResultKind.INTEGRITY_ERROR
    assert node.select("SELECT next_key FROM raftdjango_key") == [(3,)]
