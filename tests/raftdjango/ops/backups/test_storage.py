"""A backup in a storage is complete and has the requested name, or does not exist."""

from __future__ import annotations

import errno
import shutil
import stat
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import Any

import pytest
from django.core.files import File
from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage, Storage

from raftdjango.ops.backups.storage import (
    check_name_unused,
    downloaded,
    find_private_storage,
    find_storage,
    upload,
)
from raftdjango.ops.errors import OperationAborted
from tests.support.memory import allocating_less_than

CONTENT = bytes(range(256)) * 10_000


def quiet(done: int, total: int) -> None:
    """Ignore progress reports."""


class Truncating(FileSystemStorage):
    """A storage that drops the last byte of each file."""

    def _save(self, name: str, content: Any) -> str:
        name = super()._save(name, content)
        Path(self.path(name)).write_bytes(CONTENT[:-1])
        return name


class Reversing(FileSystemStorage):
    """A storage that transforms its files, as an encrypting storage does."""

    def _save(self, name: str, content: Any) -> str:
        return super()._save(name, ContentFile(content.read()[::-1]))

    def _open(self, name: str, mode: str) -> File:
        return ContentFile(Path(self.path(name)).read_bytes()[::-1])


@pytest.fixture(autouse=True)
def directory(settings: Any, tmp_path: Path) -> Path:
    def storage(name: str) -> dict[str, Any]:
        return {"BACKEND": name, "OPTIONS": {"location": tmp_path / "there"}}

    settings.STORAGES = {
        **settings.STORAGES,
        "backups": storage("django.core.files.storage.FileSystemStorage"),
        "truncating": storage(f"{__name__}.Truncating"),
        "reversing": storage(f"{__name__}.Reversing"),
    }
    (tmp_path / "file").write_bytes(CONTENT)
    return tmp_path


def test_uploaded_backup_can_be_downloaded(directory: Path) -> None:
    storage = find_storage("backups")
    reported = []
    check_name_unused(storage, "weekly/a")
    sending = lambda done, total: reported.append((done, total))  # noqa: E731
    assert upload(storage, "weekly/a", directory / "file", sending, quiet) == "weekly/a"
    assert reported[-1] == (len(CONTENT), len(CONTENT))
    with downloaded(storage, "weekly/a", quiet) as path:
        assert path.read_bytes() == CONTENT
    assert not path.exists()
    with pytest.raises(OperationAborted, match="already exists in the storage"):
        check_name_unused(storage, "weekly/a")


def test_custom_storage_class_processes_the_backup(directory: Path) -> None:
    upload(find_private_storage("reversing"), "a", directory / "file", quiet, quiet)
    assert (directory / "there/a").read_bytes() == CONTENT[::-1]
    with downloaded(find_storage("reversing"), "a", quiet) as path:
        assert path.read_bytes() == CONTENT


def test_corrupt_upload_is_deleted(directory: Path) -> None:
    with pytest.raises(OperationAborted, match="corrupted during the upload"):
        upload(find_storage("truncating"), "a", directory / "file", quiet, quiet)
    assert not list((directory / "there").iterdir())


@pytest.mark.parametrize(
    ("alias", "reported"),
    [
        ("default", "visitors.*backups, reversing, truncating"),
        ("none", "backups, reversing, truncating"),
    ],
)
def test_public_or_unknown_storage_is_rejected(alias: str, reported: str) -> None:
    with pytest.raises(OperationAborted, match=reported):
        find_storage(alias)


@pytest.mark.parametrize(("name", "reason"), [("../a", "The joined path"), ("none", r"\[Errno 2")])
def test_storage_errors_are_reported_with_the_file_name(name: str, reason: str) -> None:
    with (
        pytest.raises(
            OperationAborted, match=f"^The storage reported an error for {name}: {reason}"
        ),
        downloaded(find_storage("backups"), name, quiet),
    ):
        pass


class Bucket(Storage):
    """A remote storage that reads through a spooled file, as django-storages backends do."""

    max_memory_size = 0

    def __init__(self, bucket_name: Path) -> None:
        self.bucket_name = bucket_name

    def _save(self, name: str, content: Any) -> str:
        with (self.bucket_name / name).open("wb") as file:
            shutil.copyfileobj(content, file)
        return name

    def _open(self, name: str, mode: str) -> File:
        spool = SpooledTemporaryFile(self.max_memory_size)  # noqa: SIM115
        with (self.bucket_name / name).open("rb") as file:
            shutil.copyfileobj(file, spool)
        spool.seek(0)
        return File(spool)

    def exists(self, name: str) -> bool:
        return (self.bucket_name / name).exists()

    def size(self, name: str) -> int:
        return (self.bucket_name / name).stat().st_size

    def delete(self, name: str) -> None:
        (self.bucket_name / name).unlink()


