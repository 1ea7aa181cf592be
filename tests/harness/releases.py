"""Earlier releases, unpacked from the repository's history, for tests of rolling upgrades."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.harness.forked import ROOT
from tests.sources import extract

COMMITS = {"0.1": "28e3a28", "0.2": "15bfbbd", "0.3": "df9d892"}


def unpack(release: str, folder: Path) -> Path:
    """Unpack the sources of a release into `folder`, and return the folder for `Cluster.roots`.

    A test that calls this has the marker `needs("git")`.
    """
    commit, archive = COMMITS[release], folder / "sources.tar"
    made = subprocess.run(
        ["git", "archive", "-o", str(archive), commit], cwd=ROOT, capture_output=True, check=False
    )
    if made.returncode:
        pytest.fail(
            f"This test runs release {release}, and git cannot give its commit {commit}: "
            f"{made.stderr.decode().strip()}. In a shallow clone, run: git fetch --unshallow"
        )
    extract(archive, folder)
    return folder
