"""Time the deploy of a one-line change with release 0.5 and with the current code, and a cutover.

    sudo --preserve-env=PATH .venv/bin/python -m benchmarks deploys

All deploys go to the same three hosts of `make test-hosts`, behind HAProxy, with the same settings.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

from tests import LOGS
from tests.system.hosts import image, sandbox
from tests.system.hosts.deployment import EarlierSite
from tests.system.hosts.lab import Lab

EARLIER_RELEASE = "0.5"


def time_deploy(site: EarlierSite, label: str) -> None:
    site.commit_new_version()
    started_at = time.monotonic()
    result = site.checkout.deploy()
    duration_s = time.monotonic() - started_at
    assert result.status == 0, result.output
    site.clients.assert_no_failures()
    held = re.findall(r"Requests were held.*", result.output)
    print(f"{label}: {duration_s:.0f} seconds.", *held, flush=True)
    site.wait_until_healthy()


def measure(site: EarlierSite) -> None:
    checkout = site.checkout
    site.install()
    checkout.run("git restore --source=earlier .")
    checkout.append("mysite/production.py", 'RAFTDJANGO["DEPLOY"].pop("DRAIN_S", None)')
    checkout.raftdjango = checkout.laptop.home / EARLIER_RELEASE
    time_deploy(site, f"One line, release {EARLIER_RELEASE}")

    checkout.raftdjango = None
    checkout.run("git restore --source=earlier~ requirements.txt")
    checkout.append("requirements.txt", "whitenoise")
    checkout.append("mysite/production.py", 'RAFTDJANGO["DEPLOY"]["READMIT_S"] = 5')
    time_deploy(site, "The upgrade")
    time_deploy(site, "One line")

    checkout.append("notes/models.py", "    is_pinned = models.BooleanField(default=False)")
    checkout.run("python manage.py makemigrations notes")
    time_deploy(site, "A new required field")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """This benchmark has no options."""


def main(options: argparse.Namespace) -> None:
    if not sandbox.is_inside():
        image.download(image.DEBIAN_13)
        sys.exit(sandbox.run([sys.executable, "-m", "benchmarks", "deploys"]))
    os.umask(0o022)
    LOGS.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix="deploys-", dir=LOGS))
    with (
        closing(Lab(logs, "/raft/health")) as lab,
        closing(EarlierSite(lab, EARLIER_RELEASE)) as site,
    ):
        measure(site)
