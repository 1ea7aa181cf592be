"""The table of problems: one row is enough for a new kind, and every row is well formed."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from raftdjango.node.problems import Blocks, Problem, ProblemKind, Severity
from tests import ROOT

pytestmark = pytest.mark.extended


def test_a_new_row_appears_in_the_status_the_metrics_and_the_admin_page():
    environment = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    command = [sys.executable, "-m", f"{__package__}.new_kind_scenario"]
    result = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "1 passed" in result.stdout


def test_no_kind_is_an_alias_of_another():
    assert [kind.name for kind in ProblemKind] == list(ProblemKind.__members__)


def test_every_row_is_well_formed():
    for kind in ProblemKind:
        problem = Problem.create(kind, "It is {broken}", machine="n1", database="default")
        assert problem.kind is kind
        assert problem.text.endswith(".")
        if kind.row.superseded_by:
            assert Blocks.READINESS in ProblemKind.from_code(kind.row.superseded_by).row.blocks
        if kind.row.severity in {Severity.NOT_READY, Severity.DIVERGED}:
            assert Blocks.READINESS in kind.row.blocks


def test_the_most_urgent_kinds_are_ranked_first():
    expected = [
        "lost_writes",
        "kept_writes",
        "other_history",
        "no_status",
        "no_majority",
        "disks_hang",
        "not_elected",
        "differs",
        "down",
        "electing",
        "disk_full",
    ]
    ranked = [kind.code for kind in sorted(ProblemKind, key=lambda kind: kind.rank)]
    assert ranked[: len(expected)] == expected


@pytest.mark.parametrize("detail", ["100 {units} are free", "100 {units} are free."])
def test_the_wording_of_a_detail_does_not_change_the_form_of_the_sentence(detail):
    problem = Problem.create(ProblemKind.DISK_LOW, detail, machine="n1")
    assert problem.text == "n1: 100 {units} are free."


def test_a_problem_from_a_newer_release_keeps_its_code_and_wording():
    data = {
        "member": "n2",
        "code": "overheated",
        "text": "n2 is too hot.",
        "next_step": "Cool it.",
        "manual": "docs/troubleshooting.md#overheated",
    }
    problem = Problem.from_health_json(data)
    assert problem.kind is ProblemKind.UNKNOWN
    assert problem.to_health_json() == data
