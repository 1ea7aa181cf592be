"""An environment fault stops the applier and rolls the entry back, without an apply result."""

from __future__ import annotations

import sqlite3
import threading
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

from raftdjango.backends.node_client.local_database import (
    adoption_instructions,
    local_outcome,
    local_state,
)
from raftdjango.formats.entries import (
    FORMAT_VERSION,
    ApplyResultKind,
    Insert,
    Reads,
    Table,
    WriteSet,
)
from raftdjango.formats.system_tables.schema import project_tables_and_views, read_state
from raftdjango.node.applier import (
    Applier,
    EnvironmentFault,
    Locked,
    LogEntry,
    OutOfOrder,
    open_database,
)
from raftdjango.node.applier.errors import may_be_caused_by_entry
from raftdjango.testing.applier import VerificationFailed, expected_digest, verify_digest
from tests.raftdjango.node.applier.replica import Replica, sql

T = Table("t", ("id", "v"), (0,))
SCHEMA = "CREATE TABLE t (id integer PRIMARY KEY, v)"


def test_full_disk_is_an_environment_fault(replica, tmp_path):
    node = replica(SCHEMA, path=tmp_path / "db.sqlite3")
    pages = node.select("PRAGMA page_count")[0][0]
    node.connection.execute(f"PRAGMA max_page_count = {pages + 2}")
    entries = node.entries(
        [node.command(Insert(T, (1, 1))), node.command(Insert(T, (2, b"x" * 100_000)))]
    )
    with pytest.raises(EnvironmentFault, match="SQLITE_FULL") as caught:
        node.applier.apply_batch(entries)
    assert [outcome.index for outcome in caught.value.applied] == [2], (
        "the entries before the faulty one"
    )
    assert node.select("SELECT * FROM t") == [(1, 1)]
    assert node.applier.state.applied_index == 2
    node.connection.execute("PRAGMA max_page_count = 100000")
    (applied,) = node.applier.apply_batch(entries[1:])
    assert applied.result.kind is ApplyResultKind.APPLIED, "the same entry, once there is space"


def test_fault_reports_the_entries_committed_before_it(replica, tmp_path):
    node = replica(SCHEMA, path=tmp_path / "db.sqlite3")
    node.connection.execute(f"PRAGMA max_page_count = {node.select('PRAGMA page_count')[0][0] + 3}")
    entries = node.entries(
        [
            node.command(Insert(T, (1, 1))),
            node.command(sql("CREATE TABLE more (x)")),
            node.command(sql("INSERT INTO t VALUES (2, zeroblob(100000))")),
        ]
    )
    with pytest.raises(EnvironmentFault) as caught:
        node.applier.apply_batch(entries)
    assert [applied.index for applied in caught.value.applied] == [2, 3]
    assert node.applier.state.applied_index == 3
    assert read_state(node.connection) == node.applier.state


def test_corrupt_file_is_an_environment_fault(tmp_path):
    path = tmp_path / "db.sqlite3"
    node = Replica(SCHEMA, path=path)
    node.apply(*(Insert(T, (n, "x" * 1000)) for n in range(100)))
    ((root_page,),) = node.select("SELECT rootpage FROM sqlite_master WHERE name = 't'")
    ((page_size,),) = node.select("PRAGMA page_size")
    node.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    node.connection.close()
    content = bytearray(path.read_bytes())
    # Only the table's root page is corrupt, so the system tables can still be read.
    content[(root_page - 1) * page_size : root_page * page_size] = b"\xff" * page_size
    path.write_bytes(content)
    with closing(open_database(path)) as connection:
        node.applier = Applier(connection)
        node.applier.prepare()
        with pytest.raises(EnvironmentFault, match="SQLITE_CORRUPT"):
            node.apply(Insert(T, (500, 0)))
        assert read_state(connection).applied_index == 2


def test_a_lock_held_by_another_process_is_waited_for(replica, tmp_path):
    node = replica(SCHEMA, path=tmp_path / "db.sqlite3")
    other = sqlite3.connect(tmp_path / "db.sqlite3", isolation_level=None)
    node.applier = Applier(node.connection, lock_timeout_s=0.01)
    node.applier.prepare()
    entries = node.entries([node.command(Insert(T, (1, 1)))])
    other.execute("BEGIN IMMEDIATE")
    with pytest.raises(Locked, match="write lock"):
        node.applier.apply_batch(entries)
    other.execute("ROLLBACK")
    assert node.applier.apply_batch(entries)[0].result.kind == ApplyResultKind.APPLIED
    other.close()


