"""Earlier releases, unpacked from the repository's history, for tests of rolling upgrades."""

from __future__ import annotations

import shutil
import subprocess
from itertools import product
from pathlib import Path

import pytest

from raftdjango import __version__
from raftdjango.formats.wire.releases import is_at_least, is_supported
from tests.support.harness.forked import ROOT
from tests.support.harness.worker import MAIN
from tests.support.sources import CACHE, extract

COMMITS = {
    "0.1": "28e3a28",
    "0.2": "15bfbbd",
    "0.3": "df9d892",
    "0.4": "e896c45",
    "0.5": "b502c50",
    "0.6": "68ea55cb",
    "0.7": "c82efa49",
    "0.8": "39d25c04",
    "0.9": "7d070b54",
    "0.10": "291dbe6a2",
}
SUPPORTED = [
    release
    for release in COMMITS
    if is_supported(release) and not is_at_least(release, __version__)
]
"""The earlier releases that can run in one cluster with the current code, oldest first."""
UNNUMBERED = ("0.1", "0.2", "0.3")
MOVED_MODULES = {
    "tests.support.project.settings": "tests.cluster.project.settings",
    "tests.support.project.models": "tests.cluster.project.models",
    "tests.system.cluster.settings.replicas": "tests.cluster.project.replicas",
}
"""Maps the test project's current module names to their names up to release 0.4."""
MOVED_PACKAGES = {
    "applier": ["node/applier"],
    "archive": ["formats/archive"],
    "client": ["backends/node_client"],
    "data_dir": ["formats/data_dir"],
    "entries": ["formats/entries"],
    "fileio": ["utils", "utils/files"],
    "machine": ["utils"],
    "management": ["integration"],
    "messages": ["utils"],
    "sql": ["formats/sql"],
    "system_tables": ["formats/system_tables"],
    "wire": ["formats/wire"],
    "write_lock": ["node/write_lock"],
}
"""Maps the packages of raftdjango up to release 0.9 to the packages that have their modules now."""


def unpack(release: str, directory: Path) -> Path:
    """Unpack a release's sources into `directory`, and return the path for `Cluster.roots`.

    A test that calls this function must be marked with `needs("git")`.
    """
    commit = COMMITS[release]
    archive = directory / "sources.tar"
    made = subprocess.run(
        ["git", "archive", "-o", str(archive), commit], cwd=ROOT, capture_output=True, check=False
    )
    if made.returncode:
        pytest.fail(
            f"This test runs release {release}, and git cannot give its commit {commit}: "
            f"{made.stderr.decode().strip()}. In a shallow clone, run: git fetch --unshallow"
        )
    extract(archive, directory)
    _share_bytecode(directory, CACHE / "bytecode" / commit)
    if not (directory / "tests/support").exists():
        _add_todays_module_names(directory)
    if release in UNNUMBERED:
        # These releases read their version from package metadata, and would otherwise find the
        # current version.
        metadata = directory / "raftdjango-0.1.0.dist-info/METADATA"
        metadata.parent.mkdir()
        metadata.write_text("Metadata-Version: 2.1\nName: raftdjango\nVersion: 0.1.0\n")
    return directory


def add_current_tests(root: Path, *packages: str | Path) -> Path:
    """Copy test packages, such as `tests/system/cache`, into an unpacked release."""
    for package in packages:
        ignore = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / package, root / package, ignore=ignore, dirs_exist_ok=True)
    add_moved_packages(root)
    return root


def add_moved_packages(root: Path) -> None:
    """Let current tests import an unpacked release's modules under their current names.

    `unpack()` does not do this, because the product must work with the release as it is.
    """
    for former, targets in MOVED_PACKAGES.items():
        for path, target in product((root / "raftdjango" / former).glob("*.py"), targets):
            if path.stem == "__init__":
                code = (
                    f"from raftdjango.{former} import *\n" if "__all__" in path.read_text() else ""
                )
            else:
                code = f"import sys, raftdjango.{former}.{path.stem} as module\n"
                code += "sys.modules[__name__] = module\n"
            alias = root / "raftdjango" / target / path.name
            alias.parent.mkdir(parents=True, exist_ok=True)
            alias.write_text(code)


def _share_bytecode(root: Path, cache: Path) -> None:
    """Link the `__pycache__` directories to a cache, because compiling a release takes seconds.

    The bytecode is valid for every copy, since `git archive` gives each file the commit's time.
    """
    for package in {path.parent for path in root.glob("raft*/**/*.py")}:
        shared = cache / package.relative_to(root)
        shared.mkdir(parents=True, exist_ok=True)
        (package / "__pycache__").symlink_to(shared)


def _add_todays_module_names(root: Path) -> None:
    """Make a release's test project and `Worker` program importable under their current names."""
    modules = {name: f"from {former} import *\n" for name, former in MOVED_MODULES.items()}
    has_harness = (root / "tests/harness").exists()
    worker = "tests.harness.worker_main" if has_harness else "tests.cluster.worker"
    modules[MAIN] = f"import runpy\nrunpy.run_module({worker!r}, run_name='__main__')\n"
    for name, code in modules.items():
        path = root / f"{name.replace('.', '/')}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(code)
