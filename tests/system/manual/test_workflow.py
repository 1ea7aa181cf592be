"""GitHub's workflow is valid, and calls what exists."""

from __future__ import annotations

import re
import subprocess

import pytest

from tests import ROOT
from tests.support.needs import find

WORKFLOW = ROOT / ".github/workflows/ci.yml"


def test_it_calls_targets_of_the_makefile() -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert {"test"} <= set(re.findall(r"run: make ([a-z-]+)", WORKFLOW.read_text())) <= targets


@pytest.mark.needs("actionlint")
def test_actionlint_accepts_it() -> None:
    done = subprocess.run([find("actionlint"), WORKFLOW], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
