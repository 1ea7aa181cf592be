"""A full disk is reported as a full disk, and temporary files leave room for the databases."""

import asyncio
import os
import random
import shutil
import tempfile
from contextlib import closing

import pytest

from raftdjango.ops.backups import paths, storage
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.backups.replay import replay_to
from raftdjango.ops.errors import OutOfSpace
from raftdjango.utils.files import temporary
from raftdjango.utils.files.locations import StorageLocation
from raftdjango.utils.files.progress import no_progress
from raftdjango.web.downloads import ASGIDownload, WSGIDownload
from tests.raftdjango.node.applier.replica import sql
from tests.raftdjango.ops.archives import Shop
from tests.system.power_cuts import linux
from tests.system.small_disks import scripts
from tests.system.small_disks.bucket import Bucket
from tests.system.small_disks.scripts import MIB

MNT_DETACH = 2
RESERVED = "not enough disk space: .* The last 2 MiB are reserved for the databases"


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
        shop.write(sql(f"INSERT INTO shop_order VALUES (1, zeroblob({mebibytes * MIB}))"))
        shop.flush()
        if is_in_base:
            shop.base()
        last = shop.order()
    shop.timeline.refresh()
    message = r"^There is not enough disk space: \S.* set TMPDIR to a .*sudo env TMPDIR="
    with pytest.raises(OutOfSpace, match=message), scratch_directory() as directory:
        replay_to(shop.timeline, last, directory / "replayed")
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


@pytest.fixture
def large_database(tmp_path, monkeypatch):
    """A database that does not fit on the small disk."""
    (path := tmp_path / "database").write_bytes(bytes(9 * MIB))
    monkeypatch.setattr(paths, "database_path", lambda alias: path)
    return path


def test_a_large_backup_uses_the_systems_directory(
    data_disk, large_database, tmp_path, monkeypatch
):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    location = StorageLocation("the bucket", Bucket(tmp_path))
    with scratch_directory() as directory:
        shutil.copy(large_database, directory / "copy")
        storage.upload(location, "uploaded", directory / "copy", no_progress, no_progress)
    with storage.downloaded(location, "uploaded", no_progress) as path:
        assert path.stat().st_size == 9 * MIB


def test_a_copy_does_not_exhaust_the_memory(data_disk, monkeypatch):
    (in_memory := data_disk / "tmp").mkdir()
    linux.mount("tmpfs", in_memory, kind="tmpfs", options="size=100m")
    monkeypatch.setattr(tempfile, "tempdir", str(in_memory))
    monkeypatch.setattr(temporary, "available_memory", lambda: 40 * MIB)
    assert temporary.temporary_directory(10 * MIB) == in_memory
    assert temporary.temporary_directory(30 * MIB) == data_disk


def test_the_advice_names_the_upload_directory(disk, large_database, tmp_path, settings):
    settings.FILE_UPLOAD_TEMP_DIR = disk
    location = StorageLocation("the bucket", Bucket(tmp_path))
    with pytest.raises(OutOfSpace, match=r"needs 9 MiB.* FILE_UPLOAD_TEMP_DIR"):
        storage.check_sealed(location, large_database.name, "default", no_progress)


def test_the_advice_mentions_an_unusable_tmpdir(data_disk, large_database, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    location = StorageLocation("the bucket", Bucket(tmp_path))
    with pytest.raises(OutOfSpace, match="TMPDIR was ignored"):
        storage.check_sealed(location, large_database.name, "default", no_progress)


def download_with_wsgi(chunks):
    download = WSGIDownload("GET", "/", lambda status, headers: None)
    download.start_response("200 OK", [("Content-Disposition", "attachment")])
    return b"".join(download.body(chunks))


def download_with_asgi(chunks):
    received = bytearray()

    async def send(message):
        received.extend(message.get("body", b""))

    async def respond():
        download = ASGIDownload("GET", "/", send)
        headers = [(b"content-disposition", b"attachment")]
        await download.send({"type": "http.response.start", "status": 200, "headers": headers})
        for chunk in chunks:
            await download.send({"type": "http.response.body", "body": chunk, "more_body": True})
        await download.send({"type": "http.response.body"})

    asyncio.run(respond())
    return received


@pytest.mark.parametrize("download", [download_with_wsgi, download_with_asgi])
def test_a_response_that_does_not_fit_is_streamed(data_disk, download, caplog):
    chunks = [random.randbytes(MIB) for _ in range(9)]
    assert download(chunks) == b"".join(chunks)
    assert "not enough disk space" in caplog.text
    assert "The file needs" not in caplog.text
    assert shutil.disk_usage(data_disk).used == 0
