"""`python -m benchmarks.long_log` measures what an ever growing log costs on three raftnodes.

One writer creates rows while others fill the log. Writes during a compaction are reported
separately. After each round, all nodes are killed and restarted. Finally, a machine is destroyed
and replaced while the writer continues.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate
from pathlib import Path
from typing import Self

from benchmarks.filling import begin_with, write_entries
from benchmarks.run import Writers
from benchmarks.systems import RaftDjango
from benchmarks.workloads import WORKLOADS
from tests.support.harness import Cluster

JOIN_S = 20.0
"""How long the writer runs after a machine starts to join. A large database adds to this time."""
JOIN_MIB_S = 20.0
BEFORE_S, AFTER_S = 0.5, 0.1
"""The assumed duration of a compaction before and after the log's first index is seen to change."""


class Beginnings:
    """Records the times at which the first index of any node's log changes."""

    def __init__(self, system: RaftDjango) -> None:
        self.changes: list[float] = []
        self._cluster = system.cluster
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._watch)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stop.set()
        self._thread.join()

    def _watch(self) -> None:
        before = [0] * 3
        while not self._stop.wait(0.05):
            now = [self._cluster.status(n).get("log_first_index", 0) for n in self._cluster.names]
            if now != before and any(before):
                self.changes.append(time.monotonic())
            before = now


def write(system: RaftDjango, fill: str, fillers: int, seconds: float) -> list[tuple[float, float]]:
    """Run the writers, and return the start time and latency of the first writer's writes."""
    leader = system.node_of("leader", 0)
    workloads = [(workload, leader) for workload in ["create", *[fill] * fillers]]
    writers = Writers(system, workloads, seconds)
    began = time.monotonic()
    latencies = writers.run()[0]["latencies_s"]
    return list(zip(accumulate(latencies, initial=began), latencies, strict=False))


def restart(cluster: Cluster, *nodes: str) -> float:
    """Kill these nodes at once and start them; return the seconds until all nodes are ready."""
    cluster.kill(*nodes)
    began = time.monotonic()
    cluster.start(*nodes)
    for node in cluster.names:
        cluster.await_ready(node)
    return time.monotonic() - began


def replace(system: RaftDjango, size: int) -> tuple[float, list[tuple[float, float]]]:
    """Destroy a follower and its disk, and join a replacement.

    Return the seconds until the replacement is ready, and the writes that began during that time.
    """
    node = system.node_of("follower", 0)
    system.cluster.kill(node)
    system.cluster.lose_disk(node)
    time.sleep(3)  # A node's name can be reused only once the node is seen to be down.
    with ThreadPoolExecutor() as pool:
        began = time.monotonic()
        system.cluster.start(node, options=["--join"])
        writes = pool.submit(write, system, "create", 0, JOIN_S + size / JOIN_MIB_S)
        system.cluster.await_ready(node, timeout_s=600)
        ready = time.monotonic()
        return ready - began, [timing for timing in writes.result() if timing[0] < ready]


def after_restart(system: RaftDjango) -> str:
    """Restart the nodes, and return a table row of log size, database size and restart times."""
    cluster = system.cluster
    status = cluster.await_status("n1")
    size = cluster.database("n1").stat().st_size
    return (
        f"| {status['last_index']:,} | {size >> 20} | {status['log_bytes'] >> 20} |"
        f" {restart(cluster, system.node_of('follower', 0)):.1f} | {restart(cluster):.1f} |"
    )


def percentile(latencies: list[float], percent: int) -> str:
    """Format a percentile of the latencies in milliseconds."""
    if not latencies:
        return "-"
    return f"{sorted(latencies)[len(latencies) * percent // 100] * 1000:.1f}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.long_log", description=__doc__)
    parser.add_argument(
        "--begin", type=int, default=0, metavar="MIB", help="size of the database at first"
    )
    parser.add_argument(
        "--entries",
        type=int,
        nargs="+",
        default=[],
        help="add so many small ones at first, in steps",
    )
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=40.0, help="of each round")
    parser.add_argument(
        "--fill", choices=list(WORKLOADS), default="bulk", help="what the others do"
    )
    parser.add_argument("--fillers", type=int, default=1, help="how many they are")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="raftdjango-bench-"))
    during: list[float] = []
    joining: list[float] = []
    else_: list[float] = []
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        system = RaftDjango(directory)
        stack.callback(system.stop)
        system.start()
        if options.begin:
            begin_with(system, options.begin)
        print(
            "| entries ever | database, MiB | log, MiB | restart of a follower, s | of all, s |\n|---|---|---|---|---|"
        )
        for count in options.entries:
            write_entries(system, count)
            print(after_restart(system), flush=True)
        for _ in range(options.rounds):
            with Beginnings(system) as beginnings:
                writes = write(system, options.fill, options.fillers, options.seconds)
            for at, latency in writes:
                compacting = any(
                    at < change + AFTER_S and at + latency > change - BEFORE_S
                    for change in beginnings.changes
                )
                (during if compacting else else_).append(latency)
            print(after_restart(system), flush=True)
        seconds, writes = replace(system, options.begin)
        joining = [latency for _, latency in writes]
        print(f"\nA machine that joins is ready after {seconds:.1f} s.")
    print("\n| single writes | number | p50 ms | p99 ms | longest ms |\n|---|---|---|---|---|")
    kinds = (("while a node compacts", during), ("while a machine joins", joining), ("else", else_))
    for name, latencies in kinds:
        middle = percentile(latencies, 50)
        late = percentile(latencies, 99)
        print(
            f"| {name} | {len(latencies):,} | {middle} | {late} | {1000 * max(latencies, default=0):.0f} |"
        )


if __name__ == "__main__":
    main()
