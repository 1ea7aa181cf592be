"""Tests that the cluster's results and rows match stock SQLite's.

Further tests check that the oracle detects injected bugs.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing
from itertools import cycle, islice
from pathlib import Path

import pytest

from tests.support.harness import WorkerError, releases
from tests.system.oracle.runner import KINDS, Run

pytestmark = pytest.mark.cluster

YIELDS = ("yield_lock", "yield_lock_in_savepoint", "replay", "committed with reserved keys")
MUST_HAPPEN = (
    *YIELDS,
    "committed",
    "uncaptured",
    "wrote nothing",
    "yield",
    "unlock",
    "killed workers",
    "kill leader",
)
ROUNDS_MAX = 60
"""The limit on the number of rounds. Only a very busy machine comes close to it."""


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    with closing(Run(tmp_path, seed=random.randrange(1_000_000))) as run:
        run.start()
        yield run


def play(
    run: Run, kinds: list[tuple[str | None, str]], events: tuple[str, ...], threads: int = 1
) -> None:
    """Run each kind of round, and continue until all the expected events have occurred."""
    for number, (mode, faults) in enumerate(islice(cycle(kinds), ROUNDS_MAX), 1):
        wrong = run.play(mode, faults, seconds=2.5, threads=threads)
        assert not wrong, "\n".join([*wrong, f"The round's directory is in {run.directory}."])
        if number >= len(kinds) and all(run.counts[event] for event in events):
            return
    pytest.fail(f"Too little has happened: {run.counts}")


def test_cluster_behaves_like_a_single_sqlite_file(run: Run) -> None:
    play(run, KINDS, MUST_HAPPEN)


def test_many_threads_behave_like_a_single_sqlite_file(tmp_path: Path) -> None:
    with closing(Run(tmp_path, seed=random.randrange(1_000_000), clients=2)) as run:
        run.start()
        play(run, [("KEEP_LOCK", "yields")], ("replay",), threads=8)


def test_replicas_behave_like_a_single_sqlite_file(tmp_path: Path) -> None:
    with closing(Run(tmp_path, seed=random.randrange(1_000_000), on_replicas=True)) as run:
        run.start()
        play(run, [("mixed", "kill")], ())
        play(run, [("mixed", "yields")], YIELDS)


@pytest.mark.needs("git")
@pytest.mark.parametrize(
    "release",
    [
        releases.SUPPORTED[0],
        *(pytest.param(release, marks=pytest.mark.slow) for release in releases.SUPPORTED[1:]),
    ],
)
def test_mixed_releases_behave_like_a_single_sqlite_file(tmp_path: Path, release: str) -> None:
    """The leader runs the earlier release in round one, and the current release in round two."""
    with closing(Run(tmp_path, random.randrange(1_000_000), previous_release=release)) as run:
        run.start()
        play(run, [("mixed", "yields"), ("KEEP_LOCK", "yields")], (*YIELDS, "uncaptured"))
        run.elect("n3")
        check_keys_across_a_failover(run)


def check_keys_across_a_failover(run: Run) -> None:
    """Kill the leader between a yield and its replay, and let another transaction insert rows."""
    cluster = run.cluster
    survivors = cluster.followers()
    yielder, other = map(cluster.worker, survivors)
    keys = yielder.call("begin_and_insert", 100)
    yielder.call("yield_lock")
    cluster.kill(*set(cluster.names).difference(survivors))
    cluster.leader(*survivors)
    assert other.call("begin_and_insert", 101) == [key + 1 for key in keys]
    other.call("commit")
    yielder.call("commit")
    assert other.call("stored_keys", 100) == keys


def test_keys_are_not_shared_after_a_failover(run: Run) -> None:
    """If the lock is lost before the yield, `yield_lock()` must report the loss of the keys."""
    cluster = run.cluster
    survivors = cluster.followers()
    (leader,) = set(cluster.names).difference(survivors)
    yielder, other = map(cluster.worker, (leader, survivors[0]))
    keys = yielder.call("begin_and_insert", 102)
    cluster.kill(leader)
    cluster.leader(*survivors)
    assert other.call("begin_and_insert", 103) == keys
    other.call("commit")
    cluster.start(leader)
    with pytest.raises(WorkerError, match="has since been used by another transaction"):
        yielder.call("yield_lock")
    check_keys_across_a_failover(run)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "mode", "faults", "symptom"),
    [
        ("no-reads", "DEFERRED", "lock", ""),
        ("careless-replay", "IMMEDIATE", "yields", ""),
        ("no-leases", "IMMEDIATE", "yields", "was given to both"),
    ],
)
def test_oracle_detects_an_injected_bug(
    run: Run, mistake: str, mode: str, faults: str, symptom: str
) -> None:
    rounds = (run.play(mode, faults, seconds=2, mistake=mistake) for _ in range(ROUNDS_MAX))
    assert any(symptom in violation for wrong in rounds for violation in wrong)
