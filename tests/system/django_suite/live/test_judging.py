"""The run on the cluster notices outcomes that differ, and writes that bypass the log."""

from __future__ import annotations

import pytest

from tests.system.django_suite.live.outcomes import FAILED, PASSED, SKIPPED, Outcomes, differences
from tests.system.django_suite.live.run import judge

REASON = "a reason"


def told(outcome: str | None, reason: str = "", **entries: int) -> Outcomes:
    tests = {} if outcome is None else {"a.test": outcome}
    return Outcomes(tests, {"a.test": reason}, entries or {"tests": 1}, declared=[REASON])


@pytest.mark.parametrize(
    ("stock", "live", "equal"),
    [
        (told(PASSED), told(PASSED), True),
        (told(FAILED), told(FAILED), True),
        (told(FAILED), told(PASSED), True),
        (told(SKIPPED), told(PASSED), True),
        (told(PASSED), told(SKIPPED, REASON), True),
        (told(PASSED), told(SKIPPED, "another"), False),
        (told(PASSED), told(None), False),
        (told(PASSED), told(FAILED), False),
        (told(SKIPPED), told(FAILED), False),
        (told(None), told(FAILED), False),
    ],
)
def test_what_counts_as_equal(stock: Outcomes, live: Outcomes, equal: bool) -> None:
    assert (not list(differences(stock, live))) == equal


def test_the_worst_of_a_test_with_subtests_counts() -> None:
    class Test:
        def id(self) -> str:
            return "a.test"

    outcomes = Outcomes()
    outcomes.note(Test(), FAILED, "a subtest")
    outcomes.note(Test(), PASSED)
    assert outcomes.tests == {"a.test": FAILED}


def test_a_label_without_entries_is_refused() -> None:
    (problem,) = judge(told(PASSED), told(PASSED, flushes=9), moved=20)
    assert "Nothing that the tests wrote" in problem


def test_entries_that_are_in_no_log_are_refused() -> None:
    (problem,) = judge(told(PASSED), told(PASSED, tests=5, flushes=4), moved=8)
    assert "9 entries" in problem
    assert not list(judge(told(PASSED), told(PASSED, tests=5, flushes=4), moved=9))
