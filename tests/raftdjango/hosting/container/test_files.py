"""A container reports the files that an update would delete, and its image's ignored files."""

import os
import shlex
import subprocess
from pathlib import Path

import pytest

from raftdjango.hosting.container import files
from raftdjango.ops.health.container_files import check_files
from raftdjango.utils.files.ignore_rules import KEPT_COMMENT
from tests.support.waiting import wait_until


class Image:
    def __init__(self, root):
        self.root = root
        self.app = root / "app"
        self.lines = []
        self.write("manage.py", "shop/models.py")

    def write(self, *names, text="content"):
        for name in names:
            path = self.app / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    def _tick(self):
        """Wait for the file system's clock, which is coarse."""
        stamp = self.root / "stamp"

        def read():
            stamp.touch()
            return stamp.stat().st_mtime

        before = read()
        wait_until(lambda: read() > before, "the clock")
        return read()

    def start(self):
        self.started_at = self._tick()
        self.restart()

    def restart(self):
        self.watcher = files.FileWatcher.for_this_container()
        self.step()

    def step(self):
        self.watcher.step()
        self._tick()
        return self.watcher.report

    def names(self, kind):
        return [os.path.relpath(path, self.app) for path in getattr(self.step(), kind)]


@pytest.fixture
def image(tmp_path, monkeypatch, settings):
    image = Image(tmp_path)
    volume = tmp_path / "data"
    for directory in (volume, tmp_path / "run", tmp_path / "home"):
        directory.mkdir()
    settings.RAFTDJANGO = {"DATA_DIR": volume / "raft", "DEPLOY": {"CONTAINER": True}}
    settings.STATIC_ROOT = image.app / "collected"
    monkeypatch.chdir(image.app)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("RAFTDJANGO_RUN_DIR", str(tmp_path / "run"))
    mounted = {str(image.app / name) for name in ("mounted", "mounted.key")}

    def is_temporary(path):
        is_mounted = str(path) in mounted or path.is_relative_to(volume)
        return path.is_relative_to(tmp_path) and not is_mounted

    monkeypatch.setattr(files, "is_temporary", is_temporary)
    monkeypatch.setattr(files, "_list_mount_points", lambda: mounted)
    monkeypatch.setattr(files, "_find_start", lambda: image.started_at)
    monkeypatch.setattr(files, "SCRATCH_DIRECTORY", files.re.compile("/dev"))
    monkeypatch.setattr(files, "CPU_SHARE", float("inf"))
    monkeypatch.setattr(files, "log", image.lines.append)
    return image


def test_the_outermost_directory_of_new_files_is_named(image, settings):
    settings.EXPORT_DIR = str(image.root / "exports")
    image.write("shop/attachments/.gitkeep")
    image.start()
    assert check_files(None) == []
    image.write("shop/attachments/1/a.pdf", "shop/attachments/2/b.pdf", "orders.csv")
    image.write("../exports/a", "../home/b", "collected/uploads/c.png")
    expected = ["collected", "orders.csv", "shop/attachments", "../exports", "../home/b"]
    assert image.names("unsaved") == expected
    image.restart()
    assert image.names("unsaved") == expected


@pytest.mark.parametrize(
    "name",
    [
        "shop/__pycache__/models.cpython-313.pyc",
        "debug.log",
        "debug.log.2030-01-01",
        "celerybeat-schedule.db",
        "worker.pid",
        "collected/CACHE/css/output.css",
        "collected/compiled.css",
        "django_cache/1.djcache",
        "tmp/upload",
        "mounted/a.pdf",
        "mounted.key",
        "../home/.gunicorn/state",
        "../data/media/a.pdf",
    ],
)
def test_disposable_and_persistent_files_are_no_problem(image, settings, name):
    settings.MEDIA_ROOT = image.root / "data/media"
    image.start()
    image.write(name)
    assert image.names("unsaved") == []


def test_a_new_owner_is_no_change_but_a_moved_file_is(image):
    image.write("../outside/old.pdf")
    image.start()
    (image.app / "shop/models.py").chmod(0o600)
    (image.app / "kept").mkdir()
    (image.root / "outside/old.pdf").rename(image.app / "kept/old.pdf")
    assert image.names("unsaved") == ["kept"]


def test_a_file_that_was_still_empty_is_found_once_it_is_written(image):
    image.start()
    image.write("upload", text="")
    assert image.names("unsaved") == []
    image.write("upload")
    assert image.names("unsaved") == ["upload"]


def test_an_idle_site_lists_directories_only_for_the_periodic_scan(image, monkeypatch):
    image.write("counter.json")
    image.start()
    image.write("counter.json", text="rewritten")
    with monkeypatch.context() as patch:
        patch.setattr(files, "_list", None)
        assert image.names("unsaved") == []
    monkeypatch.setattr(files, "FULL_SCAN_INTERVAL_S", 0)
    assert image.names("unsaved") == ["counter.json"]


def test_the_advice_saves_the_files_or_ends_the_problem(image):
    image.start()
    image.write("my attachments/1/a.pdf", "thumbnails/a.png")
    image.step()
    (problem,) = check_files(None)
    assert image.lines == [f"Warning: {problem.text} {problem.next_step}"]
    subprocess.run(shlex.split(problem.next_step.rpartition(": ")[2]), check=True)
    saved = Path(f"{image.root}/data{image.app}/my attachments")
    assert str(saved) in problem.next_step
    assert (saved / "1/a.pdf").read_text() == "content"

    assert "CACHEDIR.TAG" in problem.next_step
    image.write("thumbnails/CACHEDIR.TAG", text="")
    assert image.names("unsaved") == ["my attachments"]


def test_ignored_files_in_the_image_are_named(image, settings):
    settings.RAFTDJANGO |= {"DEPLOY": {"CONTAINER": True, "INCLUDE": ["geo"]}}
    private = [".env.local", ".envs", "dump.sql", "shop/local_settings.py"]
    private += ["shop/static/dump.sql.gz", "shop/static/live.key"]  # These are even published.
    image.write(".envs/live", *(name for name in private if name != ".envs"))
    harmless = ["shop/static/dist/a.js", "collected/a.js", "locale/de/LC_MESSAGES/django.mo"]
    harmless += ["shop/static/dist/a.js.map", "shop/static/dist/a.css.gz"]
    harmless += [".venv/pyvenv.cfg", "geo/a.mmdb", "forced.key", "mounted.key", ".env.example"]
    image.write(*harmless, "shop/__pycache__/a.pyc", "shop.egg-info/PKG-INFO", ".DS_Store")
    rules = ".* !.env.example *.sql* dist/ collected *.mo geo *.key __pycache__ *.egg-info uploads"
    image.write(".gitignore", text=f"{rules} !.dockerignore".replace(" ", "\n"))
    image.write("shop/.gitignore", text="/local_settings.py")
    image.write(".dockerignore", text=f"!shop\n{KEPT_COMMENT}\n!forced.key")
    image.start()
    assert image.names("ignored") == private
    (problem,) = check_files(None)
    assert "shop/local_settings.py" in problem.text

    image.write("uploads/a.pdf")
    image.restart()
    assert image.names("ignored") == private
