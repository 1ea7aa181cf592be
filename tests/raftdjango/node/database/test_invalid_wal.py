"""A log with missing checksums is repaired only if that helps, and its files are preserved."""

from __future__ import annotations

import errno
import shutil
import sqlite3
from contextlib import closing
from random import Random

import pytest

from raftcore.storage import WriteAheadLog
from raftcore.types import Membership, SnapshotMeta
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.errors import StartupError
from raftdjango.formats.system_tables.schema import create_tables
from raftdjango.node.database.invalid_wal import repair_invalid_wal
from tests.support.harness import disk_faults
from tests.support.sweeps import sweep_seeds

ROWS = "SELECT * FROM t ORDER BY id"
FRAME_BYTES = 24 + 4096


@pytest.fixture
def live(tmp_path):
    with closing(sqlite3.connect(tmp_path / "live", isolation_level=None)) as connection:
        connection.execute("PRAGMA synchronous = OFF")
        create_tables(connection)
        connection.executescript(
            "CREATE TABLE t (id INTEGER PRIMARY KEY, value UNIQUE);"
            "PRAGMA journal_mode = WAL; PRAGMA cache_size = 30"
        )
        yield connection


def insert(connection, random: Random, count: int) -> None:
    rows = [(random.randbytes(300),) for _ in range(count)]
    connection.executemany("INSERT INTO t (value) VALUES (?)", rows)


def finish_entry(connection) -> None:
    connection.execute("UPDATE raftdjango_state SET applied_index = applied_index + 1")
    connection.execute("COMMIT")


def commit_rows(connection, random: Random, count: int) -> None:
    connection.execute("BEGIN")
    insert(connection, random, count)
    finish_entry(connection)


def commit_after_partial_rollback(connection, random: Random) -> None:
    """Trigger the bug in versions of SQLite that have it, as release 0.8 did."""
    connection.execute("BEGIN")
    insert(connection, random, random.choice([1, 200]))
    connection.execute("SAVEPOINT entry")
    insert(connection, random, random.randint(300, 900))
    connection.execute("ROLLBACK TO entry")
    insert(connection, random, random.choice([1, 200]))
    finish_entry(connection)


def compact_raft_log(group_dir, index: int) -> None:
    with closing(WriteAheadLog.open(group_dir / layout.LOG_DIR)) as log:
        log.reset(SnapshotMeta(index, 1, 0, Membership(frozenset({"n1"}))))


def crash(tmp_path, source: str = "live", name: str = "crashed"):
    for suffix in ("", "-wal"):
        shutil.copy(tmp_path / f"{source}{suffix}", tmp_path / f"{name}{suffix}")
    return tmp_path / name


def files_of(database) -> list[bytes]:
    return [database.read_bytes(), disk_faults.beside(database, "-wal").read_bytes()]


def index_of(connection) -> int:
    return connection.execute("SELECT applied_index FROM raftdjango_state").fetchall()[0][0]