def add_storage(settings: Any, alias: str, **options: Any) -> None:
    backend = Bucket if "bucket_name" in options else FileSystemStorage
    config = {"BACKEND": f"{backend.__module__}.{backend.__name__}", "OPTIONS": options}
    settings.STORAGES = {**settings.STORAGES, alias: config}


@pytest.mark.parametrize("media", ["", "media"])
def test_public_directory_is_rejected_for_backups(
    settings: Any, directory: Path, media: str
) -> None:
    settings.MEDIA_ROOT = media and directory / media
    settings.STATIC_ROOT = directory / "static"
    (directory / "link").symlink_to(directory / "static")
    for location in [None, directory / "link", *([directory / "media/backups"] if media else [])]:
        add_storage(settings, "new", **({"location": location} if location else {}))
        with pytest.raises(OperationAborted, match="private location"):
            find_private_storage("new")
        assert find_storage("new"), "earlier backups can still be restored"


@pytest.mark.parametrize(
    ("options", "mode"), [({}, 0o600), ({"file_permissions_mode": 0o640}, 0o640)]
)
def test_backup_is_private_unless_storage_sets_a_mode(
    settings: Any, directory: Path, options: Any, mode: int
) -> None:
    add_storage(settings, "new", location=directory / "there", **options)
    upload(find_private_storage("new"), "a", directory / "file", quiet, quiet)
    assert stat.S_IMODE((directory / "there/a").stat().st_mode) == mode


@pytest.mark.parametrize("kind", ["location", "bucket_name"])
@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left"), KeyboardInterrupt()])
def test_a_failed_upload_leaves_nothing(
    settings: Any, directory: Path, kind: str, error: BaseException
) -> None:
    def fail_halfway(done: int, total: int) -> None:
        if done > total / 2:
            raise error

    (directory / "there").mkdir()
    add_storage(settings, "new", **{kind: directory / "there"})
    with pytest.raises(OperationAborted if isinstance(error, OSError) else KeyboardInterrupt):
        upload(find_storage("new"), "a", directory / "file", fail_halfway, quiet)
    assert not list((directory / "there").iterdir())


@pytest.mark.parametrize("kind", ["location", "bucket_name"])
def test_a_failed_upload_spares_the_backup_of_another_machine(
    settings: Any, directory: Path, kind: str
) -> None:
    def another_is_first(done: int, total: int) -> None:
        (directory / "a").write_bytes(b"theirs")
        if kind == "bucket_name":
            raise OSError

    add_storage(settings, "new", **{kind: directory})
    with pytest.raises(OperationAborted):
        upload(find_storage("new"), "a", directory / "file", another_is_first, quiet)
    assert (directory / "a").read_bytes() == b"theirs"


@pytest.mark.parametrize("has_links", [True, False])
def test_directory_keeps_the_first_of_two_concurrent_backups(
    directory: Path, monkeypatch: pytest.MonkeyPatch, has_links: bool
) -> None:
    link = Path.hardlink_to

    def another_is_first(path: Path, target: Path) -> None:
        if path.name == "a":
            path.write_bytes(b"theirs")
        if not has_links:
            raise OSError(errno.EPERM, "Operation not permitted")
        link(path, target)

    monkeypatch.setattr(Path, "hardlink_to", another_is_first)
    with pytest.raises(OperationAborted, match="already exists in the storage"):
        upload(find_storage("backups"), "a", directory / "file", quiet, quiet)
    upload(find_storage("backups"), "b", directory / "file", quiet, quiet)
    found = {path.name: path.read_bytes() for path in (directory / "there").iterdir()}
    assert found == {"a": b"theirs", "b": CONTENT}


def test_memory_does_not_grow_with_the_file(settings: Any, directory: Path) -> None:
    add_storage(settings, "new", bucket_name=directory)
    (directory / "file").write_bytes(CONTENT * 10)
    with allocating_less_than(3 * len(CONTENT)):
        upload(find_storage("new"), "a", directory / "file", quiet, quiet)
        with downloaded(find_storage("new"), "a", quiet):
            pass
