"""Unit tests of the parts of healing. `test_corruption.py` tests them together."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from raftcore.storage.wal import WriteAheadLog
from raftcore.types import Entry, EntryKind, HardState
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.identity import open_identity
from raftdjango.node.applier import open_database
from raftdjango.node.database import healing_history as history
from raftdjango.node.database.corruption import check_file
from raftdjango.node.database.quarantine import quarantine_database
from raftdjango.node.errors import LogLost
from raftdjango.node.members.successor import quarantine_log
from raftdjango.node.raft import watermarks
from raftdjango.node.raft.opening import open_log
from tests.support.harness import disk_faults


def write_log(group_dir: Path) -> None:
    """Write five entries and a vote, and record the log's watermark as a raftnode does."""
    with (
        closing(WriteAheadLog.open(group_dir / "log", segment_bytes=4096)) as log,
        closing(watermarks.WatermarkFile(group_dir)) as notes,
    ):
        for index in range(1, 6):
            log.append(HardState(1), [Entry(index, 1, EntryKind.COMMAND, 0, b"entry")])
            log.sync()
        log.append(HardState(2, "n2"), [])
        log.sync()
        notes.record_log_position(log.position)


@pytest.fixture
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(WriteAheadLog.open.__func__.__kwdefaults__, "segment_bytes", 4096)


@pytest.mark.usefixtures("small_segments")
def test_truncated_log_is_never_mistaken_for_a_torn_write(tmp_path: Path) -> None:
    write_log(tmp_path)
    path, offsets = disk_faults.records(tmp_path / "log")
    content = path.read_bytes()
    for end in {0, 100, *offsets[:-1], *range(offsets[-2], offsets[-1])}:
        for rest in (b"", bytes(len(content) - end)):
            path.write_bytes(content[:end] + rest)
            with pytest.raises(LogLost):
                open_log(tmp_path)


@pytest.mark.usefixtures("small_segments")
def test_log_opens_despite_torn_write_or_corrupt_watermarks(tmp_path: Path) -> None:
    write_log(tmp_path)
    path, offsets = disk_faults.records(tmp_path / "log")
    disk_faults.write_at(path, offsets[-1], path.read_bytes()[offsets[0] :][:9])
    with closing(open_log(tmp_path)) as log:
        assert log.hard_state == HardState(2, "n2")
    disk_faults.flip_bit(tmp_path / layout.PROGRESS, 7)
    with closing(open_log(tmp_path)) as log:
        assert log.last_index == 5


def test_bit_flip_never_yields_a_different_identity(tmp_path: Path) -> None:
    identity = open_identity(tmp_path, group="g", node_id="n1")
    path = tmp_path / "identity.json"
    content = path.read_bytes()
    noticed = 0
    for offset in range(len(content)):
        path.write_bytes(content)
        disk_faults.flip_bit(path, offset, offset % 8)
        try:
            assert open_identity(tmp_path, group="g", node_id="n1") == identity
        except LogLost:
            noticed += 1
    assert noticed > len(content) // 2


@pytest.fixture
def database(tmp_path: Path) -> Path:
    path = tmp_path / "db"
    with closing(open_database(path)) as connection:
        connection.executescript(
            "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT CHECK (name != 'bad'));"
            "CREATE INDEX by_name ON t (name); INSERT INTO t VALUES (1, 'abcdef')"
        )
    return path


def test_row_missing_from_index_is_corruption(database: Path) -> None:
    assert check_file(database) is None
    disk_faults.flip_bit(database, database.read_bytes().rindex(b"abcdef"))
    assert "index by_name" in check_file(database)


def test_violated_constraint_and_stale_index_are_not_corruption(database: Path) -> None:
    """Neither problem means that the nodes differ.

    The index is stale because it was built with old time zone rules.
    """
    with closing(open_database(database)) as connection:
        connection.create_function(
            "django_datetime_cast_date", 3, lambda *_: "earlier", deterministic=True
        )
        connection.executescript(
            "PRAGMA ignore_check_constraints = ON; INSERT INTO t VALUES (2, 'bad');"
            "CREATE TABLE event (at TEXT); INSERT INTO event VALUES ('2026-01-01 00:00:00');"
            "CREATE INDEX by_day ON event (django_datetime_cast_date(at, 'UTC', 'UTC'))"
        )
    with closing(open_database(database)) as connection:
        assert len(connection.execute("PRAGMA integrity_check").fetchall()) == 2
    assert check_file(database) is None


def test_schema_with_invalid_utf8_is_corruption(database: Path) -> None:
    disk_faults.write_at(database, database.read_bytes().index(b"CREATE TABLE"), b"CREATE \xff\xfe")
    assert "malformed database schema" in check_file(database)


def test_quarantine_keeps_first_and_latest_files(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    for text in "abcd":
        for name in ("db", "db-wal", "db-shm", "log/1.wal"):
            (tmp_path / name).write_text(text)
        quarantine_database(tmp_path / "db")
        quarantine_log(tmp_path)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert {str(path.relative_to(tmp_path)): path.read_text() for path in files} == {
        "db": "",
        "db.damaged-1": "a",
        "db.damaged-1-wal": "a",
        "log.damaged-1/1.wal": "a",
        "db.damaged-2": "d",
        "db.damaged-2-wal": "d",
        "log.damaged-2/1.wal": "d",
    }


@pytest.mark.parametrize("is_empty", [False, True])
def test_a_connection_to_the_old_file_leaves_the_new_one_alone(
    database: Path, *, is_empty: bool
) -> None:
    """SQLite finds the `-wal` by name, and deletes it on close or if the database is empty."""
    if is_empty:
        disk_faults.truncate(database, 0)
    old = sqlite3.connect(database)
    old.execute("SELECT * FROM sqlite_master").fetchall()
    quarantine_database(database)
    with closing(open_database(database)) as new:
        new.execute("CREATE TABLE healed (id)")
        old.execute("SELECT * FROM sqlite_master").fetchall()
        old.close()
        assert disk_faults.beside(database, "-wal").stat().st_size
        assert check_file(database) is None


def test_repeated_healing_backs_off(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []

    async def sleep(pause_s: float) -> None:
        pauses.append(pause_s)

    async def heal_six_times() -> None:
        healings = history.HealingHistory("g", "n1")
        for _ in range(6):
            await healings.throttle()

    monkeypatch.setattr(asyncio, "sleep", sleep)
    asyncio.run(heal_six_times())
    assert pauses == [2, 4, 6]
