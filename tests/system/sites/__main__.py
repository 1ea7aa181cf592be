"""Run real applications both on stock SQLite and on three nodes.

Usage: `python -m tests.system.sites [brief]`
"""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

from tests.support.harness import ROOT
from tests.system.sites.images import image_outlasts_its_machine
from tests.system.sites.packages import installed
from tests.system.sites.pages import Pages
from tests.system.sites.pretix import sale
from tests.system.sites.rounds import Outcome, Round, faults, play
from tests.system.sites.servers import OneFile, ThreeNodes
from tests.system.sites.shop import Shop
from tests.system.sites.trees import Trees
from tests.system.sites.user import USERS

SITES = {"wagtail": Pages, "mptt": Trees, "oscar": Shop}
# Rounds are grouped by their settings, because changing settings restarts the web servers.
ALL = [
    Round(site, atomic_requests, mode, killed)
    for atomic_requests in (True, False)
    for mode in ("IMMEDIATE", "")
    for killed in ("", "raftnode", "machine")
    for site in SITES.values()
    if atomic_requests or site is not Shop
]
BRIEF = [
    Round(Pages, True, "IMMEDIATE"),
    Round(Shop, True, "IMMEDIATE"),
    Round(Shop, True, "IMMEDIATE", "machine"),
    Round(Pages, False, ""),
    Round(Trees, False, ""),
]
ROW = "{:12} {:16} {:10} {:9} {:>22} {:>22} {:>8}"


def main() -> int:
    """Run the rounds that are selected on the command line, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.system.sites", description=__doc__)
    parser.add_argument("form", nargs="?", choices=["all", "brief"], default="all")
    parser.add_argument("--site", choices=[*SITES, "pretix"], help="only this application")
    parser.add_argument("--visits", type=int, default=3, help="of each user in each round")
    arguments = parser.parse_args()
    rounds = BRIEF if arguments.form == "brief" else ALL
    if arguments.site:
        rounds = [round_ for round_ in rounds if round_.site is SITES.get(arguments.site)]
    if arguments.form == "brief" and arguments.site == "pretix":
        parser.error("pretix has no brief form. Leave out 'brief' to run it.")
    with_pretix = arguments.form == "all" and arguments.site in (None, "pretix")

    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    directory = Path(tempfile.mkdtemp(prefix="sites-"))
    right = False
    try:
        results = []
        if rounds:
            results.append(run(rounds, arguments.visits, directory))
        if with_pretix:
            results.append(sale.run(directory / "pretix"))
        right = all(results)
    finally:
        if right:
            shutil.rmtree(directory)
        else:
            print(f"The databases and logs are in {directory}.")
    return 0 if right else 1


def run(rounds: list[Round], visits: int, directory: Path) -> bool:
    """Print a line for each round, and return whether all rounds passed."""
    # Forked raftnodes inherit `sys.path`, whereas the web servers need `PYTHONPATH`.
    sys.path.append(packages := str(installed()))
    os.environ["PYTHONPATH"] = os.pathsep.join([packages, str(ROOT)])
    right = True
    references = {}
    with (
        closing(OneFile(directory / "stock")) as file,
        closing(ThreeNodes(directory / "cluster")) as nodes,
    ):
        sizes = map(str, (len(rounds), USERS, USERS * visits))
        prepare = [sys.executable, "-m", "tests.system.sites.project.prepare", *sizes]
        subprocess.run(prepare, env=file.environments()["stock"], check=True)
        nodes.adopt(file.database)
        print("Failed requests of all requests, and apart from them the application's own races:")
        print(
            ROW.format(
                "", "ATOMIC_REQUESTS", "mode", "killed", "one file", "three nodes", "seconds"
            )
        )
        for number, round_ in enumerate(rounds):
            reference = Round(round_.site, round_.atomic_requests, "IMMEDIATE")
            if reference not in references:
                references[reference] = play(reference, number, visits, file)
            began = time.monotonic()
            stock = references[reference]
            cluster = play(round_, number, visits, nodes)
            how = (
                "yes" if round_.atomic_requests else "no",
                round_.mode or "not set",
                round_.killed,
            )
            seconds = f"{time.monotonic() - began:.0f}"
            print(ROW.format(round_.site.name, *how, _cell(stock), _cell(cluster), seconds))
            for side, outcome in (("one file", stock), ("three nodes", cluster)):
                for error in outcome.errors[:USERS]:
                    print(f"    {side}: {error}")
            for fault in faults(round_, stock, cluster):
                right = False
                print(f"    WRONG: {fault}")
            sys.stdout.flush()
        image_outlasts_its_machine(nodes)
        print("An image that was uploaded on n1 is shown by n2 after n1 is destroyed.")
    return right


def _cell(outcome: Outcome) -> str:
    races = f", {len(outcome.races)} races" if outcome.races else ""
    return f"{len(outcome.errors)} of {outcome.requests}{races}"


if __name__ == "__main__":
    sys.exit(main())
