"""After the repair, SQLite's recovery keeps every commit of a log with missing checksums."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from random import Random

import pytest

from raftdjango.data_dir import layout
from raftdjango.node.database.invalid_wal import repair_invalid_wal
from tests.support.harness import disk_faults
from tests.support.sweeps import sweep_seeds

ROWS = "SELECT * FROM t ORDER BY id"


@pytest.fixture
def live(tmp_path):
    with closing(sqlite3.connect(tmp_path / "live", isolation_level=None)) as connection:
        connection.executescript(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; PRAGMA cache_size = 30;"
            "CREATE TABLE t (id INTEGER PRIMARY KEY, value UNIQUE)"
        )
        yield connection


def insert(connection, random: Random, count: int) -> None:
    rows = [(random.randbytes(300),) for _ in range(count)]
    connection.executemany("INSERT INTO t (value) VALUES (?)", rows)


def commit_after_partial_rollback(connection, random: Random) -> None:
    """Trigger the bug in versions of SQLite that have it, as release 0.8 did."""
    connection.execute("BEGIN")
    insert(connection, random, random.choice([1, 200]))
    connection.execute("SAVEPOINT entry")
    insert(connection, random, random.randint(300, 900))
    connection.execute("ROLLBACK TO entry")
    insert(connection, random, random.choice([1, 200]))
    connection.execute("COMMIT")


def crash(tmp_path):
    for suffix in ("", "-wal"):
        shutil.copy(tmp_path / f"live{suffix}", tmp_path / f"crashed{suffix}")
    return tmp_path / "crashed"


def rows_of(database):
    with closing(sqlite3.connect(database)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return connection.execute(ROWS).fetchall()


@sweep_seeds(200, quick=12)
def test_every_commit_survives(live, tmp_path, seed):
    random = Random(seed)
    for _ in range(random.randint(1, 4)):
        commit_after_partial_rollback(live, random)
        insert(live, random, random.randint(1, 5))
        if random.random() < 0.3:
            with closing(sqlite3.connect(tmp_path / "live", isolation_level=None)) as reader:
                reader.execute("BEGIN")
                reader.execute(ROWS).fetchall()
                live.execute("PRAGMA wal_checkpoint(PASSIVE)")
                insert(live, random, 1)
    expected = live.execute(ROWS).fetchall()
    if random.random() < 0.5:  # An unfinished transaction leaves frames without checksums too.
        live.execute("BEGIN")
        insert(live, random, 900)
    database = crash(tmp_path)
    repair_invalid_wal(database, tmp_path)
    assert rows_of(database) == expected


@pytest.fixture
def crashed(live, tmp_path):
    """A database with ten rows, each from its own commit. The sixth has a frame without a checksum."""
    insert(live, Random(0), 5)
    offset = (tmp_path / "live-wal").stat().st_size
    insert(live, Random(1), 5)
    database = crash(tmp_path)
    disk_faults.write_at(disk_faults.beside(database, "-wal"), offset + 8, bytes(16))
    return database


def test_a_repair_requests_an_integrity_check(crashed, tmp_path):
    repair_invalid_wal(crashed, tmp_path)
    assert len(rows_of(crashed)) == 10
    assert (tmp_path / layout.CORRUPTION_REPORT).exists()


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
