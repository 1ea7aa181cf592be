"""Tests of the packages that `pip install` and `make dist` build."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from raftdjango import __version__
from raftdjango.init.requirements.wheels import RAFTDJANGO
from tests import ROOT

pytestmark = pytest.mark.extended

WHEEL = f"raftdjango-{__version__}-py3-none-any.whl"
SDIST = f"raftdjango-{__version__}.tar.gz"
BUILD = "import sys; from setuptools import build_meta as b; print(getattr(b, sys.argv[1])(sys.argv[2]))"
SETTINGS = """
INSTALLED_APPS += ["raftdjango"]
DATABASES["default"]["ENGINE"] = "raftdjango.backends.sqlite3"
"""
VENDOR = """
from pathlib import Path
from raftdjango.init.requirements.wheels import RAFTDJANGO
RAFTDJANGO.write(Path.cwd())
"""
WRITE = """
import raftcore, raftdjango
from importlib import metadata
from django.contrib.auth.models import Group
Group.objects.create(name="written")
print(raftcore.__file__, raftdjango.__file__, metadata.version("raftdjango"), Group.objects.get())
"""


def python(*arguments: str | Path, cwd: Path, env: dict[str, str] | None = None) -> str:
    """Run Python, assert that it succeeds, and return what it printed."""
    done = subprocess.run(
        [sys.executable, *arguments], cwd=cwd, env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
    return done.stdout


def copy_sources(target: Path) -> Path:
    """Copy the sources, because a build leaves directories behind."""
    for name in (
        "pyproject.toml",
        "setup.py",
        "MANIFEST.in",
        "README.md",
        "CHANGELOG.md",
        "LICENSE",
    ):
        shutil.copy(ROOT / name, target)
    for name in ("raftcore", "raftdjango", "docs", "demo_site", "tests/demo_site"):
        shutil.copytree(
            ROOT / name, target / name, ignore=shutil.ignore_patterns("__pycache__", "_build")
        )
    return target


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    return copy_sources(tmp_path)


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The distributions that `make dist` builds, but built with this environment's setuptools."""
    sources = copy_sources(tmp_path_factory.mktemp("sources"))
    python("-m", "build", "--no-isolation", cwd=sources)
    return sources / "dist"


def build(copy: Path, hook: str) -> set[str]:
    """Build a wheel with warnings as errors, and return the names of its files."""
    printed = python("-W", "error", "-c", BUILD, hook, copy, cwd=copy)
    return names_in(copy / printed.splitlines()[-1])


def names_in(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as opened:
        return set(opened.namelist())


def pages_in(wheel: Path) -> set[str]:
    return {name for name in names_in(wheel) if name.startswith("raftdjango/utils/manual/docs/")}


def test_built_and_vendored_wheels_have_the_whole_manual(dist: Path, tmp_path: Path) -> None:
    pages = {
        f"raftdjango/utils/manual/{path.relative_to(ROOT)}" for path in ROOT.glob("docs/**/*.md")
    }
    RAFTDJANGO.write(tmp_path)
    assert pages_in(dist / WHEEL) == pages_in(tmp_path / RAFTDJANGO.path) == pages


def test_editable_install_emits_no_warnings(copy: Path) -> None:
    assert any(name.endswith(".pth") for name in build(copy, "build_editable"))


def test_wheel_has_the_packages_with_their_files_and_nothing_else(dist: Path) -> None:
    names = names_in(dist / WHEEL)
    assert {name.split("/")[0] for name in names if ".dist-info" not in name} == {
        "raftcore",
        "raftdjango",
    }
    for name in (
        "raftdjango/py.typed",
        "raftdjango/templates/admin/raftdjango/cluster.html",
        "raftdjango/shards/templates/raftdjango_shards/menu.html",
        "raftdjango/static/raftdjango/cluster.css",
        "raftdjango/monitoring/alerts.yml",
        "raftdjango/monitoring/dashboard.json",
        "raftdjango/management/commands/raftnode.py",
        "raftdjango/backends/sqlite3/client.py",
        "raftcore/proto/raft_pb2.py",
    ):
        assert name in names


@pytest.mark.slow
def test_second_build_omits_deleted_files(copy: Path) -> None:
    gone = copy / "raftdjango/migrations/0999_gone.py"
    gone.touch()
    assert "raftdjango/migrations/0999_gone.py" in build(copy, "build_wheel")
    gone.unlink()
    assert "raftdjango/migrations/0999_gone.py" not in build(copy, "build_wheel")


def test_twine_accepts_both_files(dist: Path) -> None:
    assert python("-m", "twine", "check", "--strict", WHEEL, SDIST, cwd=dist).count("PASSED") == 2


@pytest.mark.slow
@pytest.mark.cluster
def test_a_new_project_writes_a_row_with_what_pip_installs(dist: Path, tmp_path: Path) -> None:
    target = tmp_path / "installed"
    project = tmp_path / "project"
    offline = ("--no-index", "--no-deps", "--no-build-isolation", "--no-compile")
    python("-m", "pip", "install", *offline, "--target", target, dist / SDIST, cwd=tmp_path)
    # The wheel has the same files as the installed source distribution, so testing one of them
    # covers both.
    with zipfile.ZipFile(dist / WHEEL) as wheel:
        for name in wheel.namelist():
            if not name.endswith("/RECORD"):
                assert (target / name).read_bytes() == wheel.read(name), name
    installed = {str(path.relative_to(target)) for path in target.glob("raft*/**/*.py")}
    assert installed <= names_in(dist / WHEEL)

    env = os.environ | {"PYTHONPATH": str(target)}
    env.pop("DJANGO_SETTINGS_MODULE", None)
    script = target / "bin/raftdjango"
    advice = python(script, "help", "no_majority", cwd=tmp_path, env=env)
    assert advice.startswith("A majority of the voters is down")
    python("-c", VENDOR, cwd=tmp_path, env=env)
    assert pages_in(tmp_path / "vendor" / WHEEL) == pages_in(dist / WHEEL)
    with zipfile.ZipFile(tmp_path / "vendor" / WHEEL) as wheel:
        entry_points = f"raftdjango-{__version__}.dist-info/entry_points.txt"
        assert wheel.read(entry_points) == (target / entry_points).read_bytes()

    python("-m", "django", "startproject", project.name, cwd=tmp_path, env=env)
    with (project / "project/settings.py").open("a") as settings:
        settings.write(SETTINGS)

    python("manage.py", "migrate", "auth", cwd=project, env=env)
    printed = python("manage.py", "shell", "-v", "0", "-c", WRITE, cwd=project, env=env)

    files = [str(target / package / "__init__.py") for package in ("raftcore", "raftdjango")]
    assert printed.split() == [*files, __version__, "written"]
