"""Root gives the site's user its data directories, but none of the system's."""

import os
import subprocess
from pathlib import Path

import pytest

from raftdjango.hosting.deploy.remote import building
from raftdjango.hosting.deploy.remote.system import StepFailed
from tests.raftdjango.hosting.systemd.units import site_named

SITE = site_named("shop")


@pytest.mark.parametrize(
    ("path", "is_reserved"),
    [
        ("/etc/systemd/system/shop-web.service.d", True),
        ("/usr/local/sbin", True),
        ("/home/admin/.ssh", True),
        ("/srv/shop/toolchain/uv", True),
        ("/var/lib/raftdjango-deploy/shop", True),
        ("/srv/shop/data", False),
        ("/usr/local/var/db", False),
        ("/usr/share/shop/media", False),
        ("/var/log/django", False),
        ("/mnt/nas/archive", False),
    ],
)
def test_reserved_directories(path, is_reserved):
    assert building.is_reserved(SITE, Path(path)) is is_reserved


def test_a_link_to_a_system_directory_is_left_to_the_operator(tmp_path, monkeypatch):
    owned = set()
    (system := tmp_path / "system").mkdir()
    (link := tmp_path / "link").symlink_to(system)
    monkeypatch.setattr(building, "SYSTEM_DIRECTORIES", [system])
    monkeypatch.setattr(building, "try_run", lambda command, user: None)
    monkeypatch.setattr(building, "_is_writable", lambda site, path: path.resolve() in owned)
    monkeypatch.setattr(building.shutil, "chown", lambda path, user: owned.add(path.resolve()))

    building.create_directory(SITE, tmp_path / "data")
    with pytest.raises(StepFailed, match="chown -R shop"):
        building.create_directory(SITE, link)
    assert owned == {tmp_path / "data"}

    owned.add(system)
    building.create_directory(SITE, link)


def test_a_share_is_accepted_although_the_test_program_misjudges_it(tmp_path, monkeypatch):
    (program := tmp_path / "test").write_text("#!/bin/sh\nexit 1\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(building, "try_run", lambda command, user: subprocess.run(command))
    assert building._is_writable(SITE, tmp_path)
    assert not building._is_writable(SITE, tmp_path / "missing")
