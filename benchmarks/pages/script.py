"""Measure a script's `get()` calls, each of which waits for proof that the data is current.

The shop and the machines are the same as in the `pages` benchmark, but no web server runs.
"""

from __future__ import annotations

import argparse
import itertools
from collections import defaultdict
from contextlib import ExitStack, closing
from statistics import median

from benchmarks.common.tables import figure, markdown, ratio
from benchmarks.common.timing import add_seconds_option
from benchmarks.pages.benchmark import make_setup
from benchmarks.pages.sites import MACHINES, SITES

PLACES = {"The leader's": MACHINES[0], "Another": MACHINES[2]}
SYSTEMS = ("postgresql", "raftdjango")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--delays", nargs="+", type=float, default=[1], help="round-trip times, in ms")
    add("--rounds", type=int, default=3)
    add_seconds_option(parser)


def main(options: argparse.Namespace) -> None:
    times_ms: dict[tuple[str, float, str], list[float]] = defaultdict(list)
    with ExitStack() as cleanup:
        setup = make_setup(cleanup, workers=1)
        sites = [cleanup.enter_context(closing(SITES[name](name, setup))) for name in SYSTEMS]
        for site in sites:
            site.start()
            site.settle()
        for _, delay in itertools.product(range(options.rounds), options.delays):
            setup.network.set_round_trip(delay)
            for place, site in itertools.product(PLACES, sites):
                site.restore_leader()
                output = site.run_module(PLACES[place], "shop.script", str(options.seconds))
                times_ms[place, delay, site.name].append(float(output))
        setup.network.set_round_trip(0)
    rows = []
    for place, delay in itertools.product(PLACES, options.delays):
        theirs, ours = (median(times_ms[place, delay, name]) for name in SYSTEMS)
        rows.append([place, f"{delay:g}", figure(theirs), figure(ours), ratio(ours, theirs)])
    print(markdown(["Machine", "Round trip (ms)", *SYSTEMS, "Ratio to postgresql"], rows))
