"""Stock SQLite ignores a backup's record, and never passes it on to a copy."""

import gzip
import sqlite3
from contextlib import closing

import pytest

from raftdjango.fileio.progress import no_progress
from raftdjango.ops.adoption.adopt import copy_file
from raftdjango.ops.backups.runs.record import RunInfo, append_record, read_record

RUN = RunInfo("20250601T030000000000-manual-aaaaaaaa", 1, [f"größe_{n}" for n in range(100)])


@pytest.fixture(params=[512, 4096, 65536])
def backup(request, tmp_path):
    path = tmp_path / "backup"
    with closing(sqlite3.connect(path)) as database:
        database.execute(f"PRAGMA page_size = {request.param}")
        database.execute("CREATE TABLE item AS SELECT 1 AS id")
    append_record(path, RUN, 2)
    return path


def test_reading_keeps_the_record_and_copying_omits_it(backup, tmp_path):
    copy = tmp_path / "copy"
    with closing(sqlite3.connect(backup)) as source, closing(sqlite3.connect(copy)) as target:
        assert source.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        source.backup(target)
    assert read_record(backup).run == RUN
    assert read_record(copy) is None


@pytest.mark.parametrize("mode", ["delete", "wal", "off"])
@pytest.mark.parametrize("size", [2, 700, 200_000])
def test_backup_can_be_edited(backup, mode, size):
    with closing(sqlite3.connect(backup)) as database:
        database.executescript(
            f"PRAGMA journal_mode = {mode}; UPDATE item SET id = zeroblob({size})"
        )
    with closing(sqlite3.connect(backup)) as database:
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert database.execute("SELECT id FROM item").fetchall() == [(bytes(size),)]


def test_restored_copy_of_a_compressed_backup_has_no_record(backup, tmp_path):
    backup.write_bytes(gzip.compress(backup.read_bytes()))
    copy_file(backup, tmp_path / "copy", no_progress)
    assert read_record(backup).run == RUN
    assert read_record(tmp_path / "copy") is None


def test_truncated_file_has_no_record(backup):
    content = backup.read_bytes().rstrip(b"\0")
    for length in (0, 20, 100, -5):
        backup.write_bytes(content[:length])
        assert read_record(backup) is None