@pytest.mark.parametrize("index", [1, 3, 4])
def test_entries_must_follow_the_applied_index(replica, index):
    node = replica(SCHEMA)
    with pytest.raises(OutOfOrder, match=rf"apply entry {index} .* entry 2"):
        node.applier.apply_batch([LogEntry(index, 1, 1, None)])
    assert node.applier.state.applied_index == 1


def test_undecodable_entry_is_an_environment_fault(replica):
    node = replica(SCHEMA)
    entries = node.entries([node.command(Insert(T, (1, 1))), b"\xff\xff"])
    with pytest.raises(EnvironmentFault, match="Entry 3 cannot be applied") as caught:
        node.applier.apply_batch(entries)
    assert [applied.index for applied in caught.value.applied] == [2]


def test_system_tables_of_another_format_are_rejected(replica):
    node = replica()
    node.connection.execute("UPDATE raftdjango_state SET format = 3")
    with pytest.raises(EnvironmentFault, match=r"format 3.*Upgrade this node"):
        Applier(node.connection).prepare()
    node.connection.execute("UPDATE raftdjango_state SET format = 1")
    with pytest.raises(EnvironmentFault, match=r"format 1.*load it into a new database"):
        Applier(node.connection).prepare()


def test_newer_format_version_stops_the_applier_but_not_readers(tmp_path):
    path = tmp_path / "db.sqlite3"
    with closing(open_database(path)) as connection:
        Applier(connection).prepare()
        connection.execute(
            "INSERT INTO raftdjango_lock VALUES ('level', x'', ?)", (FORMAT_VERSION + 1,)
        )
        with pytest.raises(
            EnvironmentFault, match=rf"format version {FORMAT_VERSION + 1}.*Upgrade this node"
        ):
            Applier(connection).prepare()
    assert local_state(path).format_version == FORMAT_VERSION + 1
    assert local_outcome(path, b"unknown") == (None, local_state(path))
    assert adoption_instructions(path) is None


def test_prepare_adds_system_tables_to_a_plain_database(tmp_path):
    connection = sqlite3.connect(tmp_path / "db.sqlite3", isolation_level=None)
    assert read_state(connection) is None
    assert project_tables_and_views(connection) == []
    connection.execute("CREATE TABLE theirs (x INTEGER PRIMARY KEY AUTOINCREMENT)")
    connection.execute("CREATE VIEW seen AS SELECT 1")
    assert project_tables_and_views(connection) == ["seen", "theirs"]
    Applier(connection).prepare()
    assert project_tables_and_views(connection) == ["seen", "theirs"]
    assert read_state(connection).applied_index == 0
    connection.close()


def test_verify_mode_finds_a_lost_change(replica):
    node = replica(SCHEMA)
    node.applier = Applier(node.connection, after_write_set=partial(verify_digest, node.connection))
    node.applier.prepare()
    write_set = WriteSet(1, (Insert(T, (1, 1)), Insert(T, (2, 2))))
    node.connection.execute("BEGIN")
    node.connection.execute("INSERT INTO t VALUES (1, 1), (2, 2)")
    expected = expected_digest(node.connection, write_set)
    node.connection.execute("ROLLBACK")
    lost = node.command(*write_set.operations[:1], expected_digest=expected)
    with pytest.raises(VerificationFailed):
        node.submit(lost)
    assert node.select("SELECT * FROM t") == []
    whole = node.command(*write_set.operations, expected_digest=expected)
    assert node.submit(whole).kind == ApplyResultKind.APPLIED


def test_the_connection_for_reading_cannot_write(tmp_path):
    Replica(SCHEMA, path=tmp_path / "db.sqlite3").connection.close()
    connection = open_database(tmp_path / "db.sqlite3", for_applier=False)
    assert read_state(connection).applied_index == 1
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        connection.execute("INSERT INTO t VALUES (1, 1)")
    connection.close()


def _empty(node: Replica, path: Path, copy: Path) -> None:
    with closing(sqlite3.connect(":memory:")) as other, closing(sqlite3.connect(path)) as worker:
        other.backup(worker)


def _older_copy(node: Replica, path: Path, copy: Path) -> None:
    with closing(sqlite3.connect(copy)) as other, closing(sqlite3.connect(path)) as worker:
        other.backup(worker)


def _another_cluster(node: Replica, path: Path, copy: Path) -> None:
    """Make the file belong to another cluster, at the same applied index."""
    with closing(sqlite3.connect(path)) as worker, worker:
        worker.execute("UPDATE raftdjango_state SET cluster_id = x'07'")


def _removed(node: Replica, path: Path, copy: Path) -> None:
    path.unlink()


def _another_file(node: Replica, path: Path, copy: Path) -> None:
    copy.replace(path)


