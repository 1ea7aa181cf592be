"""The cluster gives the answers and rows of stock SQLite, and the oracle notices if it does not."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing
from itertools import cycle, islice
from pathlib import Path

import pytest

from tests.system.oracle.mistakes import MISTAKES
from tests.system.oracle.runner import KINDS, Run

pytestmark = pytest.mark.cluster

MUST_HAPPEN = ("committed", "wrote nothing", "yield", "unlock", "killed workers", "kill leader")
ROUNDS_MAX = 60
"""Only a very busy machine needs anywhere near this many rounds."""


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    with closing(Run(tmp_path, seed=random.randrange(1_000_000))) as run:
        run.start()
        yield run


def test_cluster_behaves_like_a_single_sqlite_file(run: Run) -> None:
    for number, (mode, faults) in enumerate(islice(cycle(KINDS), ROUNDS_MAX), 1):
        wrong = run.play(mode, faults, seconds=2.5)
        assert not wrong, "\n".join([*wrong, f"The round's directory is in {run.directory}."])
        if number >= len(KINDS) and all(run.counts[what] for what in MUST_HAPPEN):
            return
    pytest.fail(f"Too little has happened: {run.counts}")


def test_replicas_behave_like_a_single_sqlite_file(tmp_path: Path) -> None:
    with closing(Run(tmp_path, seed=random.randrange(1_000_000), on_replicas=True)) as run:
        run.start()
        wrong = run.play("mixed", "kill", seconds=2.5)
        assert not wrong, "\n".join([*wrong, f"The round's directory is in {run.directory}."])


@pytest.mark.parametrize("mistake", MISTAKES)
def test_oracle_detects_an_injected_bug(run: Run, mistake: str) -> None:
    assert any(run.play("DEFERRED", "lock", seconds=2, mistake=mistake) for _ in range(ROUNDS_MAX))
