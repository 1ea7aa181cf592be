"""The program that runs in a sandbox. It boots the hosts, for some steps or for a person."""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import os
import shlex
import signal
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest
from django.conf import settings

from tests import ROOT
from tests.system.hosts import bucket, power, sandbox, scenarios
from tests.system.hosts.deployment import BalancedSite, DnsSite
from tests.system.hosts.earlier_sites import EarlierShop, LegacySite, SingleServerSite, UpgradedSite
from tests.system.hosts.growing_shop import GrowingShop
from tests.system.hosts.host import QUICK_SERVER, SMALL_SERVER, Server
from tests.system.hosts.lab import Lab
from tests.system.hosts.plugin import SitePlugin
from tests.system.hosts.procedures import ManualSite
from tests.system.hosts.quiet_shop import QuietShop
from tests.system.hosts.results import Recorder
from tests.system.hosts.shop import ShopSite

SITES = {
    scenarios.BRIEF: DnsSite,
    "dns": DnsSite,
    "balancer": BalancedSite,
    "migrations": ShopSite,
    "growth": GrowingShop,
    "commands": QuietShop,
    "procedures": ManualSite,
    "upgrade": UpgradedSite,
    "single": SingleServerSite,
    "round-trip": EarlierShop,
    "takeover": LegacySite,
}
PYTEST_OPTIONS = [f"--rootdir={ROOT}", "-p", "no:randomly"]


def choose_server(scenario: str | None) -> Server:
    return QUICK_SERVER if scenario == scenarios.BRIEF else SMALL_SERVER


def parse_arguments() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--logs", type=Path, required=True)
    parser.add_argument("--scenario", choices=list(SITES))
    parser.add_argument("--shell", action="store_true")
    parser.add_argument("--keep", action="store_true")
    return parser.parse_known_args()


def run_steps(options: argparse.Namespace, pytest_arguments: list[str]) -> int:
    site_class = SITES[options.scenario]
    server = choose_server(options.scenario)
    with closing(Lab(options.logs, site_class.health_path, server)) as lab:
        print(lab.describe())
        # After a failure, the runner continues on fresh hosts.
        arguments = [*PYTEST_OPTIONS, "--exitfirst", "--verbose", "--tb=short", "--timeout=1800"]
        with closing(site_class(lab)) as site:
            plugins = [SitePlugin(site), Recorder(options.logs)]
            status = pytest.main([*arguments, *pytest_arguments], plugins=plugins)
        if options.keep:
            offer_power_switch(lab)
            wait_for_ctrl_c()
        return status


def serve_person(options: argparse.Namespace) -> int:
    settings.configure()  # The client that creates the bucket reads Django's settings.
    with closing(Lab(options.logs)) as lab, closing(bucket.launch_server()) as server:
        server.make_bucket()
        print(lab.describe())
        offer_power_switch(lab)
        print(f"Add this line to a new site's production settings:\n    {lab.caddy_setting}")
        print("To keep the backups in the S3 server, use this option and these variables:")
        print(f"    --backups {shlex.quote(bucket.url(server))}")
        for name, value in bucket.VARIABLES.items():
            print(f"    export {name}={shlex.quote(value)}")
        if options.shell:
            return subprocess.run([lab.laptop.shell]).returncode
        wait_for_ctrl_c()
        return 0


def offer_power_switch(lab: Lab) -> None:
    power.install_command(lab.hosts)
    print("To switch a host, run `power off n2` or `power on n2` on the laptop, or run:")
    print(f"    {sandbox.enter_command()} {lab.laptop.shell} -c 'power off n2'")


def wait_for_ctrl_c() -> None:
    print("The hosts stay up until you press Ctrl-C or terminate this process.")
    with suppress(KeyboardInterrupt):
        signal.pause()


def main() -> int:
    options, pytest_arguments = parse_arguments()
    os.umask(0o022)
    # A shell starts background jobs with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    return run_steps(options, pytest_arguments) if options.scenario else serve_person(options)


if __name__ == "__main__":
    sys.exit(main())
