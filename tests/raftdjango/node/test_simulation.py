"""Simulations of whole raftnodes under random faults.

Each run uses a separate process, because a killed simulated process leaves files and tasks behind.
To try more seeds, run `python -m tests.support.simulated_nodes`.
"""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftdjango.backends.sqlite3 import watchdog
from tests import ROOT
from tests.support.harness.forked_python import run_python_text
from tests.support.node.notes import form_with_notes
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.simulated_nodes.mistakes import MISTAKES, edited, noticed

SIMULATOR = ("-m", "tests.support.simulated_nodes")


def simulate(seeds: int, first: int = 0, *options: str) -> str:
    """Run the simulator in one forked process, assert that it succeeds, and return its output."""
    arguments = [*SIMULATOR, str(seeds), f"--first={first}", "--jobs=1", *options]
    done = run_python_text(arguments, cwd=ROOT)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize(("seeds", "first"), [(2, 0), pytest.param(4, 4, marks=pytest.mark.slow)])
def test_guarantees_hold_under_random_faults(seeds, first):
    assert "writes acknowledged" in simulate(seeds, first)


@pytest.mark.extended
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(700020, id="written by hand before all releases could compare"),
        pytest.param(800038, id="the log was compacted beyond the copy on its way"),
        pytest.param(900220, id="a copy was begun again and again"),
        pytest.param(2000063, id="a power cut after a checkpoint and a restart"),
        pytest.param(2000205, id="a copy was asked for again, and was older than the log"),
    ],
)
def test_previously_failing_seeds_pass(seed):
    simulate(1, seed)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("seeds", "first"), [(4, 0), pytest.param(1, 57, id="two clusters were not the first problem")]
)
def test_no_mistake_of_an_operator_mixes_sites_or_hides_lost_writes(seeds, first):
    assert "writes of production" in simulate(seeds, first, "--accidents")


def test_a_real_thread_keeps_the_real_clock():
    with Cluster(1) as cluster, ThreadPoolExecutor(1) as pool:
        began = cluster.now
        pool.submit(lambda: watchdog.time.sleep(0.001)).result()
        assert cluster.now == began
        watchdog.time.sleep(60)
        assert cluster.now == began + 60


def test_no_raftnode_reads_the_real_clock():
    # Reading the real clock would make a run depend on the machine's load. A clock function that is
    # bound as a default argument bypasses the simulated clock.
    readers = set()

    def note(frame, event, function):
        if event == "c_call" and function.__module__ == "time":
            readers.add(frame.f_globals["__name__"])

    with Cluster(3) as cluster:
        sys.setprofile(note)
        try:
            form_with_notes(cluster)
        finally:
            sys.setprofile(None)
    assert not {name for name in readers if name.startswith(("raftdjango.", "raftcore."))}


@pytest.mark.slow
def test_a_seed_can_be_repeated():
    def coverage(hash_seed: str, jobs: int) -> list[str]:
        done = subprocess.run(
            [sys.executable, *SIMULATOR, "2", "--first=2", f"--jobs={jobs}"],
            env=os.environ | {"PYTHONHASHSEED": hash_seed},
            check=False,
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return sorted(done.stdout.splitlines()[1:])

    # The runs must be identical, regardless of the iteration order of sets of strings, and of the
    # seeds that a process has run before.
    assert coverage("1", jobs=1) == coverage("2", jobs=2)


@pytest.mark.parametrize("mistake", MISTAKES, ids=lambda mistake: mistake.name)
def test_each_mutation_applies_to_the_current_code(mistake):
    assert edited(mistake)


@pytest.mark.slow
def test_simulation_detects_a_mutation():
    assert noticed(MISTAKES[0], 0, 5)
