"""Tests of the patterns that `init` adds to `.gitignore`, checked with Git itself."""

import subprocess
from types import SimpleNamespace

import pytest

from raftdjango.init.gitignore import edit_gitignore
from raftdjango.init.info import Store

pytestmark = pytest.mark.needs("git")


def git(root, *arguments):
    return subprocess.check_output(["git", *arguments], cwd=root, text=True).splitlines()


@pytest.mark.parametrize("already_tracked", [False, True])
def test_imported_uploads_are_ignored_unless_the_project_tracks_them(tmp_path, already_tracked):
    for name in ("media/logo.png", "media/invoice.pdf", "shop/media/views.py", "db.sqlite3"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    git(tmp_path, "init", "--quiet")
    expected = {".gitignore", "shop/media/views.py"}
    if already_tracked:
        git(tmp_path, "add", "media/logo.png")
        expected |= {"media/logo.png", "media/invoice.pdf"}
    database = Store("raftdjango.backends.sqlite3", tmp_path / "db.sqlite3")
    settings = SimpleNamespace(databases={"default": database}, data_dir=None)

    edit = edit_gitignore(tmp_path, settings, tmp_path / "media")
    edit.path.write_bytes(edit.new)
    git(tmp_path, "add", ".")

    assert set(git(tmp_path, "ls-files")) == expected
    assert edit_gitignore(tmp_path, settings, tmp_path / "media") is None


def test_files_that_were_set_aside_are_ignored(tmp_path):
    for name in ("db.py", "db.set-aside-1", "db.set-aside-1-wal", "db-wal.set-aside-1"):
        (tmp_path / name).touch()
    database = Store("raftdjango.backends.sqlite3", tmp_path / "db")
    settings = SimpleNamespace(databases={"default": database}, data_dir=None)
    edit = edit_gitignore(tmp_path, settings, None)
    edit.path.write_bytes(edit.new)
    git(tmp_path, "init", "--quiet")
    assert git(tmp_path, "ls-files", "--others", "--exclude-standard") == [".gitignore", "db.py"]
