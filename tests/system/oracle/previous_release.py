"""Prepares an earlier release to run the current oracle and workloads."""

from __future__ import annotations

from pathlib import Path
from shutil import copytree, ignore_patterns

from tests.support.harness import ROOT, releases


def unpack_previous_release(release: str, directory: Path) -> Path:
    """Unpack the sources into a subdirectory, and return its path for `Cluster.roots`."""
    root = directory / "previous"
    root.mkdir()
    releases.unpack(release, root)
    for package in ("tests/system/oracle", "tests/system/workloads"):
        copytree(
            ROOT / package, root / package, ignore=ignore_patterns("*.pyc"), dirs_exist_ok=True
        )
    return root
