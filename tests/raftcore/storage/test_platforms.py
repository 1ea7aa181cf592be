"""Tests of platform differences, low-level disk operations and storage error messages."""

from __future__ import annotations

import errno
import io
import os
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftcore.storage import LogDamaged, MemoryLog, record_pb2
from raftcore.storage import disk as disk_module
from raftcore.storage.disk import Disk
from raftcore.storage.errors import log_failed
from raftcore.storage.segment import HEADER_BYTES, Header, Seal, encode_frame
from tests.raftcore.storage.logs import open_log


@pytest.mark.parametrize(
    ("number", "advice"),
    [
        (errno.ENOSPC, "Free some space"),
        (errno.EDQUOT, "Free some space"),
        (errno.EFBIG, "file size limit"),
        (errno.EACCES, "writable"),
        (errno.EROFS, "writable"),
        (errno.EIO, "Check the disk"),
    ],
)
def test_a_failed_write_says_what_to_do(number: int, advice: str) -> None:
    failure = log_failed(Path("raft"), "writing", OSError(number, "so it is"))
    assert advice in str(failure)
    assert "so it is" in str(failure)


@pytest.fixture
def file(tmp_path: Path):
    with io.FileIO(tmp_path / "file", "w") as opened:
        yield opened


def test_sync_uses_fullfsync_on_macos(file, monkeypatch) -> None:
    asked = []
    monkeypatch.setattr(disk_module.sys, "platform", "darwin")
    fake = SimpleNamespace(F_FULLFSYNC=51, fcntl=lambda handle, what: asked.append((handle, what)))
    monkeypatch.setattr(disk_module, "fcntl", fake)
    Disk().sync(file)
    Disk().settle(file)
    assert asked == [(file.fileno(), 51)] * 2


def test_sync_falls_back_to_fsync_without_fdatasync(file, monkeypatch) -> None:
    synced = []
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(os, "fsync", synced.append)
    Disk().sync(file)
    assert synced == [file.fileno()]


def test_windows_skips_directory_sync_and_file_lock(file, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(disk_module.sys, "platform", "win32")
    monkeypatch.setattr(disk_module, "fcntl", None)
    monkeypatch.setattr(os, "open", lambda *_: pytest.fail("a directory cannot be opened there"))
    Disk().sync_folder(tmp_path)
    assert Disk().lock(file)


def test_the_disk_module_can_be_imported_without_fcntl(monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "fcntl", None)
    assert runpy.run_path(disk_module.__file__)["fcntl"] is None


def test_memory_log_always_has_room() -> None:
    assert MemoryLog().has_room(1 << 40)


def test_failed_create_leaves_no_file(tmp_path, monkeypatch) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    disk = Disk()
    monkeypatch.setattr(disk, "write", full)
    with pytest.raises(OSError, match="full"):
        disk.create(tmp_path / "segment.wal", 10)
    assert list(tmp_path.iterdir()) == []


def test_a_file_that_is_long_enough_is_not_extended(tmp_path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"x" * 10)
    Disk().extend(path, 5)
    assert path.read_bytes() == b"x" * 10
    Disk().extend(path, 12)
    assert path.read_bytes() == b"x" * 10 + b"\0\0"


def test_read_past_end_of_file_returns_available_bytes(tmp_path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"0123456789")
    assert Disk().read(path, 8, 100) == b"89"


SEAL = Seal.drawn(bytes(range(12)))
NO_PROTOBUF = b"\xff\xff"
COLUMNS_DIFFER = record_pb2.Record(first_index=1, terms=[1]).SerializeToString()
UNKNOWN_KIND = record_pb2.Record(
    first_index=1, terms=[1], times_ms=[0], kinds=b"\x63", data=[b""]
).SerializeToString()
BEYOND_THE_LOG = record_pb2.Record(
    first_index=9, terms=[1], times_ms=[0], kinds=b"\x01", data=[b""]
).SerializeToString()


@pytest.mark.parametrize("payload", [NO_PROTOBUF, COLUMNS_DIFFER, UNKNOWN_KIND, BEYOND_THE_LOG])
def test_valid_frame_with_invalid_record_is_rejected(tmp_path, payload: bytes) -> None:
    # The checksum is valid, so some other program must have written this record.
    frame, _ = encode_frame([payload], 0, SEAL, HEADER_BYTES)
    content = Header(1, 1, 0, SEAL).encode() + frame
    (tmp_path / "0000000000000001.wal").write_bytes(content.ljust(4096, b"\0"))
    with pytest.raises(LogDamaged, match="cannot be read") as caught:
        open_log(tmp_path)
    assert caught.value.offset == HEADER_BYTES


def test_first_segment_chained_to_missing_predecessor_is_rejected(tmp_path) -> None:
    (tmp_path / "0000000000000001.wal").write_bytes(
        Header(1, 1, 7, SEAL).encode().ljust(4096, b"\0")
    )
    with pytest.raises(LogDamaged, match="earlier segments are missing"):
        open_log(tmp_path)
