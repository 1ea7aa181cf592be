"""Measure transactions that wait for a payment or a password hash, compared with PostgreSQL.

The shop and the machines are the same as in the `pages` benchmark. Logins tend to finish together,
so measure them with `--seconds 15` or more.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import uvloop

from benchmarks.common import systems
from benchmarks.common.tables import figure, markdown, ratio
from benchmarks.common.timing import add_seconds_option
from benchmarks.pages.benchmark import checked, make_setup, setting, start_sites, versions
from benchmarks.pages.measuring import Customers
from benchmarks.pages.network import Network
from benchmarks.pages.report import WAITING_RESULTS, conditions
from benchmarks.pages.results import Results, Run, bystander_ms, rate
from benchmarks.pages.sites import WORKERS, PostgreSQL, RaftDjango, Setup, Site, source_directory
from benchmarks.pages.users import HOT_PRODUCT, ONE_ORDER, Page, User, Visit

WORKLOADS = {
    "pay": {
        "default": Page("/pay/{}", "", ONE_ORDER),
        "yield_lock": Page("/pay/{}/yield_lock", "", ONE_ORDER),
        "deferred": Page("/pay/{}/deferred", "", ONE_ORDER),
    },
    "login": {"default": Page("/login", "username=user{}&password=benchmarks", {"sessions": 1})},
    "short": {"default": Page("/short/{}", "", ONE_ORDER)},
}
"""The page for each variant of each workload."""
VARIANTS = list(WORKLOADS["pay"])
BYSTANDER_PAGE = Page("/bystander", "", {"notes": 1})
BYSTANDER_PAUSE_S = 0.1
REFERENCE = "postgresql"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--workloads", nargs="+", choices=list(WORKLOADS), default=["pay"])
    add(
        "--variants",
        nargs="+",
        choices=VARIANTS,
        default=["default", "yield_lock"],
        help="the variants of pay",
    )
    add("--delays", nargs="+", type=float, default=[1], help="round-trip times, in ms")
    add_seconds_option(parser)
    add("--rounds", type=int, default=3)
    add("--workers", type=int, default=WORKERS, help="the web processes on each machine")
    add("--output", type=Path, default=WAITING_RESULTS, help="the JSON file for the results")
    add("--users", type=int, default=12)
    add("--payment-ms", type=float, default=200, help="the time that each payment takes")
    add("--no-postgresql", action="store_true", help="measure only raftdjango")
    add(
        "--settings",
        nargs="+",
        type=setting,
        default=[],
        metavar="KEY=JSON",
        help="additional keys of RAFTDJANGO, which don't apply to other checkouts",
    )
    add(
        "--compare",
        nargs="+",
        default=[],
        metavar="CHECKOUT",
        help="also measure the raftdjango of this directory, or a release such as 0.8",
    )


def check_options(options: argparse.Namespace) -> None:
    if not 0 < options.users < HOT_PRODUCT:
        sys.exit(f"--users must be between 1 and {HOT_PRODUCT - 1}.")
    if not options.no_postgresql and systems.PostgreSQL.programs() is None:
        sys.exit("PostgreSQL is not installed. Install it, or pass --no-postgresql.")


def make_sites(options: argparse.Namespace, setup: Setup) -> Iterator[Site]:
    if not options.no_postgresql:
        yield PostgreSQL(REFERENCE, setup)
    yield RaftDjango("raftdjango", setup, **dict(options.settings))
    for checkout in options.compare:
        root = source_directory(checkout, setup.directory)
        yield RaftDjango(f"at {Path(checkout).resolve().name}", setup, root)


def bystander_of(customers: Customers) -> User:
    """Return a spare user on a machine that runs neither the leader nor the primary."""
    return customers.users[-1]


async def run_with_bystander(
    customers: Customers, name: str, variant: str, users: int, seconds: float
) -> Run:
    """Run a workload while one more user creates a row about ten times per second."""
    page = WORKLOADS[name][variant]
    workload = asyncio.create_task(customers.run_concurrently(name, users, seconds, [page]))
    visits: list[Visit] = []
    while not workload.done():
        await asyncio.sleep(BYSTANDER_PAUSE_S)
        visits.append(await bystander_of(customers).visit(BYSTANDER_PAGE))
    run = workload.result()
    if variant != "default":
        run.system += f", `{variant}`"
    run.errors += sum(not visit.ok for visit in visits)
    run.bystander_ms = [float(visit.body) for visit in visits if visit.ok]
    return run


async def measure(
    options: argparse.Namespace, sites: list[Site], network: Network, results: Results
) -> None:
    # The additional user is the bystander.
    customers_by_site = [Customers(site, options.users + 1, logged_in=False) for site in sites]
    for customers in customers_by_site:
        await customers.warm_up([WORKLOADS["short"]["default"], BYSTANDER_PAGE])
    take = partial(run_with_bystander, users=options.users, seconds=options.seconds)
    for _, name, delay in itertools.product(
        range(options.rounds), options.workloads, options.delays
    ):
        results.pings_ms.append((delay, network.set_round_trip(delay)))
        for customers in customers_by_site:
            has_variants = name == "pay" and customers.site.name != REFERENCE
            for variant in options.variants if has_variants else ["default"]:
                run = await checked(partial(take, name=name, variant=variant), customers)
                run.round_trip_ms = delay
                print(f"{name}, {run.system}: {run.pages_per_s:.1f}/s", file=sys.stderr)
                results.runs.append(run)
    network.set_round_trip(0)
    for site in sites:
        site.compare_databases()
    results.write(options.output)


def table(results: Results) -> str:
    head = [
        "Workload",
        "Round trip (ms)",
        "System",
        "Per second",
        f"Ratio to {REFERENCE}",
        "Bystander (ms)",
        f"Ratio to {REFERENCE}",
        "Errors",
    ]
    rows = []
    for (name, users), delay, system in itertools.product(
        results.workloads, results.round_trips_ms, results.systems
    ):
        runs = results.select(system, name, users, delay)
        if not runs:
            continue
        reference = results.select(REFERENCE, name, users, delay)
        rows.append(
            [
                f"`{name}`",
                f"{delay:g}",
                system,
                figure(rate(runs)),
                ratio(rate(runs), rate(reference)),
                figure(bystander_ms(runs)),
                ratio(bystander_ms(runs), bystander_ms(reference)),
                str(sum(run.errors for run in runs)),
            ]
        )
    return markdown(head, rows)


def main(options: argparse.Namespace) -> None:
    check_options(options)
    results = Results(options.command, versions(), load=os.getloadavg()[0])
    with ExitStack() as cleanup:
        setup = make_setup(
            cleanup, options.workers, urlconf="shop.waiting", payment_ms=options.payment_ms
        )
        sites = start_sites(cleanup, make_sites(options, setup))
        uvloop.run(measure(options, sites, setup.network, results))
    print(table(results), conditions(results), sep="\n\n")
