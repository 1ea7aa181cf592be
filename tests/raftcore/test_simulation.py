"""Runs the simulator on a limited number of seeds. `make soak` runs more."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.simulated_core.batch import Summary, run_batch
from tests.support.simulated_core.churn import MACHINES_MAX
from tests.support.simulated_core.run import run

SEEDS = int(os.environ.get("RAFT_SIM_SEEDS", "160"))
COVERING_SEEDS = (9, 30, 34, 35, 58, 61, 66, 78, 96, 99, 107, 130, 141, 152)
"""A few seeds that together cover every expected event."""
RECORDED_SEEDS = (1, 24, 37)
RECORDED = (
    "conflicting suffix replaced",
    "crash between log and state machine",
    "follower commits before its leader",
    "joint membership",
    "leadership handed over",
    "read served by a follower",
    "snapshot installed by a witness",
    "snapshot taken",
)
"""Events that must occur under at least one of `RECORDED_SEEDS`."""


@pytest.mark.extended
def test_invariants_hold_under_every_fault() -> None:
    summary = Summary()
    # A change to the core changes what each seed covers. The other seeds then fill the gaps.
    for seed in dict.fromkeys([*COVERING_SEEDS, *range(SEEDS)]):
        summary.coverage.update(run(seed).coverage)
        if not summary.missing:
            break
    assert summary.missing == [], "these never happened, so nothing is known about them"


@pytest.mark.extended
def test_a_batch_runs_in_several_processes() -> None:
    summary = run_batch(1, 2, jobs=2)
    assert (summary.seeds, summary.failure) == (2, "")


@pytest.mark.slow
def test_invariants_hold_under_many_seeds() -> None:
    summary = run_batch(0, SEEDS)
    assert not summary.failure, summary.failure
    assert summary.missing == [], "these never happened, so nothing is known about them"


@pytest.mark.extended
@pytest.mark.parametrize("seed", [29, 73], ids=["in memory", "on files"])
def test_the_same_seed_gives_the_same_run(seed: int) -> None:
    # The runs must match message for message, whatever the hash seed.
    program = f"from tests.support.simulated_core.run import run; print(run({seed}, trace_length=1 << 30))"
    told = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(told) == 1
    result = run(seed, trace_length=1 << 30)
    assert f"digest={result.digest}," in told.copy().pop()
    assert f"trace={result.trace})" in told.pop()


@pytest.mark.slow
def test_simulated_cluster_can_be_replayed_from_its_traces() -> None:
    names = frozenset(f"n{number}" for number in range(MACHINES_MAX))
    coverage = [run(seed, recorded=names).coverage for seed in RECORDED_SEEDS]
    assert all(counts["trace run again"] >= 3 for counts in coverage)
    assert [what for what in RECORDED if not any(counts[what] for counts in coverage)] == []


def test_invariants_hold_in_a_few_distinct_runs() -> None:
    seeds = range(72, 82)
    assert len({run(seed).digest for seed in seeds}) == len(seeds)
