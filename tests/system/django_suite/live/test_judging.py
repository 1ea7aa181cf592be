"""Tests that the live runner detects differing outcomes, and writes that bypass the log."""

from __future__ import annotations

import pytest

from tests.system.django_suite.live.outcomes import FAILED, PASSED, SKIPPED, Outcomes, differences
from tests.system.django_suite.live.run import judge

REASON = "a reason"


def reported(outcome: str | None, reason: str = "", **entries: int) -> Outcomes:
    tests = {} if outcome is None else {"a.test": outcome}
    return Outcomes(tests, {"a.test": reason}, entries or {"tests": 1}, declared=[REASON])


@pytest.mark.parametrize(
    ("stock", "live", "equal"),
    [
        (reported(PASSED), reported(PASSED), True),
        (reported(FAILED), reported(FAILED), True),
        (reported(FAILED), reported(PASSED), True),
        (reported(SKIPPED), reported(PASSED), True),
        (reported(PASSED), reported(SKIPPED, REASON), True),
        (reported(PASSED), reported(SKIPPED, "another"), False),
        (reported(PASSED), reported(None), False),
        (reported(PASSED), reported(FAILED), False),
        (reported(SKIPPED), reported(FAILED), False),
        (reported(None), reported(FAILED), False),
    ],
)
def test_only_unexpected_outcomes_are_reported_as_differences(
    stock: Outcomes, live: Outcomes, equal: bool
) -> None:
    assert (not list(differences(stock, live))) == equal


def test_failed_subtest_marks_the_test_as_failed() -> None:
    class Test:
        def id(self) -> str:
            return "a.test"

    outcomes = Outcomes()
    outcomes.note(Test(), FAILED, "a subtest")
    outcomes.note(Test(), PASSED)
    assert outcomes.tests == {"a.test": FAILED}


def test_label_whose_tests_wrote_no_entries_is_reported() -> None:
    (problem,) = judge(reported(PASSED), reported(PASSED, flushes=9), moved=20)
    assert "Nothing that the tests wrote" in problem


def test_entries_missing_from_the_log_are_reported() -> None:
    (problem,) = judge(reported(PASSED), reported(PASSED, tests=5, flushes=4), moved=8)
    assert "9 entries" in problem
    assert not list(judge(reported(PASSED), reported(PASSED, tests=5, flushes=4), moved=9))
