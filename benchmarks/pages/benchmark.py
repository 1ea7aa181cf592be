"""Measure whole pages on three machines, compared with PostgreSQL and one plain SQLite file."""

from __future__ import annotations

import argparse
import json
import math
import os
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

from benchmarks.common import systems
from benchmarks.common.conditions import hardware_and_versions
from benchmarks.common.timing import add_seconds_option
from benchmarks.pages.measuring import CONCURRENT_WORKLOADS, SINGLE_USER_PAGES, Customers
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

WORKLOADS = ["list", "checkout", "checkouts:24", "hot:6", "mix:6"]

Measure = Callable[[Customers], Awaitable[Run]]


def workload(text: str) -> tuple[str, int]:
    name, _, users = text.partition(":")
    if name in SINGLE_USER_PAGES and not users:
        return name, 1
    if name in CONCURRENT_WORKLOADS and 1 < int(users or 6) < HOT_PRODUCT:
        return name, int(users or 6)
    raise ValueError(text)


def setting(text: str) -> tuple[str, Any]:
    key, value = text.split("=", 1)
    return key, json.loads(value)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--delays", nargs="+", type=float, default=[1], help="round-trip times, in ms")
    add("--systems", nargs="+", choices=list(SITES), default=list(SITES))
    add(
        "--workloads",
        nargs="+",
        type=workload,
        default=list(map(workload, WORKLOADS)),
        help=f"for one user: {', '.join(SINGLE_USER_PAGES)}; "
        f"for many, as NAME:USERS: {', '.join(CONCURRENT_WORKLOADS)}",
    )
    add(
        "--settings",
        nargs="+",
        type=setting,
        default=[],
        metavar="KEY=JSON",
        help="additional keys of RAFTDJANGO, for the system raftdjango only",
    )
    add(
        "--compare",
        nargs="+",
        default=[],
        metavar="CHECKOUT",
        help="also measure the raftdjango of this directory",
    )
    add("--shards", type=int, default=0, help="also measure raftdjango with this many shards")
    add("--new-connections", action="store_true", help="CONN_MAX_AGE = 0 instead of None")
    add("--rounds", type=int, default=3)
    add_seconds_option(parser)
    add("--output", type=Path, default=RESULTS, help="the JSON file for the results")


def make_sites(options: argparse.Namespace, setup: Setup) -> Iterator[Site]:
    for name in options.systems:
        if name == "raftdjango":
            yield RaftDjango(name, setup, ROOT, **dict(options.settings))
        elif name.startswith("postgresql") and systems.PostgreSQL.programs() is None:
            print(f"PostgreSQL is not installed, so {name} is skipped.", file=sys.stderr)
        else:
            yield SITES[name](name, setup)
    if options.shards:
        yield Sharded(setup, options.shards, **dict(options.settings))
    for checkout in options.compare:
        root = source_directory(checkout, setup.directory)
        yield RaftDjango(f"at {Path(checkout).resolve().name}", setup, root)


def measures(options: argparse.Namespace) -> Iterator[Measure]:
    for name, users in options.workloads:
        if users > 1:
            yield partial(
                Customers.run_concurrently, workload=name, count=users, seconds=options.seconds
            )
        else:
            for machine in MACHINES[:2]:  # The third machine is equivalent to the second.
                yield partial(
                    Customers.run_single_user, page=name, machine=machine, seconds=options.seconds
                )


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
        if not site.restore_leader():
            return run
        print(f"The leader of {site.name} has moved, so a run is repeated.", file=sys.stderr)


async def measure(
    options: argparse.Namespace, sites: list[Site], network: Network, results: Results
) -> None:
    customers_by_site = [Customers(site) for site in sites]
    pages = {
        page for name, _ in options.workloads for page in CONCURRENT_WORKLOADS.get(name, [name])
    }
    for customers in customers_by_site:
        await customers.warm_up(pages)
    for number in range(options.rounds):
        for delay in options.delays:
            print(f"round {number + 1} of {options.rounds}, {delay:g} ms", file=sys.stderr)
            results.pings_ms.append((delay, network.set_round_trip(delay)))
            present = [
                customers
                for customers in customers_by_site
                if customers.site.has_network or delay == options.delays[0]
            ]
            # Each round begins with a different system.
            first = number % max(1, len(present))
            for take in measures(options):
                for customers in present[first:] + present[:first]:
                    run = await checked(take, customers)
                    run.round_trip_ms = delay if customers.site.has_network else None
                    results.runs.append(run)
            results.write(options.output)
    network.set_round_trip(0)
    for site in sites:
        site.compare_databases()


def versions() -> str:
    found = hardware_and_versions()
    return f"{found}, {version}" if (version := systems.PostgreSQL.version()) else found


def main(options: argparse.Namespace) -> None:
    results = Results(options.command, versions(), load=os.getloadavg()[0])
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
    print(*tables(results).values(), sep="\n\n")
