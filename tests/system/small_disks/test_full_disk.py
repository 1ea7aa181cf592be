"""A full disk is reported as a full disk, and temporary files leave room for the databases."""

import os
import random
import shutil
import tempfile
from contextlib import closing

import pytest

from raftdjango.fileio import temporary
from raftdjango.fileio.locations import StorageLocation
from raftdjango.fileio.progress import no_progress
from raftdjango.ops.backups import storage
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.backups.replay import replay_to
from raftdjango.ops.errors import OutOfSpace
from raftdjango.ops.history.reading import HistoryReader
from tests.raftdjango.applier.replica import sql
from tests.raftdjango.ops.archives import Shop
from tests.system.power_cuts import linux
from tests.system.small_disks import scripts
from tests.system.small_disks.bucket import Bucket
from tests.system.small_disks.scripts import MIB

MNT_DETACH = 2
RESERVED = "The disk is full: .* The last 2 MiB are reserved for the databases"


@pytest.fixture
def disk(tmp_path):
    """An empty disk of 8 MiB."""
    linux.isolate_test_process()
    (directory := tmp_path / "disk").mkdir()
    linux.mount("tmpfs", directory, kind="tmpfs", options="size=8m")
    yield directory
    linux.call("umount2", os.fsencode(directory), MNT_DETACH)


@pytest.fixture
def data_disk(disk, monkeypatch):
    """The small disk holds both `DATA_DIR` and the system's temporary directory."""
    monkeypatch.setattr(temporary, "data_directories", lambda: [disk])
    monkeypatch.setattr(tempfile, "tempdir", str(disk))
    return disk


@pytest.mark.parametrize(
    ("mebibytes", "is_in_base"), [(9, True), (9, False), (5, False)], ids=["base", "entry", "wal"]
)
def test_a_replay_does_not_blame_the_archive(disk, tmp_path, monkeypatch, mebibytes, is_in_base):
    monkeypatch.setenv("TMPDIR", str(disk))
    with closing(Shop(tmp_path)) as shop:
        large = shop.write(sql(f"INSERT INTO shop_order VALUES (1, zeroblob({mebibytes * MIB}))"))
        shop.flush()
        if is_in_base:
            shop.base()
        last = shop.order()
    shop.timeline.refresh()
    message = r"^The disk is full: \S.* set TMPDIR to a directory on a larger disk, and try again.$"
    with pytest.raises(OutOfSpace, match=message), scratch_directory() as directory:
        replay_to(shop.timeline, last, directory / "replayed")
    with pytest.raises(OutOfSpace, match=message), scratch_directory() as directory:
        list(HistoryReader(shop.timeline, directory).changes(large, last, no_progress))
    assert not list(disk.iterdir())

    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with scratch_directory() as directory:
        replay_to(shop.timeline, last, directory / "replayed")


@pytest.mark.parametrize("mebibytes", [4, 7], ids=["only-one-copy-fits", "no-copy-fits"])
def test_a_download_does_not_blame_the_storage(data_disk, tmp_path, mebibytes):
    (tmp_path / "backup").write_bytes(bytes(mebibytes * MIB))
    location = StorageLocation("the bucket", Bucket(tmp_path))
    with pytest.raises(OutOfSpace, match=RESERVED):
        storage.check_sealed(location, "backup", "default", no_progress)
    assert shutil.disk_usage(data_disk).used == 0


def test_a_backup_that_cannot_be_read_back_is_kept(data_disk, tmp_path):
    (path := tmp_path / "backup").write_bytes(random.randbytes(7 * MIB))
    location = StorageLocation("the bucket", Bucket(tmp_path))
    with pytest.raises(OutOfSpace, match=f"uploaded but could not be verified.*{RESERVED}"):
        storage.upload(location, "uploaded", path, no_progress, no_progress)
    assert location.exists("uploaded")


@pytest.mark.parametrize("interface", ["wsgi", "asgi"])
def test_a_request_body_cannot_fill_the_data_disk(data_disk, interface, caplog):
    assert scripts.post(interface, 7) == 507
    assert f"are free in {data_disk}" in caplog.text
    assert shutil.disk_usage(data_disk).used == 0


def test_an_upload_cannot_fill_the_data_disk_under_another_web_server(data_disk):
    request = scripts.upload_request("large", 7)
    with pytest.raises(OSError, match=RESERVED):
        request.FILES.get("file")
    assert shutil.disk_usage(data_disk).used == 0


def test_a_full_data_disk_falls_back_to_the_systems_directory(data_disk, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert temporary.temporary_directory() == data_disk
    (data_disk / "database").write_bytes(bytes(8 * MIB))
    assert temporary.temporary_directory() == tmp_path
