"""Prepares an earlier release to run the current oracle and workloads."""

from __future__ import annotations

from pathlib import Path

from tests.support.harness import releases


def unpack_previous_release(release: str, directory: Path) -> Path:
    """Unpack the sources into a subdirectory, and return its path for `Cluster.roots`."""
    root = directory / "previous"
    root.mkdir()
    releases.unpack(release, root)
    return releases.add_current_tests(root, "tests/system/oracle", "tests/system/workloads")
