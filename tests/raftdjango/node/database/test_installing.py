"""A downloaded snapshot is installed by a rename, or by a copy if the database is in use."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from raftdjango.formats.wire.peer_pb2 import CallEnvelope
from raftdjango.node.applier import open_database
from raftdjango.node.database.installing import Download, install, received_snapshot_path
from raftdjango.node.database.uploads import describe_restore_shortage
from raftdjango.node.limits import LOG_RETAINED_BYTES_MAX
from raftdjango.node.link.client import CallFailed


def make(path: Path, text: str) -> None:
    with closing(open_database(path)) as connection:
        connection.execute(f"CREATE TABLE t AS SELECT '{text}' AS text")


def read(connection: sqlite3.Connection) -> str:
    return connection.execute("SELECT text FROM t").fetchall()[0][0]


@pytest.fixture
def context(tmp_path):
    context = SimpleNamespace(
        directory=tmp_path,
        directories=[tmp_path],
        database=tmp_path / "db",
        corruption="",
        applied_index=0,
    )
    make(context.database, "old")
    make(received_snapshot_path(context), "new")
    return context


def is_moved_in(context) -> bool:
    inode = received_snapshot_path(context).stat().st_ino
    install(context)
    with closing(sqlite3.connect(context.database)) as connection:
        assert read(connection) == "new"
        assert connection.execute("PRAGMA journal_mode").fetchall() == [("wal",)]
    return context.database.stat().st_ino == inode


@pytest.mark.parametrize("corruption", ["", "its database is damaged"])
def test_snapshot_replaces_unused_file_and_keeps_its_mode(context, corruption):
    context.corruption = corruption
    context.database.chmod(0o660)
    assert is_moved_in(context)
    assert context.database.stat().st_mode & 0o777 == 0o660


def test_snapshot_replaces_missing_file_with_private_mode(context):
    context.database.unlink()
    assert is_moved_in(context)
    assert context.database.stat().st_mode & 0o777 == 0o600


def test_install_preserves_symlink(context):
    context.database.symlink_to(context.database.rename(context.directory / "real"))
    assert is_moved_in(context)
    assert context.database.is_symlink()


@pytest.mark.parametrize("page_size", [1024, 4096, 8192])
def test_snapshot_of_any_page_size_is_copied_into_file_that_is_open(context, page_size):
    with closing(sqlite3.connect(received_snapshot_path(context))) as copy:
        copy.executescript(f"""
            PRAGMA journal_mode = DELETE; PRAGMA page_size = {page_size}; VACUUM;
            PRAGMA journal_mode = WAL;
        """)
    with closing(sqlite3.connect(context.database)) as worker:
        assert read(worker) == "old"
        assert not is_moved_in(context)
        assert read(worker) == "new"


def test_connection_opened_just_before_install_cannot_read_old_file(context):
    with closing(sqlite3.connect(context.database)) as worker:
        assert is_moved_in(context)
        with pytest.raises(sqlite3.DatabaseError, match="not a database"):
            read(worker)


def test_snapshot_is_copied_into_file_with_applied_entries(context):
    context.applied_index = 1
    assert not is_moved_in(context)


def test_snapshot_is_copied_into_empty_file_that_may_be_open(context):
    context.database.write_bytes(b"")
    with closing(sqlite3.connect(context.database)) as worker:
        assert not is_moved_in(context)
        assert read(worker) == "new"


def test_snapshot_is_copied_into_file_on_another_file_system(context):
    with mock.patch.object(Path, "replace", side_effect=OSError(errno.EXDEV, "Cross-device link")):
        assert not is_moved_in(context)


@pytest.mark.parametrize("applied_index", [0, 1])
def test_deleted_snapshot_does_not_empty_the_database(context, applied_index):
    context.applied_index = applied_index
    received_snapshot_path(context).unlink()
    with pytest.raises(FileNotFoundError):
        install(context)
    with closing(sqlite3.connect(context.database)) as connection:
        assert read(connection) == "old"


def test_required_free_space_matches_the_manual(context, monkeypatch):
    def assert_needs(size: int, problem) -> None:
        for free in (size - 1, size):
            disk = SimpleNamespace(free=free, total=1 << 40)
            monkeypatch.setattr(shutil, "disk_usage", lambda _, disk=disk: disk)
            assert bool(problem()) == (free < size)

    present = context.database.stat().st_size
    download = Download(context)
    size = present + 1000
    assert_needs(2 * size, lambda: download.describe_space_shortage(CallEnvelope(size=size)))
    with closing(open_database(context.database)):
        assert_needs(
            2 * size + 1000, lambda: download.describe_space_shortage(CallEnvelope(size=size))
        )
    assert_needs(
        2 * size + 1000 + LOG_RETAINED_BYTES_MAX,
        lambda: describe_restore_shortage(context.directory, context.database, size),
    )


@pytest.mark.parametrize(
    ("responses", "error"),
    [
        ([CallEnvelope()], "shorter than expected"),
        ([CallEnvelope(data=b"x"), CallEnvelope(name=b"2", digest=b"2")], "no longer available"),
    ],
    ids=["truncated", "another snapshot is confirmed"],
)
def test_incomplete_or_unconfirmed_snapshot_is_not_accepted(context, responses, error):
    received_snapshot_path(context).unlink()
    sender = SimpleNamespace(call=mock.AsyncMock(side_effect=responses))
    header = CallEnvelope(size=1, digest=hashlib.sha256(b"x").digest())
    with pytest.raises(CallFailed, match=error):
        asyncio.run(Download(context).receive_snapshot(sender, header))
    assert not received_snapshot_path(context).exists()
