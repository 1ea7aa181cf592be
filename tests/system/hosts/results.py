"""Record the results of steps inside a sandbox, and report them outside it."""

from __future__ import annotations

import json
import shlex
import time
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

import pytest

from tests.system.hosts.scenarios import BRIEF

FILE_NAME = "results.json"


class Outcome(StrEnum):
    PASSED = "passed"
    SKIPPED = "skipped"
    FAILED = "FAILED"
    NOT_INSTALLED = "INSTALLATION FAILED"
    INTERRUPTED = "interrupted"
    NOT_RUN = "not run"


FAILURES = (Outcome.FAILED, Outcome.NOT_INSTALLED)
SUCCESSES = (Outcome.PASSED, Outcome.SKIPPED)


@dataclass
class Result:
    step: str
    outcome: Outcome
    duration_s: float = 0.0
    logs: Path | None = None


@dataclass
class ScenarioResult:
    name: str
    steps: list[Result]
    duration_s: float

    @property
    def has_passed(self) -> bool:
        return all(result.outcome in SUCCESSES for result in self.steps)


def step_name(node_id: str) -> str:
    """Return pytest's id of a test without its directory."""
    return node_id.rpartition("/")[2]


class Recorder:
    """A pytest plugin that keeps a file of results up to date, because its process may be killed."""

    def __init__(self, logs: Path) -> None:
        self._path = logs / FILE_NAME
        self._results: list[Result] = []
        self._started_at = 0.0
        self._outcome = Outcome.PASSED

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._started_at = time.monotonic()
        self._outcome = Outcome.PASSED
        # A step that never finishes has failed.
        self._results.append(Result(step_name(nodeid), Outcome.FAILED))
        self._save()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.passed or self._outcome in FAILURES:
            return
        if report.skipped:
            self._outcome = Outcome.SKIPPED
        elif report.when == "setup":  # Before a step, the fixtures only install the site.
            self._outcome = Outcome.NOT_INSTALLED
        else:
            self._outcome = Outcome.FAILED

    def pytest_runtest_logfinish(self) -> None:
        self._results[-1].outcome = self._outcome
        self._results[-1].duration_s = time.monotonic() - self._started_at
        self._save()

    def _save(self) -> None:
        rows = [[result.step, result.outcome, result.duration_s] for result in self._results]
        partial = self._path.with_suffix(".partial")
        partial.write_text(json.dumps(rows))
        partial.replace(self._path)


def read(logs: Path) -> list[Result]:
    """Return the results of the steps that have started."""
    path = logs / FILE_NAME
    rows = json.loads(path.read_text()) if path.exists() else []
    return [Result(step, Outcome(outcome), duration_s, logs) for step, outcome, duration_s in rows]


def repeat_command(scenario: str, step: str | None = None) -> str:
    """Return the command that runs one step, or the whole scenario."""
    arguments = ["--brief" if scenario == BRIEF else f"--scenario={scenario}"]
    if step:
        arguments += ["-k", step.partition("::")[2]]
    return f'make test-hosts ARGS="{shlex.join(arguments)}"'


def summarize(scenarios: list[ScenarioResult]) -> str:
    """Return a table of all results, followed by the commands that repeat the failures."""
    lines = []
    for scenario in scenarios:
        lines.append(_row(scenario.name, _overall_outcome(scenario), scenario.duration_s))
        lines += [_row(f"  {row.step}", row.outcome, row.duration_s) for row in scenario.steps]
    for scenario in scenarios:
        for result in scenario.steps:
            if result.outcome in FAILURES:
                lines += ["", *_describe_failure(scenario.name, result)]
    return "\n".join(lines)


def _overall_outcome(scenario: ScenarioResult) -> Outcome:
    if any(result.outcome in FAILURES for result in scenario.steps):
        return Outcome.FAILED
    return Outcome.PASSED if scenario.has_passed else Outcome.INTERRUPTED


def _row(name: str, outcome: Outcome, duration_s: float) -> str:
    minutes, seconds = divmod(round(duration_s), 60)
    return f"{outcome:<19} {minutes:3}:{seconds:02}  {name}"


def _describe_failure(scenario: str, result: Result) -> list[str]:
    subject = result.step if result.outcome == Outcome.FAILED else "The installation"
    lines = [
        f"{subject} failed in the scenario {scenario}. The logs are in {result.logs}.",
        f"To repeat only this step, run: {repeat_command(scenario, result.step)}",
    ]
    if result.outcome == Outcome.NOT_INSTALLED:
        lines.append(f"To run the steps that were left out too, run: {repeat_command(scenario)}")
    return lines
