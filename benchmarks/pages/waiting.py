"""Measure transactions that wait for a payment or a password hash, compared with PostgreSQL.

The shop and the machines are the same as in the `pages` benchmark. Logins tend to finish together,
so measure them with `--seconds 15` or more.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import math
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import uvloop

from benchmarks.common import systems
from benchmarks.common.tables import figure, markdown, ratio
from benchmarks.common.timing import add_seconds_option
from benchmarks.pages.benchmark import checked, setting, versions
from benchmarks.pages.measuring import Customers
from benchmarks.pages.network import Network
from benchmarks.pages.results import Run, rate
from benchmarks.pages.sites import MACHINES, PostgreSQL, RaftDjango, Setup, Site, source_directory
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


class Case(NamedTuple):
    """One row of the table."""

    workload: str
    round_trip_ms: float
    system: str
    variant: str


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
        help="also measure the raftdjango of this directory or release",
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


def supported_variants(site: Site, wanted: list[str]) -> list[str]:
    """Return the variants of `pay` to run on a site."""
    if site.name == REFERENCE:
        return ["default"]
    command = [sys.executable, "-c", "from raftdjango.transaction import yield_lock"]
    probe = subprocess.run(command, cwd=site.root, capture_output=True, check=False)
    if probe.returncode and "yield_lock" in wanted:
        print(f"Skipping yield_lock(), which {site.name!r} does not have.", file=sys.stderr)
        return [variant for variant in wanted if variant != "yield_lock"]
    return wanted


def bystander_of(customers: Customers) -> User:
    """Return a spare user on a machine that runs neither the leader nor the primary."""
    return customers.users[-1]


async def warm_up(customers: Customers) -> None:
    await customers.warm_up(set())
    for user, page in itertools.product(
        customers.users, [WORKLOADS["short"]["default"], BYSTANDER_PAGE]
    ):
        visit = await user.visit(page)
        assert visit.ok, customers.site.log()


async def run_with_bystander(customers: Customers, case: Case, users: int, seconds: float) -> Run:
    """Run a workload while one more user creates a row about ten times per second."""
    page = WORKLOADS[case.workload][case.variant]
    workload = asyncio.create_task(
        customers.run_concurrently(case.workload, users, seconds, [page])
    )
    visits: list[Visit] = []
    while not workload.done():
        await asyncio.sleep(BYSTANDER_PAUSE_S)
        visits.append(await bystander_of(customers).visit(BYSTANDER_PAGE))
    run = workload.result()
    run.errors += sum(not visit.ok for visit in visits)
    run.bystander_ms = [float(visit.body) for visit in visits if visit.ok]
    return run


async def measure(
    options: argparse.Namespace, sites: list[Site], network: Network
) -> dict[Case, list[Run]]:
    variants = {site: supported_variants(site, options.variants) for site in sites}
    customers_by_site = [Customers(site, logged_in=False) for site in sites]
    await asyncio.gather(*map(warm_up, customers_by_site))
    results = defaultdict(list)
    for _, workload, delay in itertools.product(
        range(options.rounds), options.workloads, options.delays
    ):
        network.set_round_trip(delay)
        for customers in customers_by_site:
            for variant in variants[customers.site] if workload == "pay" else ["default"]:
                case = Case(workload, delay, customers.site.name, variant)
                take = partial(
                    run_with_bystander, case=case, users=options.users, seconds=options.seconds
                )
                run = await checked(take, customers)
                print(*case, f"{run.pages_per_s:.1f}/s", sep=", ", file=sys.stderr)
                results[case].append(run)
    network.set_round_trip(0)
    for site in sites:
        site.compare_databases()
    return results


def bystander_ms(runs: list[Run]) -> float | None:
    times_ms = [time_ms for run in runs for time_ms in run.bystander_ms]
    return median(times_ms) if times_ms else None


def table(results: dict[Case, list[Run]]) -> str:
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
    for case, runs in results.items():
        reference = results.get(case._replace(system=REFERENCE, variant="default"), [])
        rows.append(
            [
                f"`{case.workload}`",
                f"{case.round_trip_ms:g}",
                case.system if case.variant == "default" else f"{case.system}, `{case.variant}`",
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
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="waiting-")))
        directory.chmod(0o755)  # PostgreSQL may run as another user.
        network = Network()
        stack.callback(network.close)
        # The bystander also needs a worker.
        workers = math.ceil((options.users + 1) / len(MACHINES))
        setup = Setup(directory, network, workers, None, payment_ms=options.payment_ms)
        sites = list(make_sites(options, setup))
        for site in sites:
            stack.callback(site.stop)
        with ThreadPoolExecutor() as pool:
            list(pool.map(Site.start, sites))
        results = uvloop.run(measure(options, sites, network))
    print(table(results))
    print("\nThe rows on every machine match the responses.")
    print(f"{options.users} users, {versions()}.")
