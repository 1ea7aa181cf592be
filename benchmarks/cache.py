"""`python -m benchmarks.cache` compares `ReplicatedCache` with Django's `RedisCache`.

One process on a follower of three raftnodes calls both caches in alternating rounds. Redis runs on
loopback and keeps its data only in memory.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections import defaultdict
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median, quantiles

from benchmarks.systems import SETTINGS
from tests.support.harness import Cluster, Server, free_ports
from tests.support.needs import find

TIMEOUT_S = 3600
BACKENDS = ("ReplicatedCache", "RedisCache")


def measure(
    redis_port: int, rounds: int, calls: int, value_bytes: int
) -> dict[str, dict[str, list[float]]]:
    """Return the duration of each call in seconds, by operation and backend. Runs in a worker."""
    from django.core.cache.backends.redis import RedisCache

    from raftdjango.cache import ReplicatedCache

    caches = [ReplicatedCache("default", {}), RedisCache(f"redis://127.0.0.1:{redis_port}", {})]
    value = bytes(value_bytes)
    for cache in caches:
        cache.set_many({f"key{number}": value for number in range(1000)} | {"counter": 0}, None)
    durations: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for _ in range(rounds):
        for backend, cache in zip(BACKENDS, caches, strict=True):
            operations = {
                "get": partial(cache.get, "key500"),
                "set": partial(cache.set, "key1", value),
                "incr": partial(cache.incr, "counter"),
            }
            for name, operation in operations.items():
                for _ in range(calls):
                    began = time.perf_counter()
                    operation()
                    durations[name][backend].append(time.perf_counter() - began)
    for cache in caches:
        assert cache.get_many(["counter", "key500"]) == {"counter": rounds * calls, "key500": value}
    return durations


def describe(durations: list[float]) -> str:
    slow = quantiles(durations, n=100, method="inclusive")[-1]
    return f"{1000 * median(durations):.3f} ({1000 * slow:.3f})"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cache", description=__doc__)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--calls", type=int, default=100, help="calls per operation and round")
    parser.add_argument("--value-bytes", type=int, default=500)
    options = parser.parse_args()
    (port,) = free_ports(1)
    command = [find("redis-server"), "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    with (
        tempfile.TemporaryDirectory(prefix="raftdjango-bench-") as name,
        closing(Server(command, port=port, log=Path(name, "redis.log"), cwd=Path(name))) as redis,
        Cluster(Path(name), django_settings=SETTINGS, forks=False) as cluster,
    ):
        redis.start()
        cluster.start()
        cluster.settle()
        worker = cluster.worker(cluster.followers()[0], BENCH_SCRIPTS=__spec__.name)
        durations = worker.call(
            "measure", port, options.rounds, options.calls, options.value_bytes, timeout_s=TIMEOUT_S
        )
    print(f"| median (99th percentile), ms | {' | '.join(BACKENDS)} |\n|---|---|---|")
    for operation, by_backend in durations.items():
        cells = [describe(by_backend[backend]) for backend in BACKENDS]
        print(f"| `{operation}()` | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
