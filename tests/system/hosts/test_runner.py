"""The runner continues after a failure. Here, a new pytest process stands in for fresh hosts."""

from __future__ import annotations

import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests import ROOT
from tests.system.hosts import results
from tests.system.hosts.results import Outcome, Result, ScenarioResult
from tests.system.hosts.runner import Runner

pytestmark = pytest.mark.extended

STEPS = """
import os
import pytest

damage = []

@pytest.fixture
def site():
    assert not damage

@pytest.fixture
def uninstallable_site():
    raise RuntimeError("The deploy has failed.")

@pytest.fixture
def site_that_loses_writes():
    yield
    raise AssertionError("A write is lost.")

def test_passes(site): pass
def test_passes_too(site): pass
def test_skips(site): pytest.skip()
def test_needs_installation(uninstallable_site): pass
def test_loses_a_write(site_that_loses_writes): pass
def test_crashes(site): os._exit(1)

def test_breaks_the_site(site):
    damage.append("everything")
    assert False
"""
RUN_PYTEST = """
import pathlib, sys, pytest
from tests.system.hosts.results import Recorder
options = ["--exitfirst", "--assert=plain", "-p", "no:cacheprovider"]
sys.exit(pytest.main([*options, *sys.argv[2:]], plugins=[Recorder(pathlib.Path(sys.argv[1]))]))
"""


class FakeHosts:
    def __init__(self, directory: Path) -> None:
        self.started: list[str] = []
        self.code = RUN_PYTEST
        self.runner = Runner(self.start, directory / "logs")
        self._directory = directory
        (directory / "steps.py").write_text(STEPS)
        (directory / "pytest.ini").touch()

    def start(self, scenario: str, steps: list[str], logs: Path) -> subprocess.Popen:
        self.started.append(scenario)
        return subprocess.Popen(
            [sys.executable, "-c", self.code, logs, *steps],
            cwd=self._directory,
            env={"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        )

    def run(self, jobs: int = 1, **scenarios: list[str]) -> dict[str, list[Outcome]]:
        plan = {
            name: [f"steps.py::test_{step}" for step in steps] for name, steps in scenarios.items()
        }
        done = self.runner.run(plan, jobs)
        assert {row.name: [result.step for result in row.steps] for row in done} == plan
        return {row.name: [result.outcome for result in row.steps] for row in done}


@pytest.fixture
def hosts(tmp_path: Path) -> FakeHosts:
    return FakeHosts(tmp_path)


@pytest.mark.parametrize("failing", ["breaks_the_site", "loses_a_write", "crashes"])
def test_steps_after_a_failure_run_on_fresh_hosts(hosts: FakeHosts, failing: str) -> None:
    outcomes = hosts.run(dns=["passes", failing, "passes_too", "skips"])

    assert outcomes == {"dns": [Outcome.PASSED, Outcome.FAILED, Outcome.PASSED, Outcome.SKIPPED]}
    assert hosts.started == ["dns", "dns"]


def test_failed_installation_ends_only_its_own_scenario(hosts: FakeHosts) -> None:
    outcomes = hosts.run(dns=["needs_installation", "passes"], growth=["passes"])

    assert outcomes == {"dns": [Outcome.NOT_INSTALLED, Outcome.NOT_RUN], "growth": [Outcome.PASSED]}
    assert hosts.started == ["dns", "growth"]


def test_hosts_that_do_not_boot_are_tried_once_per_scenario(hosts: FakeHosts) -> None:
    hosts.code = "raise SystemExit(1)"

    outcomes = hosts.run(jobs=2, dns=["passes", "passes_too"], growth=["passes"])

    assert outcomes["dns"] == [Outcome.NOT_INSTALLED, Outcome.NOT_RUN]
    assert outcomes["growth"] == [Outcome.NOT_INSTALLED]
    assert sorted(hosts.started) == ["dns", "growth"]


def test_error_after_the_last_step_is_a_failure(hosts: FakeHosts) -> None:
    hosts.code = RUN_PYTEST.replace("sys.exit(", "sys.exit(1 + ")

    assert hosts.run(dns=["passes"]) == {"dns": [Outcome.FAILED]}


def test_signal_ends_the_run(tmp_path: Path) -> None:
    def start(scenario: str, steps: list[str], logs: Path) -> subprocess.Popen:
        process = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
        runner.stop(signal.SIGTERM)
        return process

    runner = Runner(start, tmp_path)

    dns, growth = runner.run({"dns": ["first", "second"], "growth": ["third"]})

    assert [result.outcome for result in dns.steps] == [Outcome.INTERRUPTED, Outcome.NOT_RUN]
    assert [result.outcome for result in growth.steps] == [Outcome.NOT_RUN]
    assert not dns.has_passed


def test_summary_has_all_results_and_a_command_for_each_failure() -> None:
    logs = Path("/logs")
    balancer = [
        Result("a.py::test_first", Outcome.PASSED, 61),
        Result("a.py::test_second[name]", Outcome.FAILED, 5, logs),
    ]
    brief = [
        Result("b.py::test_third", Outcome.NOT_INSTALLED, 9, logs),
        Result("b.py::test_fourth", Outcome.NOT_RUN),
    ]

    summary = results.summarize(
        [ScenarioResult("balancer", balancer, 70), ScenarioResult("brief", brief, 10)]
    )

    table, *failures = summary.split("\n\n")
    assert [" ".join(line.split()) for line in table.splitlines()] == [
        "FAILED 1:10 balancer",
        "passed 1:01 a.py::test_first",
        "FAILED 0:05 a.py::test_second[name]",
        "FAILED 0:10 brief",
        "INSTALLATION FAILED 0:09 b.py::test_third",
        "not run 0:00 b.py::test_fourth",
    ]
    assert all("/logs" in failure for failure in failures)
    commands = [line.partition("run: ")[2] for line in summary.splitlines() if "run: " in line]
    assert [shlex.split(command) for command in commands] == [
        ["make", "test-hosts", "ARGS=--scenario=balancer -k 'test_second[name]'"],
        ["make", "test-hosts", "ARGS=--brief -k test_third"],
        ["make", "test-hosts", "ARGS=--brief"],
    ]
