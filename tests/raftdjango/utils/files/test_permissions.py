"""The search for an inaccessible path is quick in the usual case, and names the right component."""

import os
from pathlib import Path
from unittest import mock

import pytest

from raftdjango.utils.files.permissions import first_inaccessible


def test_an_accessible_file_needs_one_check(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with mock.patch("os.access", wraps=os.access) as access:
        assert first_inaccessible(tmp_path / "file") is None
    assert access.call_count == 1


@pytest.mark.parametrize("name", [".", "file"])
def test_a_directory_that_cannot_be_searched_is_found(tmp_path: Path, name: str) -> None:
    """The permissions are faked, because tests may run as root, which can access every file."""

    def access(path: Path, mode: int, **options: bool) -> bool:
        return tmp_path not in path.parents and not (path == tmp_path and mode & os.X_OK)

    (tmp_path / "file").touch()
    with mock.patch("os.access", access):
        assert first_inaccessible(tmp_path / name) == tmp_path
