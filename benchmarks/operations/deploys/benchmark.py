"""Compare the oldest supported release with the current code: a one-line deploy, and a cutover.

    sudo --preserve-env=PATH .venv/bin/python -m benchmarks deploys

All deploys go to the same three hosts of `make test-hosts`, with the same settings. The output of
each deploy is saved in artifacts/logs, with the time of each line.

To measure a change to a template in your own project, pass --project and --template. The project
must run on Python 3.15, list its packages in requirements.txt, and not use raftdjango yet. The
hosts cannot reach the internet, so also pass the project's packages with --wheels.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from statistics import median

from benchmarks.common.tables import comparison, figure
from benchmarks.operations.deploys.counting import COUNTING_SETTING, Figures, measure_deploy
from benchmarks.operations.deploys.sites import MeasuredSite, OwnProject, Sample
from tests import LOGS
from tests.system.hosts import image, sandbox
from tests.system.hosts.lab import Lab


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--project", type=Path, help="a project's directory (default: a sample)")
    parser.add_argument("--wheels", type=Path, help="a directory with the project's packages")
    parser.add_argument("--template", help="the project's template to change")
    parser.add_argument("--page", default="/", help="the project's page that the clients request")
    parser.add_argument(
        "--env", action="append", default=[], metavar="NAME=VALUE", help="a variable to set"
    )
    parser.add_argument("--rounds", type=int, default=3, help="the number of one-line deploys")


def measure_release(site: MeasuredSite, rounds: int) -> dict[str, str]:
    results: list[Figures] = []
    for _ in range(rounds):
        site.change_one_line()
        results.append(measure_deploy(site))
    column = {f"One line: {name}": median(item[name] for item in results) for name in results[0]}
    if isinstance(site, Sample):
        site.add_required_field()
        column |= {f"Cutover: {name}": value for name, value in measure_deploy(site).items()}
    return {label: figure(value) for label, value in column.items()}


def measure(site: MeasuredSite, rounds: int) -> dict[str, dict[str, str]]:
    site.install_earlier_release(COUNTING_SETTING)
    earlier = measure_release(site, rounds)
    site.upgrade()
    return {site.release: earlier, "current": measure_release(site, rounds)}


def main(options: argparse.Namespace) -> None:
    if options.project and not options.template:
        sys.exit("--project requires --template.")
    if not sandbox.is_inside():
        image.download(image.DEBIAN_13)
        sys.exit(sandbox.run([sys.executable, "-m", "benchmarks", *sys.argv[1:]]))
    os.umask(0o022)
    LOGS.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix="deploys-", dir=LOGS))
    with closing(Lab(logs)) as lab:
        site = OwnProject(lab, options) if options.project else Sample(lab)
        with closing(site):
            print(comparison("Deploy", measure(site, options.rounds)))
