"""Measure Celery's tasks, which wait for current data before they read.

The shop and the machines are the same as in the `pages` benchmark. Each machine has a prefork
worker, and the two followers' machines send the tasks.
"""

from __future__ import annotations

import argparse
import itertools
import os
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from statistics import median

from benchmarks.common.tables import figure, markdown, ratio
from benchmarks.common.timing import add_seconds_option
from benchmarks.pages.benchmark import add_compare_option, compared_sites, make_setup
from benchmarks.pages.network import Network
from benchmarks.pages.sites import MACHINES, RaftDjango
from tests.support.waiting import wait_until

WORKER = ["celery", "--app=shop.celery", "worker", "--include=shop.background"]
POLL_INTERVAL_S = 0.2

Figures = dict[tuple[str, float], dict[str, list[float]]]
"""The result of each round, by measurement and round trip, and then by system."""


class Background:
    """The Celery workers and the sending processes of one site."""

    def __init__(self, site: RaftDjango, concurrency: int, cleanup: ExitStack) -> None:
        print(f"starting {site.name}", file=sys.stderr)
        self.site = site
        site.start()
        site.settle()
        for name in MACHINES:
            options = [f"--concurrency={concurrency}", f"--hostname={name}"]
            worker = site.cluster.spawn(name, [*WORKER, *options], log="celery.log")
            # Killing only the main process would leave its pool running.
            cleanup.callback(os.killpg, worker.pid, signal.SIGKILL)
        self._senders = [site.cluster.worker(name) for name in MACHINES[1:]]
        count_workers = partial(self._senders[0].call, "count_workers", len(MACHINES))
        wait_until(lambda: count_workers() == len(MACHINES), "the workers to respond")
        self.tasks_per_s("reading", 1)  # Warm up.

    def tasks_per_s(self, task: str, seconds: float) -> float:
        """Return the rate at which tasks are both sent and run."""
        file = self.site.directory / "times"
        file.write_text("")
        began_s = time.monotonic()
        for sender in self._senders:
            sender.begin("send_tasks", str(file), task, seconds)
        count = sum(sender.result() for sender in self._senders)
        wait_until(
            lambda: file.read_text().count("\n") >= count,
            f"{count} tasks to finish",
            pause_s_min=POLL_INTERVAL_S,
        )
        return count / (max(map(float, file.read_text().split())) - began_s)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--delays", nargs="+", type=float, default=[1], help="round-trip times, in ms")
    add_compare_option(parser)
    add("--concurrency", type=int, default=2, help="the processes per worker")
    add("--rounds", type=int, default=3)
    add_seconds_option(parser)


def measure(options: argparse.Namespace, sites: list[Background], network: Network) -> Figures:
    measures: dict[str, Callable[[Background], float]] = {
        "Empty tasks per second": lambda site: site.tasks_per_s("empty", options.seconds),
        "Tasks that read a row, per second": lambda site: site.tasks_per_s(
            "reading", options.seconds
        ),
    }
    figures: Figures = defaultdict(lambda: defaultdict(list))
    for number, delay in itertools.product(range(options.rounds), options.delays):
        print(f"round {number + 1} of {options.rounds}, {delay:g} ms", file=sys.stderr)
        network.set_round_trip(delay)
        first = number % len(sites)  # Each round begins with a different system.
        for title, site in itertools.product(measures, sites[first:] + sites[:first]):
            site.site.restore_leader()
            figures[title, delay][site.site.name].append(measures[title](site))
    network.set_round_trip(0)
    return figures


def table(figures: Figures) -> str:
    head = ["Measurement", "Round trip (ms)", "System", "Median", "Range", "raftdjango's ratio"]
    rows = [
        [
            title,
            f"{delay:g}",
            system,
            figure(median(values)),
            f"{figure(min(values))} to {figure(max(values))}",
            ratio(median(by_system["raftdjango"]), median(values)),
        ]
        for (title, delay), by_system in sorted(figures.items())
        for system, values in by_system.items()
    ]
    return markdown(head, rows)


def main(options: argparse.Namespace) -> None:
    with ExitStack() as cleanup:
        setup = make_setup(cleanup, workers=1)
        sites = [
            Background(cleanup.enter_context(closing(site)), options.concurrency, cleanup)
            for site in [RaftDjango("raftdjango", setup), *compared_sites(options, setup)]
        ]
        figures = measure(options, sites, setup.network)
    print(table(figures))
