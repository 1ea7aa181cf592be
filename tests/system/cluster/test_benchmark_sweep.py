"""The sweep runs all of its cases, compares their results, and ranks and flags them."""

from __future__ import annotations

import subprocess
import sys
from unittest import mock

import pytest

from benchmarks.sweep.benchmark import DifferentResults, measure
from benchmarks.sweep.case import SQLITE, Case
from benchmarks.sweep.report import Comparison, Timing, table
from benchmarks.sweep.sites import Run
from tests.support.harness import ROOT

CASE = Case(len, "ORM", "Count {size} rows", 1000, SQLITE, background=(), unmet_requirement=None)


@pytest.mark.slow
@pytest.mark.needs("initdb", "redis-server")
@pytest.mark.timeout(900)
def test_every_case_gives_the_same_result_on_both_systems() -> None:
    command = [sys.executable, "-m", "benchmarks", "sweep", "--scale=0.001", "--repeat=0"]
    listed = subprocess.check_output([*command, "--list"], cwd=ROOT, text=True)
    printed = subprocess.check_output(command, cwd=ROOT, text=True)
    names = [line.split()[0] for line in listed.partition("\n\n")[2].splitlines()]
    assert names
    for name in names:
        assert f"| {name} |" in printed or f"{name} is left out" in printed


def test_different_results_fail_a_case() -> None:
    ours, theirs = (mock.Mock(run=mock.Mock(return_value=Run(1, result, ""))) for result in "ab")
    with pytest.raises(DifferentResults, match="raftdjango returned a, but SQLite returned b"):
        measure(CASE, 1, ours, theirs, seconds=0)


def test_table_has_the_worst_ratio_first_and_flags_superlinear_growth() -> None:
    linear = Comparison(CASE, Timing(1000, 0.003, 0.001), Timing(10_000, 0.03, 0.01))
    quadratic = Comparison(CASE, Timing(1000, 0.001, 0.001), Timing(10_000, 0.1, 0.01))
    assert table([linear, quadratic], with_names=False).splitlines()[2:] == [
        "| Count 1,000 rows (**grows 100-fold**) | ORM | SQLite | 1.0 | 1.0 / 1.0 | 10.0 | 100 / 10.0 |",
        "| Count 1,000 rows | ORM | SQLite | 3.0 | 3.0 / 1.0 | 3.0 | 30.0 / 10.0 |",
    ]