REPLACED = {
    _empty: "the file contains no applied entries",
    _older_copy: "last applied entry 3, but the file is at entry 2",
    _another_cluster: "another cluster",
    _removed: "was removed",
    _another_file: "replaced by another file",
}


@pytest.mark.parametrize("way", ["apply_batch", "apply_inline"])
@pytest.mark.parametrize("replace", REPLACED)
def test_replaced_database_file_is_not_written(replica, tmp_path, replace, way):
    path = tmp_path / "db.sqlite3"
    copy = tmp_path / "copy.sqlite3"
    node = replica(SCHEMA, path=path)
    node.apply(Insert(T, (1, 1)))
    with closing(sqlite3.connect(copy)) as other:
        node.connection.backup(other)
    node.apply(Insert(T, (2, 2)))
    entries = node.entries([node.command(Insert(T, (3, 3)))])
    replace(node, path, copy)
    before = node.dump()
    with pytest.raises(EnvironmentFault, match=REPLACED[replace]) as caught:
        getattr(node.applier, way)(entries)
    assert caught.value.applied == []
    assert "Restart the raftnode" in str(caught.value)
    assert node.dump() == before
    assert not node.connection.in_transaction


@pytest.mark.parametrize("for_applier", [True, False])
def test_opening_waits_for_an_exclusive_lock(tmp_path, for_applier):
    """An application process holds such a lock while it recovers a killed raftnode's WAL."""
    other = open_database(tmp_path / "db.sqlite3")
    other.execute("PRAGMA locking_mode = EXCLUSIVE")
    other.execute(SCHEMA)
    closing_other = threading.Timer(0.2, other.close)
    closing_other.start()
    with closing(open_database(tmp_path / "db.sqlite3", for_applier=for_applier)) as connection:
        assert connection.execute("SELECT count(*) FROM t").fetchall() == [(0,)]
        if for_applier:
            assert connection.execute("PRAGMA busy_timeout").fetchall() == [(0,)]
    closing_other.join()


@contextmanager
def aborting(node: Replica, text: str):
    """Make SQLite abort the first statement that contains `text`, as an I/O error would."""
    matches = []
    aborts = iter([True])

    def trace(statement: str) -> None:
        if text in statement:
            matches.append(statement)

    node.connection.set_trace_callback(trace)
    node.connection.set_progress_handler(lambda: bool(matches) and next(aborts, False), 1)
    yield
    node.connection.set_trace_callback(None)
    node.connection.set_progress_handler(None, 0)


def assert_fault_leaves_no_trace(node: Replica, command: bytes, aborted_text: str) -> None:
    """Assert that an aborted entry changes nothing, and that it succeeds when it is retried."""
    before = node.dump()
    with aborting(node, aborted_text), pytest.raises(EnvironmentFault, match="SQLITE_INTERRUPT"):
        node.submit(command)
    assert not node.connection.in_transaction
    assert node.dump() == before
    assert node.submit(command).kind is ApplyResultKind.APPLIED


def test_fault_in_a_foreign_key_check_is_not_an_apply_result(replica):
    node = replica(
        "CREATE TABLE parent (id integer PRIMARY KEY)",
        "CREATE TABLE t (id integer PRIMARY KEY, v REFERENCES parent)",
        "INSERT INTO parent VALUES (1)",
    )
    assert_fault_leaves_no_trace(node, node.command(Insert(T, (1, 1))), 'FROM main."parent"')


def test_fault_in_a_repeated_query_is_not_a_conflict(replica):
    node = replica(SCHEMA)
    query = node.query("SELECT id FROM t WHERE v = 77", tables=("t",))
    reads = Reads(node.state.applied_index, (), (query,))
    node.apply(Insert(T, (1, 1)))
    assert_fault_leaves_no_trace(node, node.command(Insert(T, (2, 2)), reads=reads), "v = 77")


def test_fault_while_beginning_a_transaction_is_not_taken_for_a_lock(replica):
    node = replica(SCHEMA)
    node.connection.execute("PRAGMA query_only = ON")
    with pytest.raises(EnvironmentFault, match="SQLITE_READONLY"):
        node.apply(Insert(T, (1, 1)))


def test_entries_that_fail_inline_can_be_applied_by_the_thread(replica):
    node = replica(SCHEMA)
    node.apply(Insert(T, (1, 1)))
    entries = node.entries([node.command(Insert(T, (2, 2))), node.command(Insert(T, (3, "last")))])
    before = node.dump()
    with aborting(node, "'last'"):
        assert node.applier.apply_inline(entries) is None
    assert node.dump() == before
    node.applier.apply_batch(entries)
    assert node.select("SELECT id FROM t") == [(1,), (2,), (3,)]


