"""Measure whole pages on three machines, compared with PostgreSQL and one stock SQLite file."""

from __future__ import annotations

import argparse
import json
import math
import os
import platform
import shlex
import sqlite3
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import django
import uvloop

from benchmarks import systems
from benchmarks.pages.measuring import ALONE, CROWDS, Customers
from benchmarks.pages.network import Network
from benchmarks.pages.report import RESULTS, tables
from benchmarks.pages.results import Results, Run
from benchmarks.pages.sites import (
    MACHINES,
    SITES,
    RaftDjango,
    Setup,
    Sharded,
    Site,
    source_directory,
)
from benchmarks.pages.users import HOT_PRODUCT
from tests.support.harness import ROOT

WORKLOADS = [*ALONE, "checkouts:6", "checkouts:24", "hot:6", "mix:6"]

Measure = Callable[[Customers], Awaitable[Run]]


def workload(text: str) -> tuple[str, int]:
    name, _, users = text.partition(":")
    if name in ALONE and not users:
        return name, 1
    if name in CROWDS and 1 < int(users or 6) < HOT_PRODUCT:
        return name, int(users or 6)
    raise ValueError(text)


def setting(text: str) -> tuple[str, Any]:
    key, value = text.split("=", 1)
    return key, json.loads(value)


def arguments(given: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pages", description=__doc__)
    add = parser.add_argument
    add("--delays", nargs="+", type=float, default=[0, 1, 20, 80], help="round trips, in ms")
    add("--systems", nargs="+", choices=list(SITES), default=list(SITES))
    add(
        "--workloads",
        nargs="+",
        type=workload,
        default=list(map(workload, WORKLOADS)),
        help=f"for one user: {', '.join(ALONE)}; for many, as NAME:USERS: {', '.join(CROWDS)}",
    )
    add(
        "--settings",
        nargs="+",
        type=setting,
        default=[],
        metavar="KEY=JSON",
        help="further keys of RAFTDJANGO, for the system raftdjango only",
    )
    add(
        "--compare",
        nargs="+",
        default=[],
        metavar="CHECKOUT",
        help="also measure the raftdjango of this directory",
    )
    add("--shards", type=int, default=0, help="also measure raftdjango with so many shards")
    add("--new-connections", action="store_true", help="CONN_MAX_AGE = 0 instead of None")
    add("--rounds", type=int, default=3)
    add(
        "--seconds", type=float, default=1.2, help="of a run of many users; one user gets an eighth"
    )
    add("--output", type=Path, default=RESULTS, help="the file of results")
    return parser.parse_args(given)


def make_sites(options: argparse.Namespace, setup: Setup) -> Iterator[Site]:
    for name in options.systems:
        if name == "raftdjango":
            yield RaftDjango(name, setup, ROOT, **dict(options.settings))
        elif name.startswith("postgresql") and systems.PostgreSQL.programs() is None:
            print(f"PostgreSQL is not installed, so {name} is left out.", file=sys.stderr)
        else:
            yield SITES[name](name, setup)
    if options.shards:
        yield Sharded(setup, options.shards, **dict(options.settings))
    for checkout in options.compare:
        root = source_directory(checkout, setup.directory)
        yield RaftDjango(f"at {Path(checkout).resolve().name}", setup, root)


def measures(options: argparse.Namespace, round_trip_ms: float) -> Iterator[Measure]:
    for name, users in options.workloads:
        if users > 1:
            # Slower pages need a longer run to give an equally stable result.
            seconds = options.seconds * (1 + round_trip_ms / 160)
            yield partial(Customers.crowd, workload=name, count=users, seconds=seconds)
        else:
            for machine in MACHINES:
                seconds = options.seconds / 8
                yield partial(Customers.alone, page=name, machine=machine, seconds=seconds)


def processor_ticks() -> tuple[int, int]:
    """Return the idle and the total time of all processors since the machine started."""
    user, nice, system, idle, waiting, *others = map(
        int, Path("/proc/stat").read_text().split()[1:9]
    )
    return idle + waiting, user + nice + system + idle + waiting + sum(others)


async def checked(take: Measure, customers: Customers) -> Run:
    """Take a measurement and check the data. Repeat it if the leader has moved meanwhile."""
    site = customers.site
    errors = 0
    while True:
        before = processor_ticks()
        run = await take(customers)
        idle, total = (now - then for now, then in zip(processor_ticks(), before, strict=True))
        run.busy = 1 - idle / max(1, total)
        await customers.check_data()
        if run.errors:
            print(f"Pages of {site.name} failed:\n{site.log()}", file=sys.stderr)
        errors = run.errors = run.errors + errors
        if not site.rearrange():
            return run
        print(f"The leader of {site.name} has moved, so a run is repeated.", file=sys.stderr)


async def measure(
    options: argparse.Namespace, sites: list[Site], network: Network, results: Results
) -> None:
    everyone = [Customers(site) for site in sites]
    pages = {page for name, _ in options.workloads for page in CROWDS.get(name, [name])}
    for customers in everyone:
        await customers.warm_up(pages)
    for number in range(options.rounds):
        for delay in options.delays:
            print(f"round {number + 1} of {options.rounds}, {delay:g} ms", file=sys.stderr)
            results.pings_ms.append((delay, network.set_round_trip(delay)))
            present = [c for c in everyone if c.site.has_network or delay == options.delays[0]]
            # Each round begins with a different system.
            first = number % max(1, len(present))
            for take in measures(options, delay):
                for customers in present[first:] + present[:first]:
                    run = await checked(take, customers)
                    run.round_trip_ms = delay if customers.site.has_network else None
                    results.runs.append(run)
            results.write(options.output)
    network.set_round_trip(0)
    for site in sites:
        site.compare_copies()


def versions() -> str:
    found = (
        f"{os.cpu_count()} processors, Python {platform.python_version()}, "
        f"Django {django.__version__}, SQLite {sqlite3.sqlite_version}"
    )
    return f"{found}, {version}" if (version := systems.PostgreSQL.version()) else found


def main(given: Sequence[str]) -> Results:
    options = arguments(given)
    command = shlex.join(["python", "-m", "benchmarks.pages", *given])
    results = Results(command, versions(), load=os.getloadavg()[0])
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pages-")))
        directory.chmod(0o755)  # PostgreSQL may run as another user.
        network = Network()
        stack.callback(network.close)
        workers = math.ceil(max(users for _, users in options.workloads) / len(MACHINES))
        setup = Setup(directory, network, workers, 0 if options.new_connections else None)
        sites = list(make_sites(options, setup))
        print(f"starting {', '.join(site.name for site in sites)}", file=sys.stderr)
        for site in sites:
            stack.callback(site.stop)
        with ThreadPoolExecutor() as pool:
            list(pool.map(Site.start, sites))
        uvloop.run(measure(options, sites, network, results))
    return results


if __name__ == "__main__":
    print(*tables(main(sys.argv[1:])).values(), sep="\n\n")
