"""`python -m benchmarks.encryption` compares writes with and without TLS and proxies.

The clusters run side by side, configured from the code blocks in docs/guides/security.md. They
alternate every few writes, so that background load affects all of them equally.
"""

from __future__ import annotations

import argparse
import itertools
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import quantiles

from benchmarks.systems import SETTINGS
from benchmarks.workloads import WORKLOADS
from tests.support.harness import Cluster, Worker, encryption

SET_UPS = {"plain HTTP": None, "TLS": "", **{proxy: proxy for proxy in encryption.PROXIES}}
PLACES = ("leader", "follower")
CASES = list(itertools.product(("create", "atomic"), PLACES))
WRITES_PER_TURN = 25


def time_writes(workload: str) -> list[float]:
    """Return the seconds that each write of one turn took. This runs in a worker."""
    write = WORKLOADS[workload](0)
    times = []
    for number in range(WRITES_PER_TURN):
        began = time.perf_counter()
        write(number)
        times.append(time.perf_counter() - began)
    return times


def start(stack: ExitStack, directory: Path, proxy: str | None) -> dict[str, Worker]:
    """Start a cluster, and return a worker on its leader and one on a follower."""
    cluster = stack.enter_context(Cluster(directory, django_settings=SETTINGS, COMMIT_TIMEOUT_S=60))
    if proxy is not None:
        stack.enter_context(encryption.encrypted(cluster, proxy))
    cluster.start_and_migrate()
    names = cluster.leader(), cluster.followers()[0]
    return dict(zip(PLACES, map(cluster.worker, names), strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.encryption", description=__doc__)
    parser.add_argument("--turns", type=int, default=60)
    turns = parser.parse_args().turns
    with tempfile.TemporaryDirectory(prefix="raftdjango-") as directory, ExitStack() as stack:
        workers = {
            name: start(stack, Path(directory) / str(number), proxy)
            for number, (name, proxy) in enumerate(SET_UPS.items())
        }
        times: dict[tuple[str, str, str], list[float]] = defaultdict(list)
        for _, (workload, place), name in itertools.product(range(turns), CASES, SET_UPS):
            times[name, workload, place] += workers[name][place].call("time_writes", workload)
    # On a busy machine, the fastest writes are those that did not wait for a processor.
    for title, decile in (("median", 5), ("10th percentile", 1)):
        print_table(
            title, {key: quantiles(samples, n=10)[decile - 1] for key, samples in times.items()}
        )


def print_table(title: str, seconds: dict[tuple[str, str, str], float]) -> None:
    """Print each setup's write latency, with its ratio to plain HTTP in parentheses."""
    print(f"\n| {title} | {' | '.join(f'`{workload}`, {place}' for workload, place in CASES)} |")
    print("|---" * (1 + len(CASES)) + "|")
    for name in SET_UPS:
        pairs = [(seconds[name, *case], seconds["plain HTTP", *case]) for case in CASES]
        cells = [f"{took * 1000:.2f} ms ({took / plain:.2f})" for took, plain in pairs]
        print(f"| {name} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