def test_fault_while_rebuilding_computed_indexes_ends_the_transaction(replica):
    node = replica(SCHEMA, "CREATE INDEX by_upper ON t (upper(v))")
    with aborting(node, "SELECT name FROM"), pytest.raises(EnvironmentFault, match="INTERRUPT"):
        node.applier.rebuild_indexes(["by_upper"])
    assert node.applier.rebuild_indexes() == ["by_upper"]


@pytest.fixture
def unindexed(replica):
    """A replica whose full-text indexes are missing rows, so deleting a row causes a rebuild."""
    node = replica(
        SCHEMA,
        "CREATE TABLE words (v)",
        "CREATE VIRTUAL TABLE contentless USING fts5 (v, content='')",
        "CREATE VIRTUAL TABLE large USING fts5 (v, content=words)",
        "CREATE VIRTUAL TABLE small USING fts5 (v, content=t)",
        "INSERT INTO t VALUES (1, 'word')",
    )
    node.apply(sql("INSERT INTO words VALUES (?)", " ".join(map(str, range(10_000)))))
    return node


def test_fault_while_rebuilding_full_text_indexes_stops_the_entry(unindexed):
    command = unindexed.command(sql("DELETE FROM small"))
    assert_fault_leaves_no_trace(unindexed, command, "rootpage = 0")


def test_full_disk_while_rebuilding_full_text_indexes_is_not_the_entrys_fault(unindexed):
    """SQLite rolls back, so an applier that continued would run the entry in autocommit mode."""
    # Make SQLite write the index during the rebuild, as it does for a large table.
    unindexed.connection.execute("INSERT INTO large (large, rank) VALUES ('hashsize', 1)")
    unindexed.apply(sql("INSERT INTO words VALUES ('more')"))
    before = unindexed.dump()
    unindexed.connection.execute("PRAGMA max_page_count = 1")
    with pytest.raises(EnvironmentFault, match="SQLITE_FULL") as caught:
        unindexed.apply(sql("DELETE FROM small"))
    assert not may_be_caused_by_entry(caught.value)
    assert unindexed.dump() == before


def test_missing_state_row_is_not_taken_for_an_empty_database(replica):
    node = replica(SCHEMA)
    node.connection.execute("DELETE FROM raftdjango_state")
    with pytest.raises(EnvironmentFault, match="raftdjango_state is missing"):
        read_state(node.connection)


@pytest.mark.parametrize(
    ("action", "message"),
    [
        ("SELECT RAISE(ROLLBACK, 'no')", "rolled back the transaction"),
        ("INSERT INTO child VALUES (99)", "FOREIGN KEY constraint failed"),
    ],
    ids=["rollback", "failed commit"],
)
def test_failure_of_a_shared_transaction_is_not_an_apply_result(replica, action, message):
    """Each node batches entries differently, so storing the error would make nodes diverge."""
    node = replica(
        SCHEMA,
        "CREATE TABLE child (parent REFERENCES t (id) DEFERRABLE INITIALLY DEFERRED)",
        f"CREATE TRIGGER failing AFTER INSERT ON t WHEN NEW.id = 2 BEGIN {action}; END",
    )
    node.submit(None)
    # The applier has just disabled SQLite's foreign key checks. Enable them so that COMMIT fails.
    node.connection.execute("PRAGMA foreign_keys = ON")
    entries = node.entries(node.command(Insert(T, (key, 0))) for key in (1, 2, 3))
    with pytest.raises(EnvironmentFault, match=message) as caught:
        node.applier.apply_batch(entries)
    assert [applied.result.kind for applied in caught.value.applied] == [ApplyResultKind.APPLIED]
    assert node.select("SELECT id FROM t") == [(1,)]
    assert read_state(node.connection).applied_index == entries[0].index


def test_write_that_finds_a_stale_index_is_retried_and_reported(replica):
    node = replica(SCHEMA, "CREATE INDEX computed ON t (v) WHERE hex(v) = 'new'")
    node.apply(Insert(T, (1, "a")), Insert(T, (2, "b")))
    # Simulate an upgrade that changes a function's result. The index should now contain both rows.
    node.connection.create_function("hex", 1, lambda value: "new", deterministic=True)
    node.applier.on_stale_index = mock.Mock()
    assert node.apply(node.delete(T, 1)).kind is ApplyResultKind.APPLIED
    assert node.select("SELECT * FROM t") == [(2, "b")]
    assert node.select("PRAGMA integrity_check") == [("ok",)]
    node.applier.on_stale_index.assert_called_once_with()
