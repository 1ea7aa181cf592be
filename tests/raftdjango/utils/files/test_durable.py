"""Edge cases of the durable helpers. `system/power_cuts` tests them with real power cuts."""

import errno
import io
import os
import stat
from pathlib import Path
from unittest import mock

import pytest

from raftdjango.utils.files import durable
from raftdjango.utils.files.locations import DirectoryLocation, LocationError


@pytest.fixture
def synced(monkeypatch):
    """The synced paths. On ext4, a power cut would not reveal an unsynced parent directory."""
    paths = []
    monkeypatch.setattr(os, "fsync", lambda fd: paths.append(Path(f"/proc/self/fd/{fd}").resolve()))
    return paths


def test_entry_of_each_new_directory_is_synced(tmp_path, synced):
    durable.make_directory(tmp_path / "a" / "b", parents=True)
    assert synced == [tmp_path, tmp_path / "a"]


def test_parents_of_another_librarys_file_are_synced(tmp_path, synced):
    (tmp_path / "file").touch()
    durable.sync_with_parents(tmp_path / "file")
    assert synced[:3] == [tmp_path / "file", tmp_path, tmp_path.parent]


def test_stream_is_synced_only_if_it_is_a_file(tmp_path, synced):
    for path in (tmp_path / "file", Path(os.devnull)):
        with path.open("wb") as stream:
            durable.sync_stream(stream)
    durable.sync_stream(io.BytesIO())
    assert synced == [tmp_path / "file"]


@pytest.mark.parametrize("has_hard_links", [True, False])
def test_create_file_replaces_a_leftover_but_not_a_file(tmp_path, monkeypatch, has_hard_links):
    if not has_hard_links:
        monkeypatch.setattr(Path, "hardlink_to", mock.Mock(side_effect=PermissionError))
    (tmp_path / ".key.new").touch()
    durable.create_file(tmp_path / "key", b"first")
    with pytest.raises(FileExistsError):
        durable.create_file(tmp_path / "key", b"second")
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"first"]


def test_failed_directory_sync_is_reported_unless_it_is_unsupported(tmp_path, monkeypatch):
    def save(error_number):
        def fsync(descriptor):
            if stat.S_ISDIR(os.fstat(descriptor).st_mode):
                raise OSError(error_number, os.strerror(error_number))

        monkeypatch.setattr(os, "fsync", fsync)
        DirectoryLocation(tmp_path).save("file", io.BytesIO(b"data"))

    save(errno.EINVAL)
    with pytest.raises(LocationError, match="Input/output error"):
        save(errno.EIO)


def test_link_can_be_repeated_but_does_not_replace_another_file(tmp_path):
    for name in ("first", "second"):
        (tmp_path / name).write_text(name)
    for _ in range(2):
        durable.link_or_copy(tmp_path / "first", tmp_path / "link")
    with pytest.raises(FileExistsError):
        durable.link_or_copy(tmp_path / "second", tmp_path / "link")
    assert (tmp_path / "link").read_text() == "first"
