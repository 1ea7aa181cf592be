"""Test `raftdjango deploy` on Debian hosts with real systemd, or boot empty hosts to use by hand."""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import io
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

from tests import LOGS
from tests.support import needs
from tests.system.hosts import image, results, sandbox, scenarios
from tests.system.hosts.runner import Runner, create_log_directory
from tests.system.hosts.sandboxed import PYTEST_OPTIONS, choose_server

PROGRAMS = [
    "chromium",
    "git",
    "haproxy",
    "ip",
    "mkfs.ext4",
    "mmdebstrap",
    "pebble",
    "python3.15",
    "sqlite3",
    "ssh",
    "weed",
    needs.CURRENT_CADDY,
]
SANDBOXED = [sys.executable, "-u", "-m", "tests.system.hosts.sandboxed"]


def parse_arguments() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(
        prog="python -m tests.system.hosts",
        description=__doc__,
        epilog="Other options, such as -k EXPRESSION, are passed to pytest.",
        allow_abbrev=False,
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--brief", action="store_true", help="run only the steps that CI runs")
    mode.add_argument(
        "--scenario",
        action="append",
        choices=list(scenarios.SCENARIOS),
        help="run only this scenario (can be repeated)",
    )
    mode.add_argument("--shell", action="store_true", help="open a shell instead of running tests")
    mode.add_argument("--up", action="store_true", help="only boot the hosts, and wait for Ctrl-C")
    parser.add_argument("--collect-only", action="store_true", help="only list the selected steps")
    parser.add_argument("--jobs", type=int, default=1, help="run this many scenarios at a time")
    parser.add_argument(
        "--keep", action="store_true", help="wait for Ctrl-C after a scenario or a failed step"
    )
    options, pytest_options = parser.parse_known_args()
    if options.jobs < 1:
        parser.error("--jobs must be at least 1.")
    if options.keep and options.jobs > 1:
        parser.error("--keep cannot be combined with --jobs.")
    return options, pytest_options


class Collector:
    """A pytest plugin that notes which steps the options select."""

    def __init__(self) -> None:
        self.steps: list[str] = []

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self.steps = [results.step_name(item.nodeid) for item in session.items]


def make_plan(options: argparse.Namespace, pytest_options: list[str]) -> dict[str, list[str]]:
    """Return the selected steps of each scenario that has any."""
    collector = Collector()
    files = map(str, sorted(scenarios.STEPS.glob("[a-z]*.py")))
    # Loading the tests' Django settings changes variables, which the sandboxes must not inherit.
    with mock.patch.dict(os.environ), redirect_stdout(io.StringIO()) as output:
        arguments = [*PYTEST_OPTIONS, "--collect-only", *files, *pytest_options]
        status = pytest.main(arguments, plugins=[collector])
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        sys.exit(f"{output.getvalue()}The steps could not be collected.")
    names = [scenarios.BRIEF] if options.brief else options.scenario or scenarios.SCENARIOS
    plan = {name: scenarios.select(name, collector.steps) for name in names}
    return {name: steps for name, steps in plan.items() if steps}


def prepare(scenario: str | None) -> None:
    """Check this computer, and download what is missing while the internet is reachable."""
    if os.geteuid():
        sys.exit("The test hosts need root. Run this command with `sudo --preserve-env=PATH`.")
    if missing := [program for program in PROGRAMS if not needs.which(program)]:
        sys.exit(f"The test hosts need more programs. Run: {needs.advice(missing)[0]}")
    image.download(choose_server(scenario).debian)


@contextmanager
def start_hosts(
    options: argparse.Namespace, pytest_options: list[str], name: str, steps: list[str], logs: Path
) -> Iterator[subprocess.Popen]:
    command = [*SANDBOXED, f"--logs={logs}", f"--scenario={name}"]
    if options.keep:
        command.append("--keep")
    command += [*(f"{scenarios.STEPS}/{step}" for step in steps), *pytest_options]
    with ExitStack() as stack:
        output = None
        if options.jobs > 1:
            output = stack.enter_context((logs / "output.log").open("w"))
        yield stack.enter_context(sandbox.start(command, output))


def run_scenarios(options: argparse.Namespace, pytest_options: list[str]) -> int:
    plan = make_plan(options, pytest_options)
    if not plan:
        print("No step matches the options. To list the steps, pass only --collect-only.")
        return pytest.ExitCode.NO_TESTS_COLLECTED
    if options.collect_only:
        for name, steps in plan.items():
            print(name, *steps, sep="\n  ")
        return pytest.ExitCode.OK
    prepare(next(iter(plan)))
    runner = Runner(partial(start_hosts, options, pytest_options), LOGS)
    signal.signal(signal.SIGINT, runner.stop)
    signal.signal(signal.SIGTERM, runner.stop)
    done = runner.run(plan, options.jobs)
    print(f"\n{results.summarize(done)}")
    has_passed = all(scenario.has_passed for scenario in done)
    return pytest.ExitCode.OK if has_passed else pytest.ExitCode.TESTS_FAILED


def main() -> int:
    options, pytest_options = parse_arguments()
    if not (options.shell or options.up):
        return run_scenarios(options, pytest_options)
    prepare(None)
    command = [*SANDBOXED, f"--logs={create_log_directory(LOGS, 'manual')}"]
    return sandbox.run([*command, "--shell"] if options.shell else command)


if __name__ == "__main__":
    sys.exit(main())
