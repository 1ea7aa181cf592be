"""Test `raftdjango deploy` on Debian hosts with real systemd, or boot empty hosts to use by hand."""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import closing, suppress
from datetime import datetime
from pathlib import Path

import pytest

from tests import LOGS, ROOT
from tests.support import needs
from tests.support.harness import releases
from tests.system.hosts import image, sandbox, scenarios
from tests.system.hosts.deployment import (
    RELEASE_WITHOUT_PROXY,
    BalancedSite,
    DnsSite,
    EarlierSite,
    Site,
)
from tests.system.hosts.growing_shop import GrowingShop
from tests.system.hosts.host import QUICK_SERVER, SMALL_SERVER, Server
from tests.system.hosts.lab import Lab
from tests.system.hosts.plugin import SitePlugin
from tests.system.hosts.procedures import ManualSite
from tests.system.hosts.quiet_shop import QuietShop
from tests.system.hosts.services import WRITABLE_PATH
from tests.system.hosts.shop import ShopSite

PROGRAMS = [
    "chromium",
    "debootstrap",
    "git",
    "haproxy",
    "ip",
    "mkfs.ext4",
    "pebble",
    "python3.14",
    "ssh",
    "weed",
    needs.CURRENT_CADDY,
]
SITES = {
    "dns": DnsSite,
    "balancer": BalancedSite,
    "migrations": ShopSite,
    "growth": GrowingShop,
    "commands": QuietShop,
    "procedures": ManualSite,
}
ALL_SCENARIOS = [
    *(f"--scenario={name}" for name in SITES),
    *(f"--upgrade={release}" for release in releases.SUPPORTED),
]


def parse_arguments() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(
        prog="python -m tests.system.hosts",
        description=__doc__,
        epilog="Other options, such as -k EXPRESSION, are passed to pytest.",
        allow_abbrev=False,
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--brief", action="store_true", help="run only the tests that CI runs")
    mode.add_argument("--scenario", choices=list(SITES), help="run only this scenario")
    mode.add_argument(
        "--upgrade", choices=releases.SUPPORTED, help="start with an earlier release's site"
    )
    mode.add_argument("--shell", action="store_true", help="open a shell instead of running tests")
    mode.add_argument("--up", action="store_true", help="only boot the hosts, and wait for Ctrl-C")
    parser.add_argument("--keep", action="store_true", help="wait for Ctrl-C after the tests")
    return parser.parse_known_args()


def choose_server(options: argparse.Namespace) -> Server:
    return QUICK_SERVER if options.brief else SMALL_SERVER


def start_sandboxes(options: argparse.Namespace) -> int:
    """Download what is missing, and run this program again in a sandbox for each scenario."""
    if os.geteuid():
        sys.exit("The test hosts need root. Run this command with `sudo --preserve-env=PATH`.")
    if missing := [program for program in PROGRAMS if not needs.which(program)]:
        sys.exit(f"The test hosts need more programs. Run: {needs.advice(missing)[0]}")
    image.download(choose_server(options).debian)
    command = [sys.executable, "-u", "-m", "tests.system.hosts", *sys.argv[1:]]
    if any([options.brief, options.scenario, options.upgrade, options.shell, options.up]):
        return sandbox.run(command)
    return run_all_scenarios(command)


def run_all_scenarios(command: list[str]) -> int:
    result = pytest.ExitCode.NO_TESTS_COLLECTED
    for option in ALL_SCENARIOS:
        status = sandbox.run([*command, option])
        if status == pytest.ExitCode.OK:
            result = status
        elif status != pytest.ExitCode.NO_TESTS_COLLECTED:  # -k may match only other scenarios.
            return status
    return result


def choose_scenario(lab: Lab, options: argparse.Namespace) -> tuple[Site, list[str]]:
    """Return the site, and the arguments with which pytest selects the steps."""
    if options.brief:
        return DnsSite(lab), [*scenarios.files("dns"), "-k", scenarios.BRIEF]
    if options.upgrade:
        scenario = "takeover" if options.upgrade == RELEASE_WITHOUT_PROXY else "upgrade"
        return EarlierSite(lab, options.upgrade), scenarios.files(scenario)
    return SITES[options.scenario](lab), scenarios.files(options.scenario)


def run_in_sandbox(options: argparse.Namespace, pytest_options: list[str]) -> int:
    os.umask(0o022)
    # A shell starts background jobs with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    LOGS.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix=f"hosts-{datetime.now():%H%M%S}-", dir=LOGS))
    logs.chmod(0o755)
    # The load balancer of a site without a proxy knows only the ordinary health URL.
    health_path = "/raft/health" if options.upgrade == RELEASE_WITHOUT_PROXY else WRITABLE_PATH
    with closing(Lab(logs, health_path, choose_server(options))) as lab:
        print(lab.describe())
        if options.shell or options.up:
            print(f"Add this line to a new site's production settings:\n    {lab.caddy_setting}")
        if options.shell:
            return subprocess.run([lab.laptop.shell]).returncode
        status = 0
        if not options.up:
            site, arguments = choose_scenario(lab, options)
            # The tests share one site, so they run in order and stop at the first failure.
            arguments += [f"--rootdir={ROOT}", "-p", "no:randomly", "--exitfirst"]
            arguments += ["--verbose", "--durations=0", "--tb=short", "--timeout=1800"]
            with closing(site):
                status = pytest.main([*arguments, *pytest_options], plugins=[SitePlugin(site)])
        if options.up or options.keep:
            print("The hosts stay up until you press Ctrl-C or terminate this process.")
            with suppress(KeyboardInterrupt):
                signal.pause()
        return status


def main() -> int:
    options, pytest_options = parse_arguments()
    if sandbox.is_inside():
        return run_in_sandbox(options, pytest_options)
    return start_sandboxes(options)


if __name__ == "__main__":
    sys.exit(main())
