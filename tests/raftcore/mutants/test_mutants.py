"""Classic mistakes, put back, are noticed: by tests, or by the simulator's default seeds.

One in eight of them here; all, and by how many tests and seeds, by `make mutants`.
"""

from __future__ import annotations

import pytest

from tests import ROOT
from tests.raftcore.mutants.catalogue import MUTANTS
from tests.raftcore.mutants.mistakes import MISTAKES, TESTED_ELSEWHERE
from tests.raftcore.mutants.mutant import Mutant
from tests.raftcore.mutants.runner import edited, failing_tests, simulate

SEEDS = 300
SAMPLE = MUTANTS[::8]


def test_without_a_mistake_nothing_is_noticed() -> None:
    none = Mutant(0, "none", ())
    assert failing_tests(none, ("protocol/test_paper_election.py",), first_only=True) == ()


@pytest.mark.parametrize("mutant", SAMPLE, ids=lambda mutant: mutant.name)
def test_a_mistake_put_back_is_noticed(mutant: Mutant) -> None:
    if mutant.tests:
        assert failing_tests(mutant, mutant.tests, first_only=True), mutant.name
    else:
        assert simulate(mutant, SEEDS, first_only=True).failures, mutant.name


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_mistake_can_be_made_in_the_code_as_it_is(mutant: Mutant) -> None:
    files = edited(mutant)
    assert files
    for file, text in files.items():
        # Code that does not compile would fail every test, whether or not one notices the mistake.
        compile(text, file, "exec")


def test_every_known_mistake_is_put_back_or_has_a_test_of_its_own() -> None:
    assert {mutant.item for mutant in MUTANTS} - {0} == set(MISTAKES) - set(TESTED_ELSEWHERE)


@pytest.mark.parametrize("name", TESTED_ELSEWHERE.values())
def test_the_test_of_its_own_exists(name: str) -> None:
    path, _, function = name.partition("::")
    assert f"def {function}(" in (ROOT / "tests" / path).read_text()
