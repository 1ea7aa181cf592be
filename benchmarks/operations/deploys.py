"""Compare the oldest supported release with the current code: a one-line deploy, and a cutover.

    sudo --preserve-env=PATH .venv/bin/python -m benchmarks deploys

All deploys go to the same three hosts of `make test-hosts`, behind HAProxy, with the same settings.
The output of each deploy is saved in artifacts/logs, with the time of each line.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from benchmarks.common.tables import comparison
from tests import LOGS
from tests.system.hosts import image, sandbox
from tests.system.hosts.earlier_sites import UpgradedSite
from tests.system.hosts.lab import Lab
from tests.system.hosts.plugin import reported_hold_s, slowest_request_s


def measure_deploy(site: UpgradedSite, label: str) -> dict[str, str]:
    site.commit_new_version()
    term = site.status()["term"]
    site.deploy()
    site.clients.assert_no_failures()
    site.assert_no_write_is_lost()
    command = site.checkout.commands[-1]
    figures = {
        "time (s)": f"{command.duration_s:.0f}",
        "elections": str(site.status()["term"] - term),
        "slowest request (s)": f"{slowest_request_s(command, site.clients):.1f}",
    }
    if held_s := reported_hold_s(command):
        figures["reported hold (s)"] = f"{held_s:.1f}"
    print(f"{label}: {figures}, in {command.log}", flush=True)
    return {f"{label}: {name}": value for name, value in figures.items()}


def measure_release(site: UpgradedSite) -> dict[str, str]:
    figures = measure_deploy(site, "One line")
    field = f"    flag_{site.version} = models.BooleanField(default=False)"
    site.checkout.append("notes/models.py", field)
    site.checkout.run("python manage.py makemigrations notes")
    return figures | measure_deploy(site, "Cutover")


def measure(site: UpgradedSite) -> dict[str, dict[str, str]]:
    site.install()
    site.use_raftdjango(site.release)
    earlier = measure_release(site)

    site.use_raftdjango(None)
    measure_deploy(site, "Upgrade")
    return {site.release: earlier, "current": measure_release(site)}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """This benchmark has no options."""


def main(options: argparse.Namespace) -> None:
    if not sandbox.is_inside():
        image.download(image.DEBIAN_13)
        sys.exit(sandbox.run([sys.executable, "-m", "benchmarks", "deploys"]))
    os.umask(0o022)
    LOGS.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix="deploys-", dir=LOGS))
    with closing(Lab(logs)) as lab, closing(UpgradedSite(lab)) as site:
        print(comparison("Deploy", measure(site)))
