"""Run mixed operations for a long time, and show how much memory each kind of process uses.

Three nodes replicate the default database, a cache and uploads, and write an archive. Each node
has an application process with several threads, and one node runs a Celery worker and the
scheduler. Half of the reads query a row, and half query the cache. `workload.py` lists the writes.

For each tenth of the run, the table shows the resident memory of the largest process of each kind:
the median of samples taken every second, and the peak. Failed operations are counted and not
repeated. The benchmark fails if the nodes' databases differ at the end.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from benchmarks.common.processes import cpu_s, peak_memory, reset_peak_memory
from benchmarks.common.tables import markdown
from tests.support.harness import STEADY, Cluster
from tests.support.waiting import TIMEOUT_S

PACKAGE = "benchmarks.operations.soak"
PARTS = 10
SAMPLE_INTERVAL_S = 1.0
TIMEOUTS = STEADY | {"COMMIT_TIMEOUT_S": 60}
"""The soak measures no speed, so it may share its machine with other work."""


@contextmanager
def running_site(directory: Path) -> Iterator[Cluster]:
    """Start the raftnodes, and one application process beside each."""
    archive = directory / "archive"
    archive.mkdir()
    # A forked raftnode would include the modules that the harness has preloaded.
    with Cluster(
        directory,
        django_settings=f"{PACKAGE}.settings",
        forks=False,
        ARCHIVE=str(archive),
        **TIMEOUTS,
    ) as cluster:
        cluster.start_and_migrate()
        cluster.files += ["cache.sqlite3", "files.sqlite3"]
        for name in cluster.names:
            cluster.worker(name)
        cluster.workers[0].call("fill")
        cluster.settle()
        yield cluster


@contextmanager
def running_celery(cluster: Cluster) -> Iterator[list[int]]:
    """Run a worker and the scheduler, and yield their process ids."""
    processes = [
        cluster.spawn("n1", ["celery", "-A", f"{PACKAGE}.workload", *command], log="celery.log")
        for command in (["worker", "--pool=threads", "--concurrency=4"], ["beat"])
    ]
    yield [process.pid for process in processes]
    for process in processes:
        process.terminate()
        process.wait(TIMEOUT_S)


def start_operations(cluster: Cluster, count: int, options: argparse.Namespace) -> None:
    processes = len(cluster.workers)
    interval_s = processes / options.rate if options.rate else 0
    for number, worker in enumerate(cluster.workers):
        share = len(range(number, count, processes))
        worker.begin("run", share, options.threads, options.writes / 100, interval_s)


def watch_memory(cluster: Cluster, pids: dict[str, list[int]]) -> list[str]:
    """Take samples until the operations have finished. Return a cell for each kind of process."""
    samples: dict[str, list[float]] = {kind: [] for kind in pids}
    peaks = dict.fromkeys(pids, 0.0)
    while True:
        time.sleep(SAMPLE_INTERVAL_S)
        for kind, group in pids.items():
            peaks[kind] = max(peaks[kind], *map(peak_memory, group))
            samples[kind].append(max(map(reset_peak_memory, group)))
        if all(worker.has_answered for worker in cluster.workers):
            return [f"{median(samples[kind]):.0f} ({peaks[kind]:.0f})" for kind in pids]


def soak(cluster: Cluster, celery_pids: list[int], options: argparse.Namespace) -> None:
    pids = {
        "Raftnode (MiB)": [node.pid for node in cluster.nodes.values()],
        "Application process (MiB)": [worker.process.pid for worker in cluster.workers],
        "Celery (MiB)": celery_pids,
    }
    print(markdown(["Operations", "Minutes", *pids, "Errors so far"], []), flush=True)
    errors: Counter[str] = Counter()
    count = options.operations // PARTS
    started = time.monotonic()
    for part in range(1, PARTS + 1):
        start_operations(cluster, count, options)
        memory = " | ".join(watch_memory(cluster, pids))
        for worker in cluster.workers:
            errors.update(worker.result())
        minutes = (time.monotonic() - started) / 60
        print(f"| {part * count:,} | {minutes:.0f} | {memory} | {errors.total()} |", flush=True)
    print()
    for name, number in errors.most_common():
        print(f"{number} operations raised {name}.")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--operations", type=int, default=1_000_000, help="the length of the run")
    parser.add_argument("--writes", type=float, default=2, help="the percentage of writes")
    parser.add_argument("--rate", type=float, help="operations per second (default: unlimited)")
    parser.add_argument("--threads", type=int, default=8, help="the threads on each node")


def main(options: argparse.Namespace) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="raftdjango-") as directory,
        running_site(Path(directory)) as cluster,
    ):
        with running_celery(cluster) as celery_pids:
            soak(cluster, celery_pids, options)
        print(f"All processes used {cpu_s(os.getpid()) / 60:.1f} minutes of CPU time.")
        cluster.settle()
        cluster.assert_equal()
        for alias, file in cluster.databases.items():
            size_mib = cluster.database("n1").with_name(file).stat().st_size / 2**20
            print(f"The database {alias!r} has {size_mib:.0f} MiB, and is equal on all nodes.")
