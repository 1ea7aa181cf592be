"""Runs today's test projects on an earlier release, to show that a check can fail."""

from __future__ import annotations

import shutil
from pathlib import Path

from raftdjango.formats.wire.releases import OLDEST_SUPPORTED
from tests.support.harness.forked import ROOT
from tests.support.harness.releases import add_moved_packages, unpack

WITHOUT_WAITS = "0.8"
"""The last release in which only requests wait, and any browser's safe requests are exempt."""


def unpack_with_current_tests(release: str, directory: Path) -> Path:
    """Return a directory with the release's packages and the current `tests` package."""
    root = unpack(release, directory)
    shutil.rmtree(root / "tests")
    (root / "tests").symlink_to(ROOT / "tests")
    add_moved_packages(root)
    # These tests run only the application processes of the release. Today's raftnodes understand
    # their requests, but would reject their version.
    package = root / "raftdjango/__init__.py"
    package.write_text(package.read_text().replace(f'"{release}.0"', f'"{OLDEST_SUPPORTED}.0"'))
    # The shared cache is for the unchanged sources.
    (package.parent / "__pycache__").unlink()
    return root
