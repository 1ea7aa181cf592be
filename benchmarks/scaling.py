"""`python -m benchmarks.scaling` measures the cost of additional voters, observers and replicas.

The clusters run side by side and alternate every few writes, so that background load affects all of
them equally. All nodes share this machine's CPUs and disk, so each node's CPU time is more
meaningful than write latency.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import mean, median
from typing import NamedTuple

from benchmarks.processes import threads_cpu_s
from benchmarks.systems import SETTINGS
from benchmarks.workloads import WORKLOADS
from tests.support.harness import ROOT, Cluster, free_ports
from tests.support.waiting import wait_until

WRITES_PER_TURN = 50
STARTING_S = 180
DRAINING_S = 0.05
"""The time allowed for the nodes to apply the last writes of a turn."""


class Shape(NamedTuple):
    """The machines of one cluster."""

    voters: int
    observers: int = 0
    replicas: int = 0

    def __str__(self) -> str:
        return ", ".join(f"{count} {what}" for what, count in self._asdict().items() if count)


COMPARISONS = {
    "members": [Shape(3), Shape(5), Shape(9), Shape(3, observers=2)],
    "replicas": [Shape(3), Shape(3, replicas=10)],
}


def time_writes(workload: str) -> list[float]:
    """Return the seconds that each write of one turn took. This runs in a worker."""
    write = WORKLOADS[workload](0)
    times = []
    for number in range(WRITES_PER_TURN):
        began = time.perf_counter()
        write(number)
        times.append(time.perf_counter() - began)
    return times


class Running:
    """A cluster with a writer on its leader, and its figures for each turn."""

    def __init__(self, stack: ExitStack, directory: Path, shape: Shape) -> None:
        self.shape = shape
        # A busy machine must not cause elections.
        self._cluster = stack.enter_context(
            Cluster(
                directory,
                shape.voters,
                django_settings=SETTINGS,
                COMMIT_TIMEOUT_S=60,
                ELECTION_TIMEOUT_MS=3000,
            )
        )
        self._cluster.start()
        self.turns: dict[str, list[dict[str, float]]] = defaultdict(list)

    def complete(self) -> None:
        """Create the tables, and add observers, replicas and the writer."""
        cluster = self._cluster
        shape = self.shape
        self._leader = cluster.leader()
        migrated = cluster.manage(self._leader, "migrate", "--run-syncdb", "--skip-checks")
        assert migrated.returncode == 0, migrated.stderr
        cluster.await_level(self._leader)
        self._others = [f"o{number + 1}" for number in range(shape.observers)]
        for name, port in zip(self._others, free_ports(shape.observers), strict=True):
            (cluster.directory / name).mkdir()
            cluster.roots[name] = ROOT
            cluster.nodes_setting[name] = cluster.urls | {name: f"http://127.0.0.1:{port}"}
            cluster.start(name, options=["--join", "--observer"])
            cluster.await_ready(name, STARTING_S)
        for number in range(shape.replicas):
            self._others.append(f"r{number + 1}")
            cluster.add_replica(self._others[-1], follow=self._leader)
        for name in self._others:
            cluster.await_ready(name, STARTING_S)
        wait_until(lambda: self._replicas()["count"] == shape.replicas, "the tree", STARTING_S)
        self._worker = cluster.worker(self._leader)

    def take_turn(self, workload: str) -> None:
        nodes = self._cluster.nodes
        before = {name: threads_cpu_s(process.pid) for name, process in nodes.items()}
        times = self._worker.call("time_writes", workload)
        time.sleep(DRAINING_S)
        used_us = {
            name: 1e6 * (threads_cpu_s(process.pid) - before[name]) / WRITES_PER_TURN
            for name, process in nodes.items()
        }
        others = [used_us.pop(name) for name in self._others]
        self.turns[workload].append(
            {
                "ms": 1000 * median(times),
                "leader": used_us.pop(self._leader),
                "follower": mean(used_us.values()),
                "other": mean(others or [0.0]),
            }
        )

    def check(self) -> None:
        """Check that the leader has not changed, and that every node has every write."""
        assert self._cluster.leader() == self._leader, "the leader has changed; run it again"
        self._cluster.assert_equal(*self._cluster.nodes)

    def _replicas(self) -> dict[str, int]:
        return self._cluster.await_status(self._leader)["replicas"]


def print_table(clusters: list[Running], workloads: list[str]) -> None:
    """Print the median results, and the median per-turn ratio to the first cluster."""
    cpu = "leader, CPU µs | x 3 voters | a follower, CPU µs | an observer or replica, CPU µs"
    print(f"| write | cluster | ms | {cpu} |")
    print("|---" * 7 + "|")
    for workload in workloads:
        for cluster in clusters:
            turns = cluster.turns[workload]
            pairs = zip(turns, clusters[0].turns[workload], strict=True)
            ratio = median(ours["leader"] / theirs["leader"] for ours, theirs in pairs)
            middle = {key: median(turn[key] for turn in turns) for key in turns[0]}
            cells = [f"`{workload}`", str(cluster.shape), f"{middle['ms']:.1f}"]
            cells += [f"{middle['leader']:.0f}", f"{ratio:.2f}"]
            cells += [f"{middle[key]:.0f}" if middle[key] else "" for key in ("follower", "other")]
            print(f"| {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scaling", description=__doc__)
    parser.add_argument("comparison", choices=COMPARISONS)
    parser.add_argument("--turns", type=int, default=9)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=["create", "atomic"])
    options = parser.parse_args()
    os.environ["BENCH_SCRIPTS"] = "benchmarks.scaling"
    with tempfile.TemporaryDirectory(prefix="raftdjango-") as directory, ExitStack() as stack:
        clusters = [
            Running(stack, Path(directory, str(number)), shape)
            for number, shape in enumerate(COMPARISONS[options.comparison])
        ]
        for cluster in clusters:
            cluster.complete()
        for _ in range(options.turns):
            for workload in options.workloads:
                for cluster in clusters:
                    cluster.take_turn(workload)
        for cluster in clusters:
            cluster.check()
    print_table(clusters, options.workloads)


if __name__ == "__main__":
    main()
