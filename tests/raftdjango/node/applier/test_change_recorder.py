"""The applier records the changed rows of subscribed tables, identically on all nodes."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftdjango.formats.entries import (
    ApplyResultKind,
    BlindDelete,
    BlindInsert,
    BlindUpdate,
    ChangeWhere,
    Command,
    InsertStaged,
    MalformedCommand,
    Operation,
    Restore,
    Stage,
    Subscribe,
    Table,
    decode_command,
    encode_command,
)
from raftdjango.formats.system_tables.events import (
    LEASE_MS,
    RETENTION_MS,
    Position,
    find_subscription,
    read_changes,
)
from raftdjango.node.applier import Applier, open_database
from raftdjango.node.applier.outcomes import PRUNE_INTERVAL_ENTRIES
from tests.raftdjango.node.applier.replica import NEVER_MS, Replica, sql

MakeReplica = Callable[..., Replica]
ITEM = Table("item", ("id", "name", "n"), (0,))
SCHEMA = (
    "CREATE TABLE item (id INTEGER PRIMARY KEY, name TEXT UNIQUE, n INTEGER)",
    "CREATE TABLE part (item REFERENCES item ON DELETE CASCADE ON UPDATE CASCADE, at TEXT,"
    " PRIMARY KEY (item, at))",
)


@pytest.fixture
def node(replica: MakeReplica) -> Replica:
    """A replica with items 1 and 2, which were inserted before the subscriptions were created."""
    made = replica(*SCHEMA, "INSERT INTO item VALUES (1, 'a', 0), (2, 'b', 0)")
    made.do(Subscribe("item", "task"))
    made.do(Subscribe("part", ""))
    return made


def changes(node: Replica, table: str = "item", first: int | None = None) -> list[tuple[Any, ...]]:
    """Return the action and key of each change in the last entry, or from entry `first` onwards."""
    start = Position(node.state.applied_index if first is None else first)
    found, _ = read_changes(node.connection, table, start, 10**6)
    return [(change.action.name.lower(), *change.key) for change in found]


def pass_time(node: Replica, ms: int) -> None:
    """Apply entries until the applier next prunes the recorded changes."""
    node.time_ms += ms
    node.batch(
        [None] * (PRUNE_INTERVAL_ENTRIES - node.state.applied_index % PRUNE_INTERVAL_ENTRIES)
    )


def test_database_without_subscriptions_has_no_change_tables(replica: MakeReplica) -> None:
    node = replica(*SCHEMA)
    node.apply(node.insert(ITEM, 1, "a", 0))
    pass_time(node, 0)
    assert not node.select("SELECT name FROM temp.sqlite_master")
    assert not {"raftdjango_event", "raftdjango_subscription"} & node.dump().keys()


def test_transaction_records_one_change_per_row(node: Replica) -> None:
    node.apply(
        sql("INSERT INTO item VALUES (4, 'd', 0), (3, 'c', 0)"),
        sql("UPDATE item SET n = n + 1"),
        sql("DELETE FROM item WHERE id IN (1, 2, 4)"),
        sql("INSERT INTO item VALUES (1, 'again', 0)"),
    )
    assert changes(node) == [("update", 1), ("delete", 2), ("insert", 3)]


def test_update_that_changes_no_value_is_not_recorded(node: Replica) -> None:
    assert node.apply(BlindUpdate(ITEM, ((1,),), ((2, 0),))).row_count == 1
    assert changes(node) == []


def test_staged_rows_are_changes_once_they_are_inserted(node: Replica) -> None:
    node.do(Stage(0, ((7, "x", 0), (8, "y", 0))))
    assert changes(node) == []
    assert node.apply(InsertStaged(ITEM, 0, 2)).kind is ApplyResultKind.APPLIED
    assert changes(node) == [("insert", 7), ("insert", 8)]


def test_duplicate_proposal_is_recorded_once(node: Replica) -> None:
    command = node.command(node.delete(ITEM, 1))
    node.batch([command, command])
    assert changes(node, first=0) == [("delete", 1)]


def test_keys_keep_their_types_and_letter_case(replica: MakeReplica) -> None:
    node = replica('CREATE TABLE "It\'s" ("a""b" COLLATE NOCASE PRIMARY KEY, v)')
    node.do(Subscribe("IT'S", "task"))
    values = "('a'), (x'00'), (1.5), (CAST(x'ff' AS TEXT))"
    node.apply(sql(f'INSERT INTO "It\'s" SELECT column1, 0 FROM (VALUES {values})'))
    assert [key for _, key in changes(node, "it's")] == [1.5, "a", b"\xff", b"\0"]
    node.apply(sql('UPDATE "It\'s" SET "a""b" = ? WHERE "a""b" = ?', "A", "a"))
    assert changes(node, "it's") == [("insert", "A"), ("delete", "a")]


def test_row_replaced_by_a_conflict_clause_is_recorded_as_deleted(replica: MakeReplica) -> None:
    node = replica("CREATE TABLE item (id INTEGER PRIMARY KEY, name UNIQUE ON CONFLICT REPLACE)")
    node.do(Subscribe("item", "task"))
    node.apply(sql("INSERT INTO item VALUES (1, 'a')"))
    node.apply(sql("INSERT INTO item VALUES (2, 'a')"))
    assert changes(node) == [("delete", 1), ("insert", 2)]


def test_subscribing_to_table_that_cannot_have_triggers_is_harmless(replica: MakeReplica) -> None:
    node = replica(*SCHEMA, "CREATE VIEW v AS SELECT 1", "CREATE VIRTUAL TABLE f USING fts5(t)")
    tables = ("v", "f", "f_data", "sqlite_master", "raftdjango_event", "missing", "\0")
    for table in tables:
        node.do(Subscribe(table, "task"))
    node.do(Subscribe("item", "task", (("item", "no", "part"), ("item", "id", "item"))))
    result = node.apply(sql("INSERT INTO f VALUES ('x')"), node.insert(ITEM, 1, "a", 0))
    assert result.kind is ApplyResultKind.APPLIED
    assert node.select("SELECT table_name FROM raftdjango_event") == [("item",)]


def test_statements_cannot_write_the_change_tables(node: Replica) -> None:
    node.apply(node.delete(ITEM, 1))
    for table in ("raftdjango_note_1", "raftdjango_event", "raftdjango_subscription"):
        assert node.apply(sql(f"DELETE FROM {table}")).message == "not authorized"


def test_row_left_by_failed_entry_is_not_attributed_to_next_entry(
    replica: MakeReplica,
) -> None:
    node = replica("CREATE TABLE item (id INTEGER PRIMARY KEY, name DEFAULT (x'ff' || ''), n)")
    node.do(Subscribe("item", "task"))
    # The driver cannot decode the returned value, but SQLite has already inserted the row.
    result = node.apply(BlindInsert(ITEM, (0, 2), (1, 0), returning=(1,)))
    assert (result.kind, changes(node)) == (ApplyResultKind.OPERATIONAL_ERROR, [("insert", 1)])
    node.apply(node.insert(ITEM, 2, "b", 0))
    assert changes(node) == [("insert", 2)]


def test_rolled_back_recording_triggers_are_recreated(
    replica: MakeReplica,
) -> None:
    forbid_delete = "CREATE TRIGGER t BEFORE DELETE ON item BEGIN SELECT RAISE(ROLLBACK, 'no'); END"
    node = replica(*SCHEMA, forbid_delete, "INSERT INTO item VALUES (1, 'a', 0)")
    node.do(Subscribe("item", "task"))
    assert node.apply(node.delete(ITEM, 1), foreign_keys_off=True).message == "no"
    node.apply(node.insert(ITEM, 2, "b", 0))
    assert changes(node, first=0) == [("insert", 2)]


def test_a_subscription_survives_encoding() -> None:
    command = Command(b"id", 1, Subscribe("t", "task", (("t", "p_id", "p"),), (5, 6)))
    assert decode_command(encode_command(command)) == command
    for bad in (Subscribe("", "task"), Subscribe("t", "", sent=(2**63, 0))):
        with pytest.raises(MalformedCommand):
            decode_command(encode_command(Command(b"id", 1, bad)))


# -- migrations and restores ----------------------------------------------------------------------

REMAKE = (
    "CREATE TABLE new__item (id INTEGER PRIMARY KEY, name TEXT UNIQUE, n INTEGER)",
    "INSERT INTO new__item SELECT id, name, 5 FROM item",
    "DROP TABLE item",
    "ALTER TABLE new__item RENAME TO item",
)


def test_rebuilt_table_records_a_reset_and_stays_subscribed(node: Replica) -> None:
    before = "DELETE FROM item WHERE id = 1"
    after = "INSERT INTO item VALUES (3, 'c', 0)"
    node.apply(*map(sql, (before, *REMAKE, after)), foreign_keys_off=True)
    assert changes(node) == [("delete", 1), ("insert", 3), ("reset",)]
    assert changes(node, "part") == []
    node.apply(node.delete(ITEM, 2))
    assert changes(node) == [("delete", 2)]


def test_column_change_records_a_reset_but_new_index_does_not(node: Replica) -> None:
    for statement in ("ALTER TABLE item DROP COLUMN n", "ALTER TABLE item ADD COLUMN m"):
        assert node.apply(sql(statement)).kind is ApplyResultKind.APPLIED
        assert changes(node) == [("reset",)]
    node.apply(sql("CREATE INDEX i ON item (m)"), sql("UPDATE item SET m = 1 WHERE id = 2"))
    assert changes(node) == [("update", 2)]


def test_a_renamed_table_keeps_its_subscriptions_and_unsent_changes(node: Replica) -> None:
    node.apply(node.delete(ITEM, 1))
    node.apply(sql("ALTER TABLE item RENAME TO Thing"), sql("DELETE FROM thing"))
    found = find_subscription(node.connection, "Thing", "task")
    assert found
    assert changes(node, "Thing", found.log_index) == [("delete", 1), ("delete", 2), ("reset",)]


def test_adding_a_parent_to_a_subscription_records_one_reset(node: Replica) -> None:
    node.apply(sql("INSERT INTO part VALUES (1, 'top')"))
    first = node.state.applied_index + 1
    for parents in [(("part", "item", "item"),), ()] * 2:
        node.do(Subscribe("part", "", parents))
    node.apply(sql("UPDATE item SET n = 1"))
    assert changes(node, "part", first) == [("reset",), ("update", 1, "top")]


def test_dropping_a_table_cascades(node: Replica) -> None:
    node.apply(sql("INSERT INTO part VALUES (1, 'top')"))
    assert node.apply(sql("DROP TABLE item")).kind is ApplyResultKind.APPLIED
    assert (changes(node), changes(node, "part")) == ([("reset",)], [("delete", 1, "top")])


def test_restore_records_a_reset_and_keeps_unsent_changes(
    replica: MakeReplica, tmp_path: Path
) -> None:
    with closing(sqlite3.connect(tmp_path / "file")) as file:
        file.execute(SCHEMA[0])
    node = replica(*SCHEMA, path=tmp_path / "db")
    node.applier.find_file = lambda digest: tmp_path / "file"
    node.do(Subscribe("item", "task"))
    node.do(Subscribe("part", "task"))
    node.apply(node.insert(ITEM, 1, "a", 0))
    node.do(Restore(bytes(32)))
    node.apply(node.insert(ITEM, 2, "b", 0))
    assert changes(node, first=0) == [("insert", 1), ("reset",), ("insert", 2)]
    node.apply(sql(SCHEMA[1]), sql("INSERT INTO part VALUES (2, 'top')"))
    assert changes(node, "part") == [("insert", 2, "top"), ("reset",)]
    node.applier.finish_checkpoint()


# -- how long changes are kept --------------------------------------------------------------------


def test_a_large_entry_is_read_in_parts(node: Replica) -> None:
    node.apply(*[node.insert(ITEM, key, str(key), 0) for key in range(3, 253)])
    position = Position(0)
    keys = []
    for _ in range(8):
        found, position = read_changes(node.connection, "item", position, 33)
        keys += [change.key[0] for change in found]
    assert (keys, position) == (list(range(3, 253)), Position(node.state.applied_index + 1))


def test_changes_are_kept_until_sent_to_every_task(node: Replica) -> None:
    node.do(Subscribe("item", "slow"))
    node.apply(sql("DELETE FROM item"))
    index = node.state.applied_index
    node.do(Subscribe("item", "task", sent=(index + 1, 0)))
    node.do(Subscribe("item", "slow", sent=(index, 1)))
    pass_time(node, 2 * RETENTION_MS)
    assert len(changes(node, first=0)) == 2
    node.do(Subscribe("item", "slow", sent=(index + 1, 0)))
    # A partitioned scheduler reports an outdated position.
    node.do(Subscribe("item", "slow", sent=(index, 1)))
    pass_time(node, 0)
    assert changes(node, first=0) == []


def test_changes_stay_ten_minutes_for_watchers(node: Replica) -> None:
    node.apply(sql("INSERT INTO part VALUES (1, 'top')"))
    index = node.state.applied_index
    pass_time(node, RETENTION_MS - 2 * PRUNE_INTERVAL_ENTRIES)
    assert len(changes(node, "part", 0)) == 1
    pass_time(node, PRUNE_INTERVAL_ENTRIES)
    assert changes(node, "part", 0) == []
    found = find_subscription(node.connection, "part", "")
    assert found
    assert found.position == Position(index + 1)


def test_a_subscription_ends_unless_it_is_renewed(node: Replica) -> None:
    assert LEASE_MS + RETENTION_MS < NEVER_MS
    node.apply(node.delete(ITEM, 1))
    pass_time(node, LEASE_MS - RETENTION_MS)
    node.do(Subscribe("part", ""))
    pass_time(node, RETENTION_MS)
    node.apply(sql("INSERT INTO part VALUES (2, 'top')"), sql("UPDATE item SET n = 1"))
    assert (changes(node, first=0), len(changes(node, "part"))) == ([], 1)
    node.do(Subscribe("item", "task"))
    node.apply(sql("UPDATE item SET n = 2"))
    found = find_subscription(node.connection, "item", "task")
    assert found
    assert changes(node, first=found.log_index) == [("reset",), ("update", 2)]


# -- random entries -------------------------------------------------------------------------------


def random_operation(rng: random.Random, node: Replica) -> Operation:
    key = rng.randrange(9)
    other = rng.randrange(9)
    name = rng.choice("abcdefg")
    n = rng.random()
    captured = (
        [node.update(ITEM, key, n=n), node.update(ITEM, key, id=other), node.delete(ITEM, key)]
        if node.row(ITEM, key)
        else [node.insert(ITEM, key, name, n)]
    )
    return rng.choice(
        [
            *captured,
            BlindInsert(ITEM, (1, 2), (name, n), without_key=True),
            BlindUpdate(ITEM, ((key,), (other,)), ((2, n),)),
            BlindUpdate(ITEM, ((key,),), ((0, other),)),
            BlindDelete(ITEM, ((key,), (other + 9,))),
            ChangeWhere(ITEM, (2,), "SET n = ? WHERE name > ?", (n, name)),
            sql("REPLACE INTO item VALUES (?, ?, ?)", key, name, n),
            sql("UPDATE OR REPLACE item SET id = ?, n = ? WHERE id = ?", other, n, key),
            sql("INSERT OR ROLLBACK INTO item VALUES (?, ?, ?)", key, name, n),
            sql("INSERT OR IGNORE INTO part SELECT id, ? FROM item WHERE id > ?", name, key),
            sql("INSERT INTO part VALUES (?, 'perhaps an orphan')", key),
            sql("DELETE FROM item WHERE name > ?", name),
        ]
    )


def rows_by_key(node: Replica, table: str) -> dict[tuple[Any, ...], Any]:
    width = 1 if table == "item" else 2
    return {row[:width]: row for row in node.select(f"SELECT * FROM {table}")}


@pytest.mark.parametrize("seed", range(2))
def test_recorded_changes_match_row_differences_on_all_nodes(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    node = Replica()
    other = Replica(path=tmp_path / "db")
    log = [node.command(*map(sql, SCHEMA))]
    log += [node.wrap(Subscribe(table, "task")) for table in ("item", "part")]
    node.batch(log)
    seen = set()
    for _ in range(300):
        before = {table: rows_by_key(node, table) for table in ("item", "part")}
        operations = [random_operation(rng, node) for _ in range(rng.choice([1, 1, 3]))]
        ddl = [sql("CREATE INDEX IF NOT EXISTS i ON item (n)")] if rng.random() < 0.1 else []
        log.append(node.command(*ddl, *operations))
        node.submit(log[-1])
        for table, old in before.items():
            new = rows_by_key(node, table)
            told = changes(node, table)
            differing = {
                ("delete" if key not in new else "update" if key in old else "insert", *key)
                for key in old | new
                if old.get(key) != new.get(key)
            }
            # A row that was changed and changed back is reported as an update.
            undone = {("update", *key) for key in old if old[key] == new.get(key)}
            assert len(set(told)) == len(told)
            assert differing <= set(told) <= differing | (undone if operations[1:] else set())
            seen |= {change[0] for change in told}
    assert seen == {"insert", "update", "delete"}
    while log:  # The other node restarts, and uses different batches and a different row order.
        other.connection.close()
        other.connection = open_database(tmp_path / "db")
        other.connection.execute("PRAGMA reverse_unordered_selects = ON")
        other.applier = Applier(other.connection)
        other.applier.prepare()
        count = rng.randrange(1, 60)
        other.batch(log[:count])
        del log[:count]
    assert other.dump() == node.dump()
    node.connection.close()
    other.connection.close()
