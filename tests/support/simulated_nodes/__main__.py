"""Simulate raftnodes under faults.

Usage: `python -m tests.support.simulated_nodes SEEDS [--first N] [--log]`
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import closing
from functools import partial
from multiprocessing import get_context

from tests.support.simulated_nodes.one_seed import Result, run_one

SEEDS_PER_PROCESS = 50
"""Processes are replaced regularly to free the resources that killed nodes leave open."""


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.support.simulated_nodes", description=__doc__
    )
    parser.add_argument("seeds", type=int, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--jobs", type=int, help="processes (default: one per processor)")
    parser.add_argument("--log", action="store_true", help="show what the nodes log")
    parser.add_argument("--minutes", type=float, help="stop early, after this many minutes")
    parser.add_argument("--accidents", action="store_true", help="simulate an operator's mistakes")
    options = parser.parse_args()
    began = time.monotonic()
    coverage = Counter[str]()
    failures = 0
    seeds = range(options.first, options.first + options.seeds)
    jobs = min(options.jobs or os.cpu_count() or 1, options.seeds)
    done = 0
    run = partial(run_one, log=options.log, accidents=options.accidents)
    with closing(results_of(run, seeds, jobs)) as results:
        for failure, happened in results:
            coverage.update(happened)
            if failure:
                failures += 1
                tell(failure)
            done += 1
            if options.minutes and time.monotonic() - began > 60 * options.minutes:
                break
    tell(f"{done} seeds in {time.monotonic() - began:.0f} s, {failures} failed")
    for what, count in coverage.most_common():
        tell(f"{count:10,} {what}")
    return int(failures > 0)


def results_of(run: Callable[[int], Result], seeds: range, jobs: int) -> Generator[Result]:
    """Yield the result of each seed. A short run with a single job needs no further process."""
    if jobs == 1 and len(seeds) <= SEEDS_PER_PROCESS:
        yield from map(run, seeds)
        return
    with get_context("spawn").Pool(jobs, maxtasksperchild=SEEDS_PER_PROCESS) as pool:
        yield from pool.imap_unordered(run, seeds)
        # Leaving the block sends SIGTERM, which an idle process can miss under coverage.py.
        pool.close()
        pool.join()


def tell(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
