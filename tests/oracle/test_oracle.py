"""The cluster gives the answers and rows of stock SQLite, and the oracle notices if it does not."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.oracle.mistakes import MISTAKES
from tests.oracle.runner import KINDS, Run

pytestmark = pytest.mark.cluster

ROUNDS_MAX = 30
"""A planted mistake shows in the first or second round, unless the machine is very busy."""


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    with closing(Run(tmp_path, seed=random.randrange(1_000_000))) as run:
        run.start()
        yield run


def test_the_cluster_behaves_like_one_file(run: Run) -> None:
    for mode, faults in KINDS:
        wrong = run.play(mode, faults, seconds=3)
        assert not wrong, "\n".join([*wrong, f"The round's folder is in {run.folder}."])
    for what in ("committed", "wrote nothing", "yield", "unlock", "killed workers", "kill leader"):
        assert run.counts[what], run.counts


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_planted_mistake_is_caught(run: Run, mistake: str) -> None:
    assert any(run.play(None, "lock", seconds=2, mistake=mistake) for _ in range(ROUNDS_MAX))
