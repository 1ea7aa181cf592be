"""Test `raftctl deploy` on Debian hosts with real systemd, or boot empty hosts to use by hand."""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import datetime
from pathlib import Path

import pytest

from tests import ROOT
from tests.support import needs
from tests.support.timing import LOGS
from tests.system.hosts import image, sandbox
from tests.system.hosts.lab import LAB_KEY, Lab

PROGRAMS = ["debootstrap", "git", "haproxy", "ip", "ssh"]
SCENARIO = Path(__file__).with_name("scenario.py")
BRIEF = "dry_run or first_install or repeated_deploy or migration or reboot_of_the_leader"
UPGRADE = "path_of_live_data or databases_are"


class LabPlugin:
    """Provide the running lab to the tests."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab

    def pytest_addoption(self, parser: pytest.Parser) -> None:
        parser.addoption("--installed-release")

    def pytest_configure(self, config: pytest.Config) -> None:
        config.stash[LAB_KEY] = self._lab


def parse_arguments() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(
        prog="python -m tests.system.hosts",
        description=__doc__,
        epilog="Other options, such as -k EXPRESSION, are passed to pytest.",
        allow_abbrev=False,
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--brief", action="store_true", help="run only the tests that CI runs")
    mode.add_argument("--upgrade", metavar="RELEASE", help="start with an earlier release's site")
    mode.add_argument("--shell", action="store_true", help="open a shell instead of running tests")
    mode.add_argument("--up", action="store_true", help="only boot the hosts, and wait for Ctrl-C")
    parser.add_argument("--keep", action="store_true", help="wait for Ctrl-C after the tests")
    return parser.parse_known_args()


def start_sandbox() -> int:
    """Download what is missing, and run this program again inside a sandbox."""
    if os.geteuid():
        sys.exit("The test hosts need root. Run this command with `sudo --preserve-env=PATH`.")
    if missing := [program for program in PROGRAMS if not needs.which(program)]:
        sys.exit(f"The test hosts need more programs. Run: {needs.advice(missing)[0]}")
    with ThreadPoolExecutor() as pool:
        for download in [pool.submit(image.debian), pool.submit(image.wheelhouse)]:
            download.result()
    return sandbox.run([sys.executable, "-u", "-m", "tests.system.hosts", *sys.argv[1:]])


def run_in_sandbox(options: argparse.Namespace, pytest_options: list[str]) -> int:
    os.umask(0o022)
    # A shell starts background jobs with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    LOGS.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix=f"hosts-{datetime.now():%H%M%S}-", dir=LOGS))
    logs.chmod(0o755)
    with closing(Lab(logs)) as lab:
        print(lab.describe())
        if options.shell:
            return subprocess.run([lab.laptop.shell]).returncode
        status = 0
        if not options.up:
            # The tests share one site, so they run in order and stop at the first failure.
            arguments = [str(SCENARIO), f"--rootdir={ROOT}", "-p", "no:randomly", "--exitfirst"]
            arguments += ["--verbose", "--durations=0", "--tb=short", "--timeout=1800"]
            if options.brief:
                arguments += ["-k", BRIEF]
            if options.upgrade:
                arguments += ["-k", UPGRADE, f"--installed-release={options.upgrade}"]
            status = pytest.main([*arguments, *pytest_options], plugins=[LabPlugin(lab)])
        if options.up or options.keep:
            print("The hosts stay up until you press Ctrl-C or terminate this process.")
            with suppress(KeyboardInterrupt):
                signal.pause()
        return status


def main() -> int:
    options, pytest_options = parse_arguments()
    if sandbox.is_inside():
        return run_in_sandbox(options, pytest_options)
    return start_sandbox()


if __name__ == "__main__":
    sys.exit(main())
