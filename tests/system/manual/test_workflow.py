"""Tests that the GitHub workflows are valid and call only existing make targets."""

from __future__ import annotations

import re
import subprocess

import pytest
import yaml

from tests import ROOT
from tests.support import stages
from tests.support.needs import find
from tests.system.hosts.scenarios import SCENARIOS

WORKFLOWS = sorted((ROOT / ".github/workflows").glob("*.yml"))
WEEKLY = ROOT / ".github/workflows/release-checks.yml"


def test_workflow_calls_only_existing_make_targets() -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    text = "".join(workflow.read_text() for workflow in WORKFLOWS)
    assert {"test", "mutants"} <= set(re.findall(r"run: make ([a-z-]+)", text)) <= targets


def test_weekly_workflow_runs_every_release_stage_except_kubernetes() -> None:
    names = {name for lane in stages.release(1) for name in lane} - {"hosts", "kubernetes"}
    expected = [f"test-release STAGES={name}" for name in names]
    expected += [f"test-hosts ARGS=--scenario={name}" for name in SCENARIOS]
    matrix = yaml.safe_load(WEEKLY.read_text())["jobs"]["release"]["strategy"]["matrix"]
    assert sorted(matrix["make"]) == sorted(expected)


@pytest.mark.needs("actionlint")
def test_workflow_passes_actionlint() -> None:
    done = subprocess.run([find("actionlint"), *WORKFLOWS], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.needs("actionlint")
def test_example_workflow_for_deploys_passes_actionlint() -> None:
    workflow = (ROOT / "docs/examples/deployment/github-workflow.yml").read_text()
    done = subprocess.run([find("actionlint"), "-"], input=workflow, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
