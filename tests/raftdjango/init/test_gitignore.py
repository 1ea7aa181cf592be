"""Tests of the patterns that `init` adds to `.gitignore`, checked with Git itself."""

import subprocess
from types import SimpleNamespace

import pytest

from raftdjango.init.gitignore import GitignoreEditor
from raftdjango.init.info import Store
from raftdjango.init.local_data import LocalData
from raftdjango.init.repository import Repository

pytestmark = pytest.mark.needs("git")


def git(root, *arguments):
    return subprocess.check_output(["git", *arguments], cwd=root, text=True).splitlines()


def edit_gitignore(root, settings, uploads):
    editor = GitignoreEditor(Repository.find(root, root))
    editor.ignore(LocalData.of(settings, uploads), root)
    return next(iter(editor.finish()), None)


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
    for name in (
        "db.py",
        "db.set-aside-1",
        "db.set-aside-1-wal",
        "db-wal.set-aside-1",
    ):
        (tmp_path / name).touch()
    database = Store("raftdjango.backends.sqlite3", tmp_path / "db")
    settings = SimpleNamespace(databases={"default": database}, data_dir=None)
    edit = edit_gitignore(tmp_path, settings, None)
    edit.path.write_bytes(edit.new)
    git(tmp_path, "init", "--quiet")
    assert git(tmp_path, "ls-files", "--others", "--exclude-standard") == [".gitignore", "db.py"]


def test_data_above_manage_py_is_ignored(tmp_path):
    git(tmp_path, "init", "--quiet")
    (tmp_path / "src").mkdir()
    database = Store("raftdjango.backends.sqlite3", tmp_path / "db.sqlite3")
    settings = SimpleNamespace(databases={"default": database}, data_dir=None)
    edit = edit_gitignore(tmp_path / "src", settings, None)
    edit.path.write_bytes(edit.new)
    names = ["raft/log", "db.sqlite3.before"]
    assert git(tmp_path, "check-ignore", *names) == names


@pytest.mark.parametrize("rule", ["vendor/", "**/vendor/*", "*.whl"])
@pytest.mark.parametrize("source", ["repo/.gitignore", "repo/src/.gitignore", "git/ignore"])
@pytest.mark.parametrize("has_repository", [False, True])
def test_only_our_wheels_become_visible(tmp_path, monkeypatch, rule, source, has_repository):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    root = tmp_path / "repo"
    (root / "src").mkdir(parents=True)
    (tmp_path / "git").mkdir()
    (tmp_path / source).write_text(rule)
    if has_repository:
        git(root, "init", "--quiet")
    names = ["src/vendor/django_celery_beat-2.whl", "src/vendor/raftdjango-1.whl"]
    wheels = [root / name for name in names]
    repository = Repository.find(root / "src", root)

    editor = GitignoreEditor(repository)
    assert editor.keep_wheels(wheels) == []
    for edit in editor.finish():
        edit.path.write_bytes(edit.new)

    (root / "src/vendor").mkdir()
    for path in [*wheels, root / "src/vendor/private.whl"]:
        path.touch()
    assert not repository.ignored(wheels)
    git(root, "init", "--quiet")
    git(root, "add", ".")
    assert git(root, "ls-files", "src/vendor") == names


def test_repository_that_ignores_the_whole_project_is_not_its_repository(tmp_path):
    git(tmp_path, "init", "--quiet")
    (tmp_path / ".gitignore").write_text("scratch/")
    root = tmp_path / "scratch"
    root.mkdir()
    assert not Repository.find(root, root).ignored([root / "production.py"])
