"""Measure whole pages on three machines, compared with PostgreSQL and one plain SQLite file."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

from benchmarks.common import systems
from benchmarks.common.conditions import hardware_and_versions
from benchmarks.common.timing import add_seconds_option
from benchmarks.pages.measuring import CONCURRENT_WORKLOADS, SINGLE_USER_PAGES, Customers
from benchmarks.pages.network import Network
from benchmarks.pages.report import COMPARED_PREFIX, RESULTS, tables
from benchmarks.pages.results import Results, Run
from benchmarks.pages.sites import (
    MACHINES,
    SITES,
    WORKERS,
    RaftDjango,
    Setup,
    Sharded,
    Site,
    source_directory,
)
from benchmarks.pages.users import HOT_PRODUCT, PAGES
from tests.support.harness import ROOT

WORKLOADS = ["list", "checkout", "checkouts:24", "hot:6", "mix:6"]
SHORT_ROUND_SHARE = 0.2
"""The share of `--seconds` for a single user, whose latency needs less time to measure."""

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


def add_compare_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--compare",
        nargs="+",
        default=[],
        metavar="CHECKOUT",
        help="also measure the raftdjango of this directory, or a release such as 0.8",
    )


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
    add_compare_option(parser)
    add("--shards", type=int, default=0, help="also measure raftdjango with this many shards")
    add("--workers", type=int, default=WORKERS, help="the web processes on each machine")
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
    yield from compared_sites(options, setup)


def compared_sites(options: argparse.Namespace, setup: Setup) -> Iterator[RaftDjango]:
    for checkout in options.compare:
        root = source_directory(checkout, setup.directory)
        yield RaftDjango(f"{COMPARED_PREFIX}{Path(checkout).resolve().name}", setup, root)


def measures(options: argparse.Namespace) -> Iterator[Measure]:
    for name, users in options.workloads:
        if users > 1:
            yield partial(
                Customers.run_concurrently, workload=name, count=users, seconds=options.seconds
            )
        else:
            seconds = SHORT_ROUND_SHARE * options.seconds
            # The second machine leads the cache's database, so the third is the worst case.
            for machine in (MACHINES[0], MACHINES[2]):
                yield partial(
                    Customers.run_single_user, page=name, machine=machine, seconds=seconds
                )


def processor_ticks() -> tuple[int, int]:
    """Return the idle and the total time of all processors since the machine started."""
    user, nice, system, idle, waiting, *others = map(
        int, Path("/proc/stat").read_text().split()[1:9]
    )
    return idle + waiting, user + nice + system + idle + waiting + sum(others)


def busy_share_since(before: tuple[int, int]) -> float:
    """Return the CPU utilization since an earlier result of `processor_ticks()`."""
    idle, total = (now - then for now, then in zip(processor_ticks(), before, strict=True))
    return 1 - idle / max(1, total)


async def checked(take: Measure, customers: Customers) -> Run:
    """Take a measurement and check the data. Repeat it if the leader has moved meanwhile."""
    site = customers.site
    errors = 0
    while True:
        before = processor_ticks()
        run = await take(customers)
        run.busy = busy_share_since(before)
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
    count = max(users for _, users in options.workloads)
    customers_by_site = [Customers(site, count) for site in sites]
    pages = {
        page for name, _ in options.workloads for page in CONCURRENT_WORKLOADS.get(name, [name])
    }
    for customers in customers_by_site:
        await customers.warm_up([PAGES[name] for name in pages])
    before = processor_ticks()
    await asyncio.sleep(options.seconds / 2)
    results.background = busy_share_since(before)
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
    network.set_round_trip(0)
    for site in sites:
        site.compare_databases()
    results.write(options.output)


def versions() -> str:
    found = hardware_and_versions()
    return f"{found}, {version}" if (version := systems.PostgreSQL.version()) else found


def make_setup(cleanup: ExitStack, workers: int, **fields: Any) -> Setup:
    # The sites' processes are in other process groups, so only the cleanup stops them.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="pages-")))
    directory.chmod(0o755)  # PostgreSQL may run as another user.
    return Setup(directory, cleanup.enter_context(closing(Network())), workers, **fields)


def start_sites(cleanup: ExitStack, sites: Iterable[Site]) -> list[Site]:
    def start(site: Site) -> Site:
        print(f"starting {site.name}", file=sys.stderr)
        site.start()
        site.serve("wsgi")
        site.restore_leader()
        return site

    with ThreadPoolExecutor() as pool:
        return list(pool.map(start, [cleanup.enter_context(closing(site)) for site in sites]))


def main(options: argparse.Namespace) -> None:
    results = Results(options.command, versions(), load=os.getloadavg()[0])
    with ExitStack() as cleanup:
        setup = make_setup(cleanup, options.workers, counts_calls=True)
        sites = start_sites(cleanup, make_sites(options, setup))
        uvloop.run(measure(options, sites, setup.network, results))
    print(*tables(results).values(), sep="\n\n")
