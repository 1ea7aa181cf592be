"""A `Restore` entry replaces the database's contents with a file, at the entry's log index."""

from __future__ import annotations

import sqlite3
import threading
from contextlib import closing
from pathlib import Path

import pytest

from raftdjango.formats.entries import (
    ApplyResultKind,
    Barrier,
    BlindInsert,
    KeyLease,
    Restore,
    Table,
)
from raftdjango.formats.sql.schema import database_path
from raftdjango.node.applier import Applier, EnvironmentFault, Locked, open_database, restoring
from raftdjango.node.applier.restoring import RestoreFileMissing, copy_into
from tests.raftdjango.node.applier.replica import Replica, sql
from tests.raftdjango.ops.databases import rows, stock_database

ENTRY = Restore(b"d" * 32)
ITEM = Table("shop_item", ("id", "name"), (0,))


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    """A replica that has different rows and higher keys than the file to restore."""
    made = Replica(
        "CREATE TABLE shop_item (id integer NOT NULL PRIMARY KEY AUTOINCREMENT, name text NOT NULL)",
        "CREATE TABLE old (id integer PRIMARY KEY)",
        path=tmp_path / "db.sqlite3",
    )
    made.apply(made.insert(ITEM, 1, "old"))
    assert made.do(KeyLease("shop_item", 100)).first_key == 2
    file = stock_database(tmp_path / "file")
    made.applier.find_file = {ENTRY.digest: file}.get
    return made


def test_restore_replaces_contents_without_disturbing_readers(replica: Replica) -> None:
    with closing(open_database(database_path(replica.connection), for_applier=False)) as reader:
        reader.execute("BEGIN")
        before = reader.execute("SELECT name FROM shop_item").fetchall()
        assert replica.do(ENTRY).kind is ApplyResultKind.APPLIED
        assert reader.execute("SELECT name FROM shop_item").fetchall() == before
        reader.execute("COMMIT")
        assert reader.execute("SELECT name FROM shop_item").fetchall() == [("pen",), ("ink",)]
    assert not replica.select("SELECT 1 FROM sqlite_master WHERE name = 'old'")
    state = replica.applier.state
    assert state.schema_version == state.applied_index == 4


def test_keys_continue_above_all_used_or_leased_keys(replica: Replica, tmp_path: Path) -> None:
    # The applier assigns the key. Once the row is deleted, only SQLite's counter records it.
    replica.apply(BlindInsert(ITEM, (1,), ("new",), without_key=True))
    replica.apply(replica.delete(ITEM, 102))
    replica.do(ENTRY)
    assert replica.do(KeyLease("shop_item", 1)).first_key == 103
    fresh = Replica(path=tmp_path / "fresh")
    fresh.applier.find_file = lambda digest: stock_database(tmp_path / "another")
    fresh.do(ENTRY)
    # The file's highest key is 2, but a row with the key 9 was deleted.
    assert fresh.do(KeyLease("shop_item", 1)).first_key == 10


def test_transaction_that_began_before_a_restore_conflicts(replica: Replica) -> None:
    under_way = replica.command(replica.update(ITEM, 1, name="mine"))
    replica.do(ENTRY)
    assert replica.submit(under_way).kind is ApplyResultKind.CONFLICT


def test_expired_or_duplicate_restore_does_nothing(replica: Replica) -> None:
    late = replica.wrap(ENTRY, expires_at_ms=1)
    assert replica.submit(late).kind is ApplyResultKind.EXPIRED
    command = replica.wrap(ENTRY)
    replica.submit(command)
    replica.apply(sql("DELETE FROM shop_code"))
    replica.applier.find_file = lambda digest: pytest.fail("It is applied once.")
    assert replica.submit(command).kind is ApplyResultKind.APPLIED
    assert not replica.select("SELECT * FROM shop_code")


def test_restore_can_share_a_batch_with_other_entries(replica: Replica) -> None:
    before = replica.command(replica.insert(ITEM, 101, "lost"))
    done = replica.batch([before, replica.wrap(ENTRY), replica.wrap(Barrier())])
    assert [outcome.result.kind for outcome in done] == [ApplyResultKind.APPLIED] * 3
    assert replica.select("SELECT id FROM shop_item") == [(1,), (2,)]


def test_missing_file_stops_the_batch_at_the_restore(replica: Replica) -> None:
    replica.applier.find_file = lambda digest: None
    with pytest.raises(RestoreFileMissing) as missing:
        replica.batch([replica.wrap(Barrier()), replica.wrap(ENTRY), replica.wrap(Barrier())])
    assert missing.value.index == 5
    assert len(missing.value.applied) == 1
    assert replica.applier.state.applied_index == 4


