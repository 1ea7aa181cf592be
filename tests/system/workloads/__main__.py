"""`python -m tests.system.workloads` runs workloads on a new cluster of three nodes, with faults.

With `api` as its first argument, it runs the workload of HTTP clients, which has its own options.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import sys
import tempfile
import traceback
from pathlib import Path

import django

from tests.support.harness import releases


def main(arguments: list[str]) -> int:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
    django.setup()
    if arguments[:1] == ["api"]:
        from tests.system.workloads.api import command

        return command.main(arguments[1:])
    from tests.system.workloads.kinds import DEFAULT_WORKLOADS, WORKLOADS
    from tests.system.workloads.nemesis import FAULTS, REPLICA_FAULTS
    from tests.system.workloads.runner import HISTORY, Plan, again, narrate, run

    parser = argparse.ArgumentParser(prog="python -m tests.system.workloads", description=__doc__)
    parser.add_argument(
        "--workloads", nargs="+", choices=WORKLOADS, help="default: all but two-databases"
    )
    parser.add_argument(
        "--faults",
        nargs="+",
        choices=[*FAULTS, *REPLICA_FAULTS, "none"],
        help="each happens at least once",
    )
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--clients", type=int, default=2, help="of each workload, on each node")
    parser.add_argument("--replicas", action="store_true", help="add three, with clients")
    parser.add_argument(
        "--previous-release", choices=releases.SUPPORTED, help="run it on two nodes"
    )
    parser.add_argument(
        "--keep-lock", nargs="+", default=(), metavar="NODE", help="the only nodes with KEEP_LOCK"
    )
    parser.add_argument("--seed", type=int)
    parser.add_argument("--judge", type=Path, help="only recheck an earlier run's directory")
    options = parser.parse_args(arguments)
    if options.judge:
        report = again(options.judge)
        tell(narrate(report))
        return int(report.wrong)
    plan = Plan(
        workloads=tuple(options.workloads or DEFAULT_WORKLOADS),
        faults=choose_faults(parser, options),
        seed=random.randrange(1_000_000) if options.seed is None else options.seed,
        seconds=options.seconds,
        clients=options.clients,
        replicas=options.replicas,
        previous_release=options.previous_release,
        keep_lock=tuple(options.keep_lock),
    )
    directory = Path(tempfile.mkdtemp(prefix="workloads-"))
    tell(f"seed {plan.seed}, in {directory}")
    try:
        report = run(plan, directory)
    except Exception:
        traceback.print_exc()
        return 1
    tell(narrate(report))
    if report.wrong:
        tell(f"Client history: {directory / HISTORY}")
        tell(f"Judge it again: python -m tests.system.workloads --judge {directory}")
    else:
        shutil.rmtree(directory)
        tell("All databases are equal, row for row.")
    tell(f"Run it again: {plan.line()}")
    return int(report.wrong)


def choose_faults(parser: argparse.ArgumentParser, options: argparse.Namespace) -> tuple[str, ...]:
    from tests.system.workloads.nemesis import FAULTS, PROCESS_FAULTS, REPLICA_FAULTS

    possible = PROCESS_FAULTS if "two-databases" in (options.workloads or ()) else FAULTS
    if options.replicas:
        possible = possible | REPLICA_FAULTS
    faults = tuple(fault for fault in options.faults or possible if fault != "none")
    if impossible := sorted(set(faults).difference(possible)):
        parser.error(f"these faults need --replicas or a single database: {', '.join(impossible)}")
    return faults


def tell(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
