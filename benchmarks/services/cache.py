"""Compare `ReplicatedCache` with a replicated model and with Redis, using values of 500 bytes.

The replicated cache has its own database on three nodes. One Redis saves nothing to disk. The other
syncs each write, and waits until one of its two replicas has received it. Latency is measured by
one process on a follower, and throughput by processes that are spread over all nodes.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from functools import partial
from pathlib import Path

from django.core.cache import caches

from benchmarks.common.tables import comparison, figure, median_and_tail
from benchmarks.common.timing import add_seconds_option, repeat_for, time_calls
from benchmarks.services.redis_server import running_redis, running_replicated_redis
from tests.support.harness import Cluster, Worker

SETTINGS = "benchmarks.services.cache_settings"
ALIASES = {
    "`ReplicatedCache`": "default",
    "A model": "model",
    "Redis with replicas": "replicated-redis",
    "Redis in memory": "redis",
}
VALUE = bytes(500)

# These functions run in the application processes.


def latencies(alias: str, seconds: float) -> dict[str, str]:
    """Return the latency of each operation, keyed by the label of its row."""
    cache = caches[alias]
    cache.set_many({"key": VALUE, "counter": 0})
    durations = {
        "get": time_calls(seconds, partial(cache.get, "key")),
        "set": time_calls(seconds, partial(cache.set, "key", VALUE)),
        "incr": time_calls(seconds, partial(cache.incr, "counter")),
    }
    assert cache.get_many(["counter", "key"]) == {"counter": len(durations["incr"]), "key": VALUE}
    return {f"`{name}()` (ms)": median_and_tail(times) for name, times in durations.items()}


def store_values(alias: str, seconds: float) -> float:
    """Store values under new keys, and return the rate per second."""
    cache = caches[alias]
    keys = []

    def store() -> None:
        keys.append(os.urandom(8).hex())
        cache.set(keys[-1], VALUE)

    started_at = time.monotonic()
    repeat_for(seconds, store)
    elapsed_s = time.monotonic() - started_at
    assert keys[-1] in cache
    return len(keys) / elapsed_s


# These functions run in the main process.


def measure(workers: list[Worker], alias: str, seconds: float) -> dict[str, str]:
    for worker in workers:
        worker.call("store_values", alias, 0)  # Open the connections.
    column = workers[0].call("latencies", alias, seconds)
    for worker in workers:
        worker.begin("store_values", alias, seconds)
    rate = sum(worker.result() for worker in workers)
    return column | {f"Values stored per second, {len(workers)} processes": figure(rate)}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--processes-per-node", type=int, default=4)
    add_seconds_option(parser)


def main(options: argparse.Namespace) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="raftdjango-bench-") as directory,
        running_redis(Path(directory)) as port,
        running_replicated_redis(Path(directory)) as primary_port,
        Cluster(Path(directory), django_settings=SETTINGS, forks=False) as cluster,
    ):
        cluster.files.append("cache.sqlite3")
        cluster.start_and_migrate()
        leaders = {cluster.await_status("n1", alias)["leader"] for alias in ("default", "cache")}
        followers_first = sorted(cluster.names, key=lambda name: name in leaders)
        ports = {"BENCH_REDIS_PORT": str(port), "BENCH_PRIMARY_PORT": str(primary_port)}
        workers = [
            cluster.worker(name, **ports) for name in followers_first * options.processes_per_node
        ]
        columns = {
            title: measure(workers, alias, options.seconds) for title, alias in ALIASES.items()
        }
    print(comparison("Median (99th percentile)", columns))
