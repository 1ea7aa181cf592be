"""Tests that the GitHub workflows are valid and call only existing make targets."""

from __future__ import annotations

import re
import subprocess

import pytest

from tests import ROOT
from tests.support.needs import find

WORKFLOW = ROOT / ".github/workflows/ci.yml"


def test_workflow_calls_only_existing_make_targets() -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert {"test"} <= set(re.findall(r"run: make ([a-z-]+)", WORKFLOW.read_text())) <= targets


@pytest.mark.needs("actionlint")
def test_workflow_passes_actionlint() -> None:
    done = subprocess.run([find("actionlint"), WORKFLOW], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.needs("actionlint")
def test_example_workflow_for_deploys_passes_actionlint() -> None:
    workflow = (ROOT / "docs/examples/deployment/github-workflow.yml").read_text()
    done = subprocess.run([find("actionlint"), "-"], input=workflow, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
