"""Run scenarios so that one failure hides as few other results as possible.

The steps of a scenario share a site, because installing it takes minutes. A failed step may leave
that site broken, so the remaining steps get fresh hosts. A failed installation would only fail
again, so it ends its scenario. No failure affects another scenario.
"""

# ruff: noqa: T201

from __future__ import annotations

import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from pathlib import Path

from tests.system.hosts import results
from tests.system.hosts.results import Outcome, Result, ScenarioResult

StartHosts = Callable[[str, list[str], Path], AbstractContextManager[subprocess.Popen]]
"""Given a scenario, its steps and a log directory, starts a process that runs the steps on fresh
hosts. The process stops at the first failure, and records its results with `results.Recorder`."""


def create_log_directory(parent: Path, name: str) -> Path:
    parent.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix=f"hosts-{datetime.now(UTC):%H%M%S}-{name}-", dir=parent))
    logs.chmod(0o755)
    return logs


class Runner:
    def __init__(self, start_hosts: StartHosts, logs: Path) -> None:
        self._start_hosts = start_hosts
        self._logs = logs
        self._processes: list[subprocess.Popen] = []
        self._is_stopping = False

    def run(self, plan: dict[str, list[str]], jobs: int = 1) -> list[ScenarioResult]:
        """Run the given steps of each scenario, with at most `jobs` scenarios at a time."""
        with ThreadPoolExecutor(jobs) as pool:
            return list(pool.map(self._run_scenario, plan, plan.values()))

    def stop(self, signal_number: int, frame: object = None) -> None:
        """Handle a signal, after which no further hosts are started."""
        self._is_stopping = True
        # The processes receive Ctrl-C from the terminal too, and save their logs before they exit.
        if signal_number != signal.SIGINT:
            for process in self._processes:
                process.kill()

    def _run_scenario(self, name: str, steps: list[str]) -> ScenarioResult:
        started_at = time.monotonic()
        done: list[Result] = []
        while len(done) < len(steps) and not self._is_stopping:
            done += self._run_on_fresh_hosts(name, steps[len(done) :])
            if done[-1].outcome == Outcome.NOT_INSTALLED:
                break
        done += [Result(step, Outcome.NOT_RUN) for step in steps[len(done) :]]
        return ScenarioResult(name, done, time.monotonic() - started_at)

    def _run_on_fresh_hosts(self, name: str, steps: list[str]) -> list[Result]:
        """Return the results of one or more steps, starting with the first."""
        logs = create_log_directory(self._logs, name)
        print(f"== Starting fresh hosts for {name}. The logs are in {logs}.", flush=True)
        with self._start_hosts(name, steps, logs) as process:
            self._processes.append(process)
            if self._is_stopping:  # The process has missed the signal.
                process.kill()
            status = process.wait()
        # If no step has started, the hosts did not boot or the project could not be created.
        done = results.read(logs) or [Result(steps[0], Outcome.NOT_INSTALLED, logs=logs)]
        last = done[-1]
        if self._is_stopping:
            if not last.duration_s:
                last.outcome = Outcome.INTERRUPTED
        elif status and last.outcome in results.SUCCESSES:
            last.outcome = Outcome.FAILED  # The cleanup after the step has failed.
        return done
