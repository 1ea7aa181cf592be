"""`python -m benchmarks.archiving` compares writes with and without archiving to a directory.

Two clusters run side by side and take short turns, so that background load affects both equally. A
turn lasts until its entries are archived, and the nodes' CPU time covers the whole turn.
"""

from __future__ import annotations

import argparse
import itertools
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.processes import cpu_s
from benchmarks.systems import SETTINGS
from benchmarks.workloads import WORKLOADS
from tests.support.harness import Cluster, Worker
from tests.support.waiting import wait_until

CASES = (("create", 1), ("create", 6), ("atomic", 6))
TURN_S = 4.2
"""A turn begins just after a segment was written, and two more are written during it."""
_numbers = itertools.count()


def write(workload: str, owner: int, seconds: float) -> int:
    """Write for `seconds`, and return the number of writes. This runs in a worker."""
    step = WORKLOADS[workload](owner)
    end = time.perf_counter() + seconds
    count = 0
    while time.perf_counter() < end:
        step(next(_numbers))
        count += 1
    return count


def start(stack: ExitStack, directory: Path, archive: str) -> tuple[Cluster, list[Worker]]:
    """Start a cluster with workers on all its nodes. The first worker is on the leader."""
    cluster = Cluster(directory, django_settings=SETTINGS, COMMIT_TIMEOUT_S=60, ARCHIVE=archive)
    stack.enter_context(cluster).start_and_migrate()
    names = itertools.cycle([cluster.leader(), *cluster.followers()])
    count = max(writers for _, writers in CASES)
    return cluster, [cluster.worker(next(names), BENCH_SCRIPTS=__spec__.name) for _ in range(count)]


def take_turn(cluster: Cluster, workers: list[Worker], workload: str) -> tuple[int, float]:
    """Return the number of writes in one turn, and the processor time of the three nodes."""
    before = sum(cpu_s(node.pid) for node in cluster.nodes.values())
    for owner, worker in enumerate(workers):
        worker.begin("write", workload, owner, TURN_S)
    writes = sum(worker.result() for worker in workers)
    if cluster.settings["ARCHIVE"]:
        last = cluster.status(cluster.leader())["applied_index"]
        wait_until(
            lambda: any(
                time.sleep(0.05) or (cluster.status(name)["archive"]["index"] or 0) >= last
                for name in cluster.names
            ),
            "the archive",
        )
    return writes, sum(cpu_s(node.pid) for node in cluster.nodes.values()) - before


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.archiving", description=__doc__)
    parser.add_argument("--turns", type=int, default=4)
    turns = parser.parse_args().turns
    with tempfile.TemporaryDirectory(prefix="raftdjango-") as name, ExitStack() as stack:
        (archive := Path(name) / "archive").mkdir()
        sides = [
            start(stack, Path(name) / "off", ""),
            start(stack, Path(name) / "on", str(archive)),
        ]
        print(
            "| workload | writers | writes/s without | with | ratio | nodes' µs a write without | with |"
        )
        print("|---" * 7 + "|")
        archived = 0
        for workload, writers in CASES:
            writes: list[list[int]] = [[], []]
            used: Counter[int] = Counter()
            for _, side in itertools.product(range(turns), (0, 1)):
                cluster, workers = sides[side]
                count, seconds = take_turn(cluster, workers[:writers], workload)
                writes[side].append(count)
                used[side] += seconds
            ratio = median(on / off for off, on in zip(*writes, strict=True))
            rates = " | ".join(f"{median(counts) / TURN_S:,.0f}" for counts in writes)
            costs = " | ".join(f"{1e6 * used[side] / sum(writes[side]):.0f}" for side in (0, 1))
            print(f"| `{workload}` | {writers} | {rates} | {ratio:.2f} | {costs} |", flush=True)
            archived += sum(writes[1])
        size = sum(path.stat().st_size for path in archive.rglob("*.entries"))
        print(f"\nThe archive takes {size / archived:.0f} bytes a write.")


if __name__ == "__main__":
    main()
