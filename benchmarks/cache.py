"""`python -m benchmarks.cache` compares `ReplicatedCache` with release 0.5 and with `RedisCache`.

Each release has three raftnodes, and keeps the cache in its own database. Redis runs on loopback
and keeps its data only in memory. The three caches are measured in alternating rounds. A single
process runs on a follower, and twelve processes are spread over all nodes.
"""

from __future__ import annotations

import argparse
import math
import shutil
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from tests.support.harness import ROOT, Cluster, Server, Worker, free_ports
from tests.support.harness.releases import unpack
from tests.support.needs import find

SETTINGS = "benchmarks.project.with_cache"
TIMEOUT_S = 3600
PROCESSES = 12
SMALL_CACHE_BYTES = 1024 * 1024
PAGE_BYTES = 4096


class Contender:
    """A cache, the processes that use it, and their measurements."""

    def __init__(self, workers: list[Worker], alias: str) -> None:
        self.workers = workers
        self.alias = alias
        self.latencies: dict[str, list[float]] = defaultdict(list)
        self.samples: dict[str, list[float]] = defaultdict(list)

    def together(self, script: str, *arguments: Any) -> tuple[list[Any], float]:
        """Run a script in all processes at once. Return the results and the elapsed seconds."""
        began = time.perf_counter()
        for worker in self.workers:
            worker.begin(script, *arguments)
        results = [worker.result(TIMEOUT_S) for worker in self.workers]
        return results, time.perf_counter() - began

    def run_round(self, number: int, calls: int, value_bytes: int) -> None:
        first = self.workers[0]
        latencies = first.call("time_calls", self.alias, calls, value_bytes, timeout_s=TIMEOUT_S)
        for operation, durations in latencies.items():
            self.latencies[operation] += durations
        _, elapsed_s = self.together("store_values", self.alias, calls, value_bytes)
        self.samples["Values stored per second, 12 processes"].append(PROCESSES * calls / elapsed_s)
        alone_s = first.call("visit", self.alias, f"alone{number}", value_bytes)
        durations, _ = self.together("visit", self.alias, f"crowd{number}", value_bytes)
        self.samples["100 cold fragments, 1 visitor (ms)"].append(1000 * alone_s)
        self.samples["100 cold fragments, 12 visitors (ms)"].append(1000 * median(durations))

    def overfill(self) -> None:
        """Write ten times `MAX_BYTES` to a small cache."""
        count = math.ceil(10 * SMALL_CACHE_BYTES / PAGE_BYTES / PROCESSES)
        sizes, elapsed_s = self.together("overfill", SMALL_CACHE_BYTES, count, PAGE_BYTES)
        self.samples["Pages stored per second in a full cache"] = [PROCESSES * count / elapsed_s]
        self.samples["Largest size (% of `MAX_BYTES`)"] = [100 * max(sizes) / SMALL_CACHE_BYTES]

    def cells(self) -> dict[str, str]:
        """Return this cache's column of the table, by the title of each row."""
        cells = {}
        for operation, durations in self.latencies.items():
            slow = quantiles(durations, n=100, method="inclusive")[-1]
            cells[f"`{operation}()` (ms)"] = f"{1000 * median(durations):.3f} ({1000 * slow:.3f})"
        return cells | {title: f"{median(values):,.0f}" for title, values in self.samples.items()}


def start_workers(stack: ExitStack, directory: Path, root: Path, redis_port: int) -> list[Worker]:
    """Start a cluster with the sources in `root`. The first worker is on a follower."""
    cluster = stack.enter_context(Cluster(directory, django_settings=SETTINGS, forks=False))
    cluster.files.append("cache.sqlite3")
    cluster.roots = dict.fromkeys(cluster.names, root)
    cluster.start_and_migrate()
    leader = cluster.await_status("n1", "cache")["leader"]
    names = sorted(cluster.names, key=lambda name: name == leader) * (PROCESSES // 3)
    return [cluster.worker(name, BENCH_REDIS_PORT=str(redis_port)) for name in names]


def start_contenders(stack: ExitStack) -> dict[str, Contender]:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftdjango-bench-")))
    (port,) = free_ports(1)
    command = [find("redis-server"), "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    redis = Server(command, port=port, log=directory / "redis.log", cwd=directory)
    stack.enter_context(closing(redis)).start()
    (directory / "sources").mkdir()
    old_root = unpack("0.5", directory / "sources")
    for name in ("benchmarks/cache_workloads.py", "benchmarks/project/with_cache.py"):
        shutil.copy(ROOT / name, old_root / name)
    workers = start_workers(stack, directory / "new", ROOT, port)
    old_workers = start_workers(stack, directory / "old", old_root, port)
    return {
        "`ReplicatedCache`": Contender(workers, "default"),
        "Release 0.5": Contender(old_workers, "default"),
        "`RedisCache`": Contender(workers, "redis"),
    }


def print_table(contenders: dict[str, Contender]) -> None:
    columns = [contender.cells() for contender in contenders.values()]
    print(f"| Median (99th percentile) | {' | '.join(contenders)} |\n|---|---|---|---|")
    for title in columns[0]:
        print(f"| {title} | {' | '.join(column.get(title, '') for column in columns)} |")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cache", description=__doc__)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--calls", type=int, default=60, help="calls per operation and round")
    parser.add_argument("--value-bytes", type=int, default=500)
    options = parser.parse_args()
    with ExitStack() as stack:
        contenders = start_contenders(stack)
        for contender in contenders.values():
            contender.together("store_values", contender.alias, 3, options.value_bytes)  # Warm up.
        for number in range(options.rounds):
            for contender in contenders.values():
                contender.run_round(number, options.calls, options.value_bytes)
        for contender in contenders.values():
            if contender.alias == "default":
                contender.overfill()
    print_table(contenders)


if __name__ == "__main__":
    main()
