"""Tests of how a deploy finds a project's data, with real settings and real files."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftdjango.hosting.deploy.config import Config
from raftdjango.hosting.deploy.remote import building, installed, project_process, system
from raftdjango.hosting.deploy.remote.layout import describe
from raftdjango.hosting.deploy.remote.project_process import Project
from tests import ROOT

pytestmark = pytest.mark.extended

MANAGE = """
import os, sys
from pathlib import Path
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parent / "src"))
    os.environ["DJANGO_SETTINGS_MODULE"] = "production"
    execute_from_command_line(sys.argv)
"""
SETTINGS = """
ENGINE = "raftdjango.backends.sqlite3"
DATABASES = {
    "local": {"ENGINE": "django.db.backends.sqlite3", "NAME": "file:/local/db?mode=ro"},
    "default": {"ENGINE": ENGINE, "NAME": "/missing/data/db"},
    "copy": {"ENGINE": ENGINE, "NAME": "/missing/data/db"},
    "reader": {"ENGINE": "django.db.backends.sqlite3", "NAME": "file:/big/db?mode=ro"},
    "files": {"ENGINE": ENGINE, "NAME": "/big/db", "OPTIONS": {"raft": {"group": "uploads"}}},
}
STORAGES = {
    "default": {"BACKEND": "django.core.files.storage.FileSystemStorage"},
    "photos": {"BACKEND": "raftdjango.storage.ReplicatedStorage"},
    "archive": {"BACKEND": "storages.backends.s3.S3Storage", "OPTIONS": {"location": "archive"}},
}
AWS_STORAGE_BUCKET_NAME = "shop"
HUEY = {"huey_class": "huey.SqliteHuey"}
RAFTDJANGO = {"NODES": {"n1": "http://n1.invalid:7001/"}, "ARCHIVE": "archive", "BACKUPS": "/nas"}
LOGGING = {
    "version": 1,
    "handlers": {"file": {"class": "logging.FileHandler", "filename": "/missing/data/logs/log"}},
}
print("Loading.", end="")
"""


@pytest.fixture(autouse=True)
def run_as_the_current_user(monkeypatch):
    def try_run(command, cwd=None, **options):
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        return subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True)

    for module in (installed, system):
        monkeypatch.setattr(module, "try_run", try_run)
    monkeypatch.setattr(
        project_process,
        "process_options",
        lambda user, cwd, environment: {"cwd": cwd, "env": environment, "text": True},
    )


def test_layout_is_read_before_any_directory_exists(tmp_path):
    (tmp_path / "manage.py").write_text(MANAGE)
    (tmp_path / "src").mkdir()
    (tmp_path / "src/production.py").write_text(SETTINGS)

    layout = building.load_layout(
        Project(sys.executable, str(tmp_path), "shop", {"PYTHONPATH": str(ROOT)}, ["diffsettings"])
    )
    project_process.end_process()

    assert layout == {
        "nodes": ["http://n1.invalid:7001"],
        "groups": {"default": "default", "files": "uploads"},
        "databases": {"local": "/local/db", "default": "/missing/data/db", "files": "/big/db"},
        "storages": {
            "default": "",
            "photos": "replicated:uploads/default",
            "archive": "remote:shop/archive",
        },
        "others": {
            "MEDIA_ROOT": "",
            "RAFTDJANGO['DATA_DIR']": "/missing/data/raft",
            "RAFTDJANGO['ARCHIVE']": "remote:shop/archive",
            "RAFTDJANGO['BACKUPS']": "/nas",
            "HUEY": f"{tmp_path}/huey.db",
        },
        "log_files": ["/missing/data/logs/log"],
    }
    assert building.log_directories(layout) == [Path("/missing/data"), Path("/missing/data/logs")]


def test_directory_is_left_behind_if_it_has_files_and_was_not_moved(tmp_path):
    site = Config(name="shop", nodes={"n1": "http://n1.invalid:7001"}).site("n1")
    old = tmp_path / "old"
    new = tmp_path / "new"
    assert not installed.is_left_behind(site, str(old), str(new))
    (old / "photos").mkdir(parents=True)
    assert not installed.is_left_behind(site, str(old), str(new))
    (old / "photos/cat.jpg").touch()
    assert installed.is_left_behind(site, str(old), str(new))

    old.rename(new)
    old.symlink_to(new)
    assert not installed.is_left_behind(site, str(old), str(new))
    assert installed.is_left_behind(site, str(old), "remote:bucket")


def test_a_storage_that_cannot_be_loaded_is_not_taken_for_media_root(settings):
    settings.MEDIA_ROOT = "/media"
    settings.STORAGES = {"default": {"BACKEND": "shop.storages.Bucket"}}
    assert describe()["storages"] == {"default": "custom:shop.storages.Bucket"}