def rows_of(database):
    with closing(sqlite3.connect(database)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return connection.execute(ROWS).fetchall()


@sweep_seeds(200, quick=12)
def test_every_commit_survives_in_the_database_or_the_raft_log(live, tmp_path, seed):
    random = Random(seed)
    commit_rows(live, random, random.choice([0, 1, 200]))
    rows_by_index = {1: live.execute(ROWS).fetchall()}
    for _ in range(random.randint(1, 4)):
        commit_after_partial_rollback(live, random)
        rows_by_index[index_of(live)] = live.execute(ROWS).fetchall()
        with closing(sqlite3.connect(tmp_path / "live", isolation_level=None)) as reader:
            reader.execute("BEGIN")
            if random.random() < 0.5:  # This reader makes the checkpoint skip the newest pages.
                reader.execute(ROWS).fetchall()
            commit_rows(live, random, random.randint(1, 5))
            rows_by_index[index_of(live)] = live.execute(ROWS).fetchall()
            if random.random() < 0.3:
                reader.execute(ROWS).fetchall()
                live.execute("PRAGMA wal_checkpoint(PASSIVE)")
                commit_rows(live, random, 1)
                rows_by_index[index_of(live)] = live.execute(ROWS).fetchall()
    compacted_index = random.choice([0, index_of(live)])
    if compacted_index:
        compact_raft_log(tmp_path, compacted_index)
    if random.random() < 0.5:  # An unfinished transaction leaves frames without checksums too.
        live.execute("BEGIN")
        insert(live, random, 900)
    database = crash(tmp_path)
    repair_invalid_wal(database, tmp_path)
    with closing(sqlite3.connect(database)) as connection:
        index = index_of(connection)
    assert index >= compacted_index
    assert rows_of(database) == rows_by_index[index]


@sweep_seeds(200, quick=12)
def test_a_log_that_was_recovered_and_written_to_keeps_its_rows(live, tmp_path, seed):
    random = Random(seed)
    commit_rows(live, random, 1)
    commit_after_partial_rollback(live, random)
    commit_rows(live, random, 5)
    with closing(sqlite3.connect(crash(tmp_path), isolation_level=None)) as recovered:
        commit_rows(recovered, random, random.randint(1, 3))
        expected = recovered.execute(ROWS).fetchall()
        database = crash(tmp_path, "crashed", "crashed_again")
    repair_invalid_wal(database, tmp_path)
    assert rows_of(database) == expected


def crash_with_invalid_frame(tmp_path, offset: int):
    database = crash(tmp_path)
    disk_faults.write_at(disk_faults.beside(database, "-wal"), offset + 8, bytes(16))
    return database


@pytest.fixture
def crashed(live, tmp_path):
    """A database with ten rows, each from its own commit. The sixth has a frame without a checksum."""
    for seed in range(5):
        commit_rows(live, Random(seed), 1)
    offset = (tmp_path / "live-wal").stat().st_size
    for seed in range(5, 10):
        commit_rows(live, Random(seed), 1)
    compact_raft_log(tmp_path, 8)
    return crash_with_invalid_frame(tmp_path, offset)


def test_a_repair_requests_an_integrity_check(crashed, tmp_path):
    repair_invalid_wal(crashed, tmp_path)
    assert len(rows_of(crashed)) == 10
    assert (tmp_path / layout.CORRUPTION_REPORT).exists()


@pytest.mark.parametrize(("has_compacted", "row_count"), [(True, 10), (False, 5)])
def test_the_original_files_are_kept(crashed, tmp_path, has_compacted, row_count):
    if not has_compacted:
        shutil.rmtree(tmp_path / layout.LOG_DIR)
    before = files_of(crashed)
    repair_invalid_wal(crashed, tmp_path)
    assert len(rows_of(crashed)) == row_count
    assert files_of(tmp_path / "crashed.unrepaired-1") == before
    assert not [*tmp_path.glob("*.trial*"), *tmp_path.glob("*.part")]


def test_checkpointed_rows_are_not_left_beside_an_earlier_index(live, tmp_path):
    """The integrity check passes on such a file, and the node would apply its entries twice."""
    commit_rows(live, Random(0), 0)
    offset = (tmp_path / "live-wal").stat().st_size
    for seed in range(2):
        commit_rows(live, Random(seed), 1)
    live.execute("PRAGMA wal_checkpoint(PASSIVE)")
    database = crash_with_invalid_frame(tmp_path, offset)
    repair_invalid_wal(database, tmp_path)
    with closing(sqlite3.connect(database)) as connection:
        assert index_of(connection) == 3


def test_a_repair_that_would_corrupt_the_database_is_not_made(live, tmp_path):
    commit_rows(live, Random(0), 1)
    offset = (tmp_path / "live-wal").stat().st_size
    commit_rows(live, Random(1), 100)
    commit_rows(live, Random(2), 1)
    compact_raft_log(tmp_path, 3)
    database = crash_with_invalid_frame(tmp_path, offset)
    wal = disk_faults.beside(database, "-wal")
    # A power failure has torn a page whose frame has no checksum.
    disk_faults.write_at(wal, offset + 5 * FRAME_BYTES + 8, bytes(16 + 512))
    repair_invalid_wal(database, tmp_path)
    assert len(rows_of(database)) == 1


def test_a_full_disk_stops_the_repair_until_there_is_space(crashed, tmp_path, monkeypatch):
    def copy_only_wal(file, copy):
        if not file.name.endswith("-wal"):
            raise OSError(errno.ENOSPC, "No space left on device")

    before = files_of(crashed)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "copyfileobj", copy_only_wal)
        with pytest.raises(StartupError, match="has 1 MiB of free space, and try again"):
            repair_invalid_wal(crashed, tmp_path)
    assert files_of(crashed) == before
    assert not list(tmp_path.glob("crashed.*"))
    repair_invalid_wal(crashed, tmp_path)
    assert len(rows_of(crashed)) == 10


def test_a_torn_commit_is_not_made_valid(crashed, tmp_path):
    wal = disk_faults.beside(crashed, "-wal")
    disk_faults.flip_bit(wal, wal.stat().st_size - 100)
    repair_invalid_wal(crashed, tmp_path)
    assert len(rows_of(crashed)) == 9


def test_the_log_of_a_later_release_is_left_to_sqlite(crashed, tmp_path):
    (tmp_path / layout.WAL_EMPTIED).touch()
    repair_invalid_wal(crashed, tmp_path)
    assert len(rows_of(crashed)) == 5


def test_a_database_that_is_in_use_is_not_changed(crashed, tmp_path):
    wal = disk_faults.beside(crashed, "-wal")
    before = wal.read_bytes()
    with closing(sqlite3.connect(crashed)) as connection:
        connection.execute(ROWS).fetchall()
        repair_invalid_wal(crashed, tmp_path)
        assert wal.read_bytes() == before