@pytest.mark.parametrize("step", ["with_system_tables", "copy_into"])
def test_interrupted_restore_keeps_the_old_data(
    replica: Replica, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """The restore succeeds when it is retried after the failure."""

    def end(*arguments: object) -> None:
        raise sqlite3.OperationalError("disk I/O error")

    command = replica.wrap(ENTRY)
    with monkeypatch.context() as patch:
        patch.setattr(restoring, step, end)
        with pytest.raises(EnvironmentFault):
            replica.submit(command)
    assert replica.select("SELECT name FROM shop_item") == [("old",)]
    assert replica.applier.state.applied_index == 3
    # Reopen the database, as a restarted raftnode would.
    replica.connection.close()
    again = Applier(open_database(tmp_path / "db.sqlite3"))
    again.prepare()
    again.find_file = lambda digest: tmp_path / "file"
    replica.applier = again
    again.apply_batch(replica.entries([command]))
    assert rows(tmp_path / "db.sqlite3", "SELECT id FROM shop_item") == [(1,), (2,)]


def test_restore_waits_for_sqlites_write_lock(
    replica: Replica, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = sqlite3.connect(tmp_path / "db.sqlite3", isolation_level=None, check_same_thread=False)
    worker.execute("BEGIN IMMEDIATE")
    command = replica.wrap(ENTRY)
    monkeypatch.setattr(replica.applier._lock, "timeout_s", 0.05)
    with pytest.raises(Locked):
        replica.submit(command)
    assert replica.applier.state.applied_index == 3
    monkeypatch.setattr(replica.applier._lock, "timeout_s", 30)
    timer = threading.Timer(0.2, worker.execute, ["ROLLBACK"])
    timer.start()
    assert replica.submit(command).kind is ApplyResultKind.APPLIED
    timer.join()
    worker.close()


def test_file_with_another_page_size_is_restored(replica: Replica, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "file")) as file:
        file.execute("PRAGMA page_size = 1024")
        file.execute("VACUUM")
    assert replica.do(ENTRY).kind is ApplyResultKind.APPLIED
    assert replica.select("SELECT id FROM shop_item") == [(1,), (2,)]


def test_restore_gives_the_same_rows_on_all_nodes(replica: Replica, tmp_path: Path) -> None:
    """The second node starts from a snapshot of the first, and has its own file to restore."""
    with closing(sqlite3.connect(tmp_path / "before")) as copy:
        replica.connection.backup(copy)
    twin = Replica(path=tmp_path / "before")
    twin.proposals = replica.proposals
    twin.time_ms = replica.time_ms
    twin.applier.find_file = lambda digest: stock_database(tmp_path / "again")
    for node in (replica, twin):
        node.do(ENTRY)
    for (name,) in replica.select("SELECT name FROM sqlite_master WHERE type = 'table'"):
        query = f"SELECT * FROM {name}"
        assert replica.select(query) == twin.select(query), name


def test_restore_is_written_with_synchronous_full(replica: Replica) -> None:
    """Otherwise a power failure could lose both the restored data and the source file."""
    seen = []

    class File:
        def backup(self, live: sqlite3.Connection, **options: object) -> None:
            seen.append(live.execute("PRAGMA synchronous").fetchone())

    copy_into(replica.connection, File(), 1.0)  # type: ignore[arg-type]
    assert seen == [(2,)]
    assert replica.connection.execute("PRAGMA synchronous").fetchone() == (1,)


def test_a_file_that_is_too_large_for_the_disk_can_still_be_rejected(
    replica: Replica, tmp_path: Path
) -> None:
    with closing(sqlite3.connect(tmp_path / "file")) as file, file:
        file.execute("INSERT INTO shop_item (name) VALUES (hex(zeroblob(500000)))")
    replica.connection.execute("PRAGMA max_page_count = 1")
    with pytest.raises(EnvironmentFault, match="full"):
        replica.do(ENTRY)
    assert replica.select("SELECT name FROM shop_item") == [("old",)]
    assert replica.applier.gate.close(replica.applier.state.applied_index + 1)


def test_indexes_that_other_software_has_computed_are_rebuilt(
    replica: Replica, tmp_path: Path
) -> None:
    with closing(sqlite3.connect(tmp_path / "file")) as file:
        file.create_function("upper", 1, lambda text: "other", deterministic=True)
        file.execute("CREATE INDEX by_name ON shop_item (upper(name))")
    assert replica.do(ENTRY).kind is ApplyResultKind.APPLIED
    assert replica.select("SELECT name FROM shop_item WHERE upper(name) = 'PEN'") == [("pen",)]
    assert replica.select("PRAGMA integrity_check") == [("ok",)]


def test_restore_that_ends_with_an_io_error_cannot_be_rejected(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commit may have reached the disk despite the error."""

    def copy_and_fail(*arguments) -> None:
        copy_into(*arguments)
        error = sqlite3.OperationalError("disk I/O error")
        error.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
        raise error

    monkeypatch.setattr(restoring, "copy_into", copy_and_fail)
    with pytest.raises(EnvironmentFault, match="disk I/O error"):
        replica.do(ENTRY)
    assert not replica.applier.gate.close(replica.state.applied_index + 1)
