"""Measure a machine's memory, CPU time and disk writes.

    sudo --preserve-env=PATH .venv/bin/python -m benchmarks machine

The benchmark sets up a project with `init`, and deploys it twice to three empty hosts of
`make test-hosts`. The hosts report 900 MiB of memory, but may use more, so no peak is cut off.
Each of the --releases gets its own hosts. They are all measured during the same minutes, because a
computer's speed drifts.

To measure your own project, pass --project. The project must use Celery and Python 3.15, list its
packages in pyproject.toml, answer at /, and not use raftdjango yet. The hosts cannot reach the
internet, so also pass the project's packages with --wheels.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import mean

from benchmarks.common.headers import NAVIGATION
from benchmarks.common.tables import comparison, figure
from benchmarks.operations.machine.usage import Figures, measure_idle
from tests import LOGS
from tests.support.harness.releases import COMMITS
from tests.system.hosts import image, sandbox, shop
from tests.system.hosts.checkout import Checkout
from tests.system.hosts.clients import TIMEOUT_S, URL, new_session
from tests.system.hosts.lab import Lab

CURRENT = "current"
RELEASES = [*list(COMMITS)[-2:], CURRENT]
LIMIT_MB = 4000
WARM_UP_REQUESTS = 100
SETTLE_S = 30
"""Long enough for the deploy's login sessions to end, and for all services to finish starting."""
DEPLOYED = "deployed"
"""A sandbox creates this file among its logs when its site is idle."""
MEASURE = "measure"
"""The sandboxes wait for this file, so that no release is measured while another is deployed."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--project", type=Path, help="a project's directory (default: a sample)")
    parser.add_argument("--wheels", type=Path, help="a directory with the project's packages")
    parser.add_argument(
        "--env", action="append", default=[], metavar="NAME=VALUE", help="a variable to set"
    )
    parser.add_argument(
        "--events", action="store_true", help="let the sample's workers send Celery's events"
    )
    parser.add_argument("--seconds", type=float, default=120, help="how long the site stays idle")
    parser.add_argument("--releases", nargs="+", choices=RELEASES, default=[CURRENT])
    parser.add_argument("--logs", type=Path, help=argparse.SUPPRESS)


def create_project(checkout: Checkout, options: argparse.Namespace) -> dict[str, str]:
    """Put the project on the laptop, and return its environment variables."""
    if not options.project:
        shop.create_project(checkout)
        # The sample sends a task every few seconds, so it would never be idle.
        checkout.append("config/settings/base.py", "CELERY_BEAT_SCHEDULE = {}")
        if not options.events:
            checkout.append("config/settings/base.py", "CELERY_WORKER_SEND_TASK_EVENTS = False")
        return shop.VARIABLES
    # The lock file has URLs that the hosts cannot reach.
    ignore = shutil.ignore_patterns(".git", ".venv", "__pycache__", "uv.lock")
    shutil.copytree(options.project, checkout.directory, ignore=ignore)
    variables = dict(assignment.split("=", 1) for assignment in options.env)
    shop.create_environment(checkout, variables)
    return variables


def deploy(lab: Lab, checkout: Checkout, *options: str) -> list[float]:
    """Deploy, warm up the web processes, and return each host's peak memory."""
    for host in lab.hosts:
        host.memory.take_peak_mb()
    result = checkout.deploy(*options)
    assert result.status == 0, result.output
    for host in lab.hosts:
        for _ in range(WARM_UP_REQUESTS):
            with new_session(host.address) as session:
                session.get(URL, headers=NAVIGATION, timeout=TIMEOUT_S).raise_for_status()
    return [host.memory.take_peak_mb() for host in lab.hosts]


def measure(lab: Lab, release: str, options: argparse.Namespace) -> list[Figures]:
    for host in lab.hosts:
        host.memory.set_limit(LIMIT_MB)
    lab.name_server.set_records([host.address for host in lab.hosts])
    if options.wheels:
        lab.add_to_mirror(options.wheels)
    checkout = Checkout(lab.laptop, lab.logs)
    variables = create_project(checkout, options)
    wheel = lab.wheel
    if release != CURRENT:
        wheel = image.build_earlier_wheel(release, lab.laptop.home / release)
    shop.run_init(checkout, wheel, lab.caddy_setting)

    first_peaks = deploy(lab, checkout, *(f"--env={name}" for name in variables))
    checkout.append(checkout.settings_file, "VERSION = 2")
    checkout.commit("Change one line")
    later_peaks = deploy(lab, checkout)
    (lab.logs / DEPLOYED).touch()
    wait_for_file(lab.logs / MEASURE)
    results = measure_idle(lab.hosts, options.seconds)
    for figures, first_mb, later_mb in zip(results, first_peaks, later_peaks, strict=True):
        figures["Peak memory during the first deploy (MiB)"] = first_mb
        figures["Peak memory during a later deploy (MiB)"] = later_mb
    return results


def compare(releases: list[str]) -> dict[str, dict[str, str]]:
    """Deploy each release to its own hosts, and measure them all at once. Return their columns."""
    LOGS.mkdir(parents=True, exist_ok=True)
    runs = {}
    with ExitStack() as stack:
        for release in releases:
            logs = Path(tempfile.mkdtemp(prefix=f"machine-{release}-", dir=LOGS))
            arguments = [*sys.argv[1:], f"--releases={release}", f"--logs={logs}"]
            command = [sys.executable, "-m", "benchmarks", *arguments]
            process = stack.enter_context(sandbox.start(command))
            stack.callback(process.wait)
            stack.callback(process.kill)
            runs[release] = (logs, process)
            wait_for_file(logs / DEPLOYED, process)
        time.sleep(SETTLE_S)
        for logs, _ in runs.values():
            (logs / MEASURE).touch()
        for _, process in runs.values():
            if status := process.wait():
                sys.exit(status)
    return {release: read_column(logs) for release, (logs, _) in runs.items()}


def wait_for_file(path: Path, sandbox_process: subprocess.Popen | None = None) -> None:
    while not path.exists():
        if sandbox_process and sandbox_process.poll() is not None:
            sys.exit(f"The deploy has failed. Its logs are in {path.parent}.")
        time.sleep(1)


def read_column(logs: Path) -> dict[str, str]:
    results = json.loads((logs / "figures.json").read_text())
    rows = {label: [figures[label] for figures in results] for label in results[0]}
    return {label: f"{figure(mean(row))} ({figure(max(row))})" for label, row in rows.items()}


def main(options: argparse.Namespace) -> None:
    if sandbox.is_inside():
        os.umask(0o022)
        with closing(Lab(options.logs)) as lab:
            results = measure(lab, options.releases[0], options)
        (options.logs / "figures.json").write_text(json.dumps(results, indent=2))
    else:
        image.download(image.DEBIAN_13)
        print(comparison("Mean of the machines (highest)", compare(options.releases)))
