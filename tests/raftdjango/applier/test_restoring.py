"""A file becomes the content of the database, at its entry's place in the log."""

from __future__ import annotations

import sqlite3
import threading
from contextlib import closing
from pathlib import Path

import pytest

from raftdjango.applier import Applier, EnvironmentFault, Locked, open_database, restoring
from raftdjango.applier.restoring import FileMissing, copy_into
from raftdjango.entries import ApplyResultKind, Barrier, BlindInsert, KeyLease, Restore, Table
from raftdjango.sql.schema import database_path
from tests.raftdjango.applier.replica import Replica, sql
from tests.raftdjango.ops.databases import rows, stock_database

ENTRY = Restore(b"d" * 32)
ITEM = Table("shop_item", ("id", "name"), (0,))


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    """With rows that the file does not have, and keys that go further."""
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


def test_the_database_holds_what_the_file_does(replica: Replica) -> None:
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


def test_keys_go_on_above_all_that_were_used_or_set_aside(replica: Replica, tmp_path: Path) -> None:
    # Given by the applier, so that SQLite's counter alone knows it; the row is gone.
    replica.apply(BlindInsert(ITEM, (1,), ("new",), without_key=True))
    replica.apply(replica.delete(ITEM, 102))
    replica.do(ENTRY)
    assert replica.do(KeyLease("shop_item", 1)).first_key == 103
    fresh = Replica(path=tmp_path / "fresh")
    fresh.applier.find_file = lambda digest: stock_database(tmp_path / "another")
    fresh.do(ENTRY)
    # The file's highest row has 2, and one with 9 was deleted.
    assert fresh.do(KeyLease("shop_item", 1)).first_key == 10


def test_blocks_under_way_conflict(replica: Replica) -> None:
    under_way = replica.command(replica.update(ITEM, 1, name="mine"))
    replica.do(ENTRY)
    assert replica.submit(under_way).kind is ApplyResultKind.CONFLICT


def test_a_second_time_it_is_known_and_too_late_it_does_nothing(replica: Replica) -> None:
    late = replica.wrap(ENTRY, expires_at_ms=1)
    assert replica.submit(late).kind is ApplyResultKind.EXPIRED
    command = replica.wrap(ENTRY)
    replica.submit(command)
    replica.apply(sql("DELETE FROM shop_code"))
    replica.applier.find_file = lambda digest: pytest.fail("It is applied once.")
    assert replica.submit(command).kind is ApplyResultKind.APPLIED
    assert not replica.select("SELECT * FROM shop_code")


def test_entries_before_and_behind_it_share_a_batch(replica: Replica) -> None:
    before = replica.command(replica.insert(ITEM, 101, "lost"))
    done = replica.batch([before, replica.wrap(ENTRY), replica.wrap(Barrier())])
    assert [each.result.kind for each in done] == [ApplyResultKind.APPLIED] * 3
    assert replica.select("SELECT id FROM shop_item") == [(1,), (2,)]


def test_without_the_file_nothing_is_skipped(replica: Replica) -> None:
    replica.applier.find_file = lambda digest: None
    with pytest.raises(FileMissing) as missing:
        replica.batch([replica.wrap(Barrier()), replica.wrap(ENTRY), replica.wrap(Barrier())])
    assert missing.value.index == 5
    assert len(missing.value.applied) == 1
    assert replica.applier.state.applied_index == 4


@pytest.mark.parametrize("step", ["with_system_tables", "copy_into"])
def test_ended_at_any_step_the_old_state_is_whole(
    replica: Replica, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """And the new one comes with the next try."""

    def end(*arguments: object) -> None:
        raise sqlite3.OperationalError("disk I/O error")

    command = replica.wrap(ENTRY)
    with monkeypatch.context() as patch:
        patch.setattr(restoring, step, end)
        with pytest.raises(EnvironmentFault):
            replica.submit(command)
    assert replica.select("SELECT name FROM shop_item") == [("old",)]
    assert replica.applier.state.applied_index == 3
    # As the next process finds it.
    replica.connection.close()
    again = Applier(open_database(tmp_path / "db.sqlite3"))
    again.prepare()
    again.find_file = lambda digest: tmp_path / "file"
    replica.applier = again
    again.apply_batch(replica.entries([command]))
    assert rows(tmp_path / "db.sqlite3", "SELECT id FROM shop_item") == [(1,), (2,)]


def test_a_worker_with_the_write_lock_is_waited_for(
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


def test_a_file_with_pages_of_another_size(replica: Replica, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "file")) as file:
        file.execute("PRAGMA page_size = 1024")
        file.execute("VACUUM")
    assert replica.do(ENTRY).kind is ApplyResultKind.APPLIED
    assert replica.select("SELECT id FROM shop_item") == [(1,), (2,)]


def test_nodes_come_to_the_same(replica: Replica, tmp_path: Path) -> None:
    """Also one that took a copy of another's database, and one whose pages lie elsewhere."""
    with closing(sqlite3.connect(tmp_path / "before")) as copy:
        replica.connection.backup(copy)
    twin = Replica(path=tmp_path / "before")
    twin.proposals, twin.time_ms = replica.proposals, replica.time_ms
    twin.applier.find_file = lambda digest: stock_database(tmp_path / "again")
    for each in (replica, twin):
        each.do(ENTRY)
    for (name,) in replica.select("SELECT name FROM sqlite_master WHERE type = 'table'"):
        query = f"SELECT * FROM {name}"
        assert replica.select(query) == twin.select(query), name


def test_a_restore_is_durable_before_the_file_goes(replica: Replica) -> None:
    """After a power cut there would else be neither."""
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
