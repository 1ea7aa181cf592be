"""Runs HTTP clients against a REST API on three machines that differ, with faults."""

from __future__ import annotations

import argparse
import random
import shutil
import sys
import tempfile
from pathlib import Path

from tests.system.workloads.api.client import PROTOCOLS
from tests.system.workloads.api.runner import FAULTS, Plan, Run
from tests.system.workloads.api.site import DIFFERENCES, Site


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m tests.system.workloads api", description=__doc__)
    parser.add_argument("--protocols", nargs="+", choices=PROTOCOLS, default=PROTOCOLS)
    parser.add_argument(
        "--differences",
        nargs="+",
        choices=[*DIFFERENCES, "none"],
        default=DIFFERENCES,
        help="one for each machine, starting with the followers",
    )
    parser.add_argument("--faults", nargs="+", choices=[*FAULTS, "none"], default=FAULTS)
    parser.add_argument("--seconds", type=float, default=20, help="before the first fault")
    parser.add_argument("--clients", type=int, default=2, help="of each flow")
    parser.add_argument("--no-watchers", action="store_true", help="run only the flows")
    parser.add_argument("--consistency", help="DEFAULT_CONSISTENCY; the run fails with 'local'")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    options = parser.parse_args(arguments)
    plan = Plan(
        seed=options.seed,
        protocols=options.protocols,
        differences=[name for name in options.differences if name != "none"],
        faults=[name for name in options.faults if name != "none"],
        seconds=options.seconds,
        clients=options.clients,
        consistency=options.consistency,
        has_watchers=not options.no_watchers,
    )
    directory = Path(tempfile.mkdtemp(prefix="workloads-"))
    sys.stdout.write(f"seed {plan.seed}, in {directory}\n")
    sys.stdout.flush()
    with Site(directory) as site:
        site.begin()
        report = Run(site, plan).complete()
    sys.stdout.write(f"{report}\n")
    if not report.wrong:
        shutil.rmtree(directory)
    return int(report.wrong)
