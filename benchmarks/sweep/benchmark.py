"""Time every feature through every interface, beside what a user would otherwise run.

Each case runs the same code on a follower of three nodes and on its baseline, at a usual size and
at ten times that size. The baselines are Django's SQLite backend in WAL mode, which syncs every
commit; PostgreSQL with two standbys, of which one must flush every commit; Redis in memory; Redis
with two replicas, which syncs every write and waits until one replica has received it; and local
files. All processes share one machine, so the three nodes compete for its cores and its disk.

Preparing the data is not timed, and both systems must return the same result. Short cases are
repeated, alternating between the systems, and the median is reported. The table gives raftdjango's
time divided by the baseline's time, followed by both times, with the worst ratio first. It flags
a case whose time grows more than 15-fold when its input grows tenfold.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from fnmatch import fnmatch
from pathlib import Path
from statistics import median

import django

from benchmarks.common.systems import PostgreSQL, RaftDjango, System
from benchmarks.common.timing import repeat_for
from benchmarks.services.redis_server import running_redis, running_replicated_redis
from benchmarks.sweep.case import Case, load_cases
from benchmarks.sweep.report import Comparison, Timing, table
from benchmarks.sweep.sites import SETTINGS, Site
from tests.support.harness.worker import WorkerError

Sites = dict[type[System], Site]


class DifferentResults(Exception):
    """A case returned different results on the two systems."""


def select(patterns: list[str], excluded: list[str]) -> list[Case]:
    """Return the cases that match one of `patterns` and none of `excluded`."""
    os.environ["DJANGO_SETTINGS_MODULE"] = SETTINGS
    # This process only reads the list of cases, and each site replaces the database.
    os.environ["BENCH_DATABASE"] = json.dumps({"ENGINE": "django.db.backends.sqlite3"})
    django.setup()
    del os.environ["BENCH_DATABASE"]
    cases = list(load_cases().values())
    for pattern in (*patterns, *excluded):
        if not any(matches(case, [pattern]) for case in cases):
            sys.exit(f"No case matches {pattern!r}. Use --list to see the cases.")
    return [case for case in cases if matches(case, patterns) and not matches(case, excluded)]


def matches(case: Case, patterns: list[str]) -> bool:
    labels = (case.name, *case.name.split("."), case.interface.lower().strip("`()"))
    return any(fnmatch(label, pattern.lower()) for label in labels for pattern in patterns)


@contextmanager
def running_sites(cases: list[Case]) -> Iterator[Sites]:
    """Start raftdjango, Redis and the databases with which these cases compare."""
    kinds = dict.fromkeys([*(case.baseline.database for case in cases), RaftDjango])
    if PostgreSQL in kinds:
        print(PostgreSQL.version() or sys.exit("PostgreSQL is not installed."))
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sweep-")))
        directory.chmod(0o755)  # PostgreSQL may run as another user.
        redis_ports = {
            "SWEEP_REDIS_PORT": str(stack.enter_context(running_redis(directory))),
            "SWEEP_PRIMARY_PORT": str(stack.enter_context(running_replicated_redis(directory))),
        }
        sites = {kind: Site(kind, directory, redis_ports) for kind in kinds}
        for site in sites.values():
            stack.callback(site.close)
        with ThreadPoolExecutor() as threads:
            list(threads.map(Site.start, sites.values()))
        yield sites


def measure(case: Case, size: int, ours: Site, theirs: Site, seconds: float) -> Timing:
    def run_both() -> tuple[float, float]:
        their_run = theirs.run(case, size)
        our_run = ours.run(case, size)
        if our_run.result != their_run.result:
            raise DifferentResults(
                f"At size {size}, raftdjango returned {our_run.result}, "
                f"but {case.baseline.title} returned {their_run.result}."
            )
        return our_run.seconds, their_run.seconds

    return Timing(size, *map(median, zip(*repeat_for(seconds, run_both), strict=True)))


def compare(case: Case, sites: Sites, options: argparse.Namespace) -> Comparison:
    pair = (sites[RaftDjango], sites[case.baseline.database])
    for site in sites.values():
        site.keep_running(case.background if site in pair else ())
    measure(case, 1, *pair, seconds=0)  # Import modules and open connections.
    size = max(1, round(case.size * options.scale))
    usual = measure(case, size, *pair, options.repeat)
    large = measure(case, 10 * size, *pair, options.repeat)
    if options.profile:
        print(sites[RaftDjango].run(case, 10 * size, profiles=True).profile)
    return Comparison(case, usual, large)


def sweep(cases: list[Case], sites: Sites, options: argparse.Namespace) -> Iterator[Comparison]:
    """Yield the comparison of each case that succeeds, and report the progress."""
    for case in cases:
        started_at = time.monotonic()
        try:
            comparison = compare(case, sites, options)
        except (WorkerError, DifferentResults) as error:
            logs = "\n".join(site.log() for site in sites.values())
            print(f"{case.name} failed. {error}\n{logs}", file=sys.stderr)
            continue
        cells = " | ".join(comparison.usual.cells() + comparison.large.cells())
        print(f"{case.name} ({time.monotonic() - started_at:.1f} s): {cells}", file=sys.stderr)
        yield comparison


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "--only",
        nargs="+",
        default=["*"],
        metavar="PATTERN",
        help="the cases to run, by name, module or interface; wildcards are allowed",
    )
    add("--without", nargs="+", default=[], metavar="PATTERN", help="the cases to leave out")
    add("--scale", type=float, default=1, help="the factor by which to multiply all sizes")
    add(
        "--repeat",
        type=float,
        default=0.3,
        metavar="SECONDS",
        help="how long to keep repeating a case at each size",
    )
    add("--list", action="store_true", help="list the cases instead of running them")
    add("--manual", action="store_true", help="print the manual's table, without the cases' names")
    add("--profile", action="store_true", help="also profile each case's application process")


def main(options: argparse.Namespace) -> None:
    cases = select(options.only, options.without)
    if options.list:
        for case in cases:
            print(f"{case.name:44}{case.interface:18}{case.title.format(size=f'{case.size:,}')}")
        return
    for case in cases:
        if case.unmet_requirement:
            print(f"{case.name} is left out, because it needs {case.unmet_requirement}.\n")
    cases = [case for case in cases if not case.unmet_requirement]
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the servers in any case.
    with running_sites(cases) as sites:
        comparisons = list(sweep(cases, sites, options))
    print(table(comparisons, with_names=not options.manual))
    if len(comparisons) < len(cases):
        sys.exit(f"{len(cases) - len(comparisons)} of {len(cases)} cases failed.")
