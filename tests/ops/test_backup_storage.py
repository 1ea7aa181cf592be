"""A backup in a storage is complete and has the requested name, or does not exist."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from django.core.files.storage import FileSystemStorage

from raftdjango.ops.backup_storage import check_name_unused, downloaded, find_storage, upload
from raftdjango.ops.errors import CommandRefused

CONTENT = bytes(range(256)) * 10_000


def quiet(done: int, total: int) -> None:
    """Ignore progress reports."""


class Damaging(FileSystemStorage):
    """A storage that drops the last byte of each file."""

    def _save(self, name: str, content: Any) -> str:
        name = super()._save(name, content)
        Path(self.path(name)).write_bytes(CONTENT[:-1])
        return name


@pytest.fixture(autouse=True)
def folder(settings: Any, tmp_path: Path) -> Path:
    def storage(name: str) -> dict[str, Any]:
        return {"BACKEND": name, "OPTIONS": {"location": tmp_path / "there"}}

    settings.STORAGES = {
        **settings.STORAGES,
        "backups": storage("django.core.files.storage.FileSystemStorage"),
        "damaging": storage(f"{__name__}.Damaging"),
    }
    (tmp_path / "file").write_bytes(CONTENT)
    return tmp_path


def test_there_and_back(folder: Path) -> None:
    storage, told = find_storage("backups"), []
    check_name_unused(storage, "weekly/a")
    sending = lambda done, total: told.append((done, total))  # noqa: E731
    assert upload(storage, "weekly/a", folder / "file", sending, quiet) == "weekly/a"
    assert told[-1] == (len(CONTENT), len(CONTENT))
    with downloaded(storage, "weekly/a", quiet) as path:
        assert path.read_bytes() == CONTENT
    assert not path.exists()
    with pytest.raises(CommandRefused, match="there already"):
        check_name_unused(storage, "weekly/a")


def test_what_was_damaged_does_not_stay(folder: Path) -> None:
    with pytest.raises(CommandRefused, match="damaged on its way"):
        upload(find_storage("damaging"), "a", folder / "file", quiet, quiet)
    assert not list((folder / "there").iterdir())


@pytest.mark.parametrize(
    ("alias", "told"),
    [("default", "visitors.*backups, damaging"), ("none", "backups, damaging")],
)
def test_other_storages(alias: str, told: str) -> None:
    with pytest.raises(CommandRefused, match=told):
        find_storage(alias)


@pytest.mark.parametrize("name", ["../a", "none"])
def test_errors_of_a_storage(name: str) -> None:
    with (
        pytest.raises(CommandRefused, match="storage failed"),
        downloaded(find_storage("backups"), name, quiet),
    ):
        pass
