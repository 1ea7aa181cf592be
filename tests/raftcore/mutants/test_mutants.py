"""Tests that the test suite or the simulator's default seeds detect the mutants.

This file runs one mutant in eight. `make mutants` runs all of them.
"""

from __future__ import annotations

import pytest

from tests import ROOT
from tests.raftcore.mutants.catalogue import MUTANTS
from tests.raftcore.mutants.mistakes import MISTAKES, TESTED_ELSEWHERE
from tests.raftcore.mutants.mutant import Mutant
from tests.raftcore.mutants.runner import edited, first_detection

pytestmark = pytest.mark.extended

SAMPLE = [
    pytest.param(mutant, marks=pytest.mark.slow if number % 4 else ())
    for number, mutant in enumerate(MUTANTS[::8])
]


def test_unmutated_code_is_not_reported() -> None:
    assert first_detection(Mutant(0, "none", (), ("protocol/test_paper_election.py",))) is None


@pytest.mark.slow
@pytest.mark.parametrize("mutant", SAMPLE, ids=lambda mutant: mutant.name)
def test_mutant_is_detected(mutant: Mutant) -> None:
    assert first_detection(mutant), mutant.name


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_applies_to_current_source_and_compiles(mutant: Mutant) -> None:
    files = edited(mutant)
    assert files
    for file, text in files.items():
        # A mutant that does not compile would fail every test, and so wrongly count as detected.
        compile(text, file, "exec")


def test_every_known_mistake_has_a_mutant_or_a_dedicated_test() -> None:
    assert {mutant.item for mutant in MUTANTS} - {0} == set(MISTAKES) - set(TESTED_ELSEWHERE)


@pytest.mark.parametrize("name", TESTED_ELSEWHERE.values())
def test_dedicated_test_of_known_mistake_exists(name: str) -> None:
    path, _, function = name.partition("::")
    assert f"def {function}(" in (ROOT / "tests" / path).read_text()
