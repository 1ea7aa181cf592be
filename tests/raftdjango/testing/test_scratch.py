"""A project's tests use the extra databases without listing them, and never the real files."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftdjango.testing import directories, runs
from tests import ROOT
from tests.support.nested_pytest import NESTED_PYTEST

pytestmark = pytest.mark.extended

TEST = ("manage.py", "test")
PARALLEL = (*TEST, "--parallel=2", "--exclude-tag=children")


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    shutil.copytree(Path(__file__).with_name("gallery_project"), tmp_path, dirs_exist_ok=True)
    (tmp_path / "data").mkdir()
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    shutil.rmtree(directories.choose(keepdb=True), ignore_errors=True)


def run(project: Path, module: str, *arguments: str, **variables: str) -> None:
    """Run Python, and check that it succeeds without creating any of the real databases."""
    inherited = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    result = subprocess.run(
        [sys.executable, *arguments],
        env=inherited | variables | {"PYTHONPATH": str(ROOT), "DJANGO_SETTINGS_MODULE": module},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
        check=False,
    )
    assert result.returncode == 0, result.stdout
    assert "Traceback" not in result.stdout, result.stdout
    assert not list((project / "data").iterdir())


def run_pytest(project: Path, module: str, *arguments: str) -> None:
    """Load the plugin as its entry point does, without depending on the installed metadata."""
    metadata = tomllib.loads((ROOT / "pyproject.toml").read_text())
    (plugin,) = metadata["project"]["entry-points"]["pytest11"].values()
    command = [
        *NESTED_PYTEST,
        "-Werror",
        "-ppytest_django.plugin",
        "-pxdist",
        f"-p{plugin}",
        *arguments,
    ]
    run(project, module, *command, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")


def test_no_test_lists_the_databases(project: Path) -> None:
    run(project, "by_hand", "-Werror", *TEST, "gallery.unlisted")


def test_django_creates_no_test_database(project: Path) -> None:
    run(project, "reserved", *TEST, "gallery.unlisted.Simple")
    run_pytest(project, "reserved", "gallery/functions.py::test_unmarked")


@pytest.mark.parametrize(
    ("module", "labels"),
    [
        ("reserved", "gallery.listed.Committing gallery.unlisted.InTransaction"),
        pytest.param("reserved", "gallery.listed gallery.unlisted", marks=pytest.mark.slow),
        pytest.param("by_hand", "gallery.listed gallery.unlisted", marks=pytest.mark.slow),
    ],
)
def test_parallel_workers_with_kept_databases(project: Path, module: str, labels: str) -> None:
    for method in ("fork", "spawn"):
        run(project, module, *PARALLEL, "--keepdb", *labels.split(), START_METHOD=method)


def test_pytest(project: Path) -> None:
    run_pytest(project, "reserved", "gallery/functions.py", "gallery/listed.py")


@pytest.mark.slow
@pytest.mark.parametrize("module", ["reserved", "by_hand"])
def test_xdist_with_reused_databases(project: Path, module: str) -> None:
    files = ("gallery/functions.py", "gallery/listed.py", "gallery/unlisted.py")
    for _ in range(2):
        run_pytest(project, module, "-n2", "--reuse-db", "-omarkers=children", *files)


RUNNER_SCRIPT = """
import django
django.setup()
from django.test.runner import DiscoverRunner
from raftdjango.conf import database_path

assert not DiscoverRunner().run_tests(["gallery.listed.Committing", "gallery.unlisted.Simple"])
assert database_path("files").parent.name == "data"
"""


def test_script_gets_the_real_databases_back_after_running_tests(project: Path) -> None:
    (project / "gallery/apps.py").unlink()  # The script loads the apps before its test run begins.
    run(project, "by_hand", "-c", RUNNER_SCRIPT)


PYTEST_SCRIPT = """
import pytest
from raftdjango.conf import database_path

plugins = ["-ppytest_django.plugin", "-praftdjango.testing.plugin"]
assert not pytest.main([*plugins, "--basetemp=temporary", "gallery/functions.py::test_marked"])
assert database_path("files").parent.name == "data"
"""
CLIENT_SCRIPT = """
import django.test.runner
django.setup()
django.test.utils.setup_test_environment()
assert django.db.connections["files"].get_connection_params()["database"].parent.name == "data"
"""


def test_script_gets_the_real_databases_back_after_calling_pytest(project: Path) -> None:
    run(project, "reserved", "-c", PYTEST_SCRIPT, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")


def test_script_that_only_prepares_the_test_client_keeps_the_real_databases(project: Path) -> None:
    (project / "gallery/apps.py").unlink()
    run(project, "reserved", "-c", CLIENT_SCRIPT)


@pytest.mark.parametrize(
    ("command", "is_test"),
    [
        ("src/manage.py test", True),
        ("/lib/django/__main__.py test shop", True),
        ("manage.py loaddata test", False),
        ("import_pictures.py test", False),
    ],
)
def test_other_programs_are_not_mistaken_for_tests(
    command: str, is_test: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runs, "is_pytest", False)
    monkeypatch.setattr(sys, "argv", command.split())
    assert runs._is_test_process() == is_test
