"""Record the outcome of each test in a run, and compare the outcomes of two runs."""

from __future__ import annotations

import json
import unittest
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

PASSED = "passed"
FAILED = "failed"
SKIPPED = "skipped"
OUTCOMES_VARIABLE = "DJANGO_SUITE_OUTCOMES"
"""The environment variable that names the file to which a run writes its outcomes."""


@dataclass
class Outcomes:
    """The outcome of each test in a label, by test id."""

    tests: dict[str, str] = field(default_factory=dict)
    reasons: dict[str, str] = field(default_factory=dict)
    """The reason for each skip, or the end of each failure's output."""
    entries: dict[str, int] = field(default_factory=dict)
    """The number of log entries of each kind."""
    seconds: dict[str, float] = field(default_factory=dict)
    """The time spent on activities other than the tests."""
    declared: list[str] = field(default_factory=list)
    """The known reasons for which the backend or the live runner skips tests."""

    def note(self, test: Any, outcome: str, reason: str = "") -> None:
        """Record an outcome. A test with subtests reports several, and a failure takes priority."""
        name = test.id()
        if self.tests.get(name) != FAILED:
            self.tests[name] = outcome
            if reason:
                self.reasons[name] = reason

    def of(self, outcome: str) -> list[str]:
        """Return the ids of the tests with this outcome."""
        return sorted(name for name, actual in self.tests.items() if actual == outcome)

    def write(self, path: Path) -> None:
        path.write_text(json.dumps(asdict(self)))

    @classmethod
    def read(cls, path: Path) -> Outcomes:
        return cls(**json.loads(path.read_text()))


class RecordingResult(unittest.TextTestResult):
    """A `TextTestResult` that also records each outcome."""

    outcomes: Outcomes
    """The runner sets this attribute on the class."""

    def addSuccess(self, test: Any) -> None:
        super().addSuccess(test)
        self.outcomes.note(test, PASSED)

    def addError(self, test: Any, err: Any) -> None:
        super().addError(test, err)
        self.outcomes.note(test, FAILED, self.errors[-1][1])

    def addFailure(self, test: Any, err: Any) -> None:
        super().addFailure(test, err)
        self.outcomes.note(test, FAILED, self.failures[-1][1])

    def addSkip(self, test: Any, reason: str) -> None:
        super().addSkip(test, reason)
        self.outcomes.note(test, SKIPPED, reason)

    def addSubTest(self, test: Any, subtest: Any, err: Any) -> None:
        super().addSubTest(test, subtest, err)
        if err is not None:
            problems = self.failures if issubclass(err[0], test.failureException) else self.errors
            self.outcomes.note(test, FAILED, problems[-1][1])

    def addExpectedFailure(self, test: Any, err: Any) -> None:
        super().addExpectedFailure(test, err)
        self.outcomes.note(test, SKIPPED, "expected to fail")

    def addUnexpectedSuccess(self, test: Any) -> None:
        super().addUnexpectedSuccess(test)
        self.outcomes.note(test, FAILED, "It was expected to fail, and passed.")


def differences(stock: Outcomes, live: Outcomes) -> Iterator[str]:
    """Describe each test whose outcome is worse on the cluster than on SQLite.

    Tests that are skipped for a known reason are ignored.
    """
    for name in sorted(stock.tests.keys() | live.tests.keys()):
        before, after = stock.tests.get(name), live.tests.get(name)
        if after == FAILED and before != FAILED:
            yield f"{name} fails (stock: {before or 'not run'}):\n{live.reasons.get(name, '')}"
        elif before == PASSED and after is None:
            yield f"{name} passes on stock and was not run."
        elif before == PASSED and after == SKIPPED and live.reasons.get(name) not in live.declared:
            yield f"{name} passes on stock and is skipped: {live.reasons.get(name)}"
