"""Measure how soon the reads of an API client fail when its machine cannot get a proof.

The client sends one request after another directly to a machine's only web process. It bypasses the
proxy, which would send the requests to a healthy machine if there is one. The raftnodes of the
other machines are frozen rather than killed, because silence takes longer to detect.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import partial
from statistics import median
from typing import NamedTuple

from benchmarks.common.headers import api_headers
from benchmarks.common.tables import figure, markdown
from benchmarks.common.timing import add_seconds_option, repeat_for
from benchmarks.pages.benchmark import add_compare_option, compared_sites, make_setup, start_sites
from benchmarks.pages.sites import MACHINES, RaftDjango
from benchmarks.pages.users import PAGES

ROUND_TRIP_MS = 1
CALM_SHARE = 0.2
"""The share of `--seconds` for the reads before each outage."""
LEADER, FOLLOWER = MACHINES[:2]


class Read(NamedTuple):
    ms: float
    ok: bool


@contextmanager
def without_majority(site: RaftDjango, machine: str) -> Iterator[None]:
    others = [name for name in MACHINES if name != machine]
    site.cluster.signal(signal.SIGSTOP, *others)
    try:
        yield
    finally:
        site.cluster.signal(signal.SIGCONT, *others)


@contextmanager
def without_raftnode(site: RaftDjango, machine: str) -> Iterator[None]:
    site.cluster.kill(machine)
    yield
    site.cluster.start(machine)


OUTAGES: dict[str, tuple[Callable[[RaftDjango, str], AbstractContextManager[None]], str]] = {
    "No majority, on the leader's machine": (without_majority, LEADER),
    "No majority, on another machine": (without_majority, FOLLOWER),
    "The machine's raftnode is killed": (without_raftnode, FOLLOWER),
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_compare_option(parser)
    add_seconds_option(parser)


def read(site: RaftDjango, machine: str) -> Read:
    began_s = time.perf_counter()
    try:
        with closing(site.machines[MACHINES.index(machine)].web.connect()) as connection:
            connection.request("GET", PAGES["api"].path.format(1), None, api_headers(site.session))
            with connection.getresponse() as response:
                response.read()
                ok = response.status == 200
    except OSError:
        ok = False
    return Read(1000 * (time.perf_counter() - began_s), ok)


def measure(site: RaftDjango, outage: str, seconds: float) -> list[str]:
    """Return a row of the table."""
    cause, machine = OUTAGES[outage]
    # A web process that remembers the previous outage would not make the first request wait.
    if outage != next(iter(OUTAGES)):
        site.serve("wsgi")
    site.restore_leader()
    read_once = partial(read, site, machine)
    read_once()  # This request opens the connections.
    calm = repeat_for(CALM_SHARE * seconds, read_once)
    with cause(site, machine):
        first = read_once()
        later = repeat_for(seconds, read_once)
    reads = [first, *later]
    later_ms = [ms for ms, _ in later]
    times_ms = [median(ms for ms, _ in calm), first.ms, median(later_ms), max(later_ms)]
    answered = sum(ok for _, ok in reads)
    row = [outage, site.name, *map(figure, times_ms), f"{answered} of {len(reads):,}"]
    print(*row, sep="; ", file=sys.stderr)
    site.settle()
    return row


def main(options: argparse.Namespace) -> None:
    with ExitStack() as cleanup:
        setup = make_setup(cleanup, workers=1)
        sites = [RaftDjango("raftdjango", setup), *compared_sites(options, setup)]
        start_sites(cleanup, sites)
        setup.network.set_round_trip(ROUND_TRIP_MS)
        rows = [measure(site, outage, options.seconds) for outage in OUTAGES for site in sites]
    head = ["API reads (ms)", "System", "Before", "First", "Later", "Slowest later", "Answered"]
    print(markdown(head, rows))
