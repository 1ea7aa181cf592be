"""Time the operations that process a whole database, such as a backup or a restore.

Three raftnodes share one disk, and a writer creates a row every 20 ms throughout. The baseline is a
plain copy, which consists of SQLite's backup API, a sync and a SHA-256 hash.
"""

from __future__ import annotations

import argparse
import hashlib
import itertools
import os
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from benchmarks.common.processes import peak_memory, reset_peak_memory
from benchmarks.common.systems import SETTINGS
from benchmarks.common.tables import markdown
from benchmarks.writes.workloads import WORKLOADS
from tests.support.harness import Cluster
from tests.support.waiting import wait_until

ROW_BYTES = 207
"""The size of a row on disk, including its index entry."""
WRITE_EVERY_S = 0.02
POLL_EVERY_S = 0.1
TIMEOUT_S = 7200
MIB = 1 << 20
COLUMNS = [
    "Operation",
    "Duration (s)",
    "Memory per node (MiB)",
    "Slowest write (s)",
    "Failed writes",
]
_numbers = itertools.count()


def write_until(stop: str) -> tuple[list[float], int]:
    """Write until the file `stop` exists. Return the latencies in seconds and the failure count.

    This runs in a worker.
    """
    from django.db import DatabaseError

    create = WORKLOADS["create"](0)
    latencies = []
    failed = 0
    while not latencies or not Path(stop).exists():
        began = time.monotonic()
        try:
            create(next(_numbers))
        except DatabaseError:
            failed += 1
        latencies.append(time.monotonic() - began)
        time.sleep(WRITE_EVERY_S)
    return latencies, failed


def fill(cluster: Cluster, size: int) -> None:
    """Add an indexed table to every node's database. The nodes must be stopped and in sync."""
    first, *others = map(cluster.database, cluster.names)
    with closing(sqlite3.connect(first, isolation_level=None)) as connection:
        connection.executescript(f"""
            PRAGMA journal_mode = OFF;
            PRAGMA synchronous = OFF;
            PRAGMA cache_size = -500000;
            CREATE TABLE filling (
                id integer PRIMARY KEY, owner integer NOT NULL, price real, body text NOT NULL
            );
            WITH RECURSIVE n(n) AS (
                SELECT 1 UNION ALL SELECT n + 1 FROM n LIMIT {size * MIB // ROW_BYTES}
            )
            INSERT INTO filling SELECT n, n * 7919 % 100003, n / 8.0, hex(randomblob(16))
                || ' {"some words " * 12}' FROM n;
            CREATE INDEX filling_owner ON filling (owner);
            PRAGMA journal_mode = WAL;
        """)
    for name, path in zip(cluster.names[1:], others, strict=True):
        cluster.lose_database(name)
        shutil.copy(first, path)
    os.sync()


class Bench:
    """A cluster with a large database. Each method that `STEPS` names prints one row."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.file = cluster.directory / "backup.sqlite3"
        self.size = cluster.database("n1").stat().st_size
        self.writer = cluster.worker("n1", BENCH_SCRIPTS=__name__)

    def copy(self) -> None:
        began = time.monotonic()
        with closing(sqlite3.connect(self.file)) as copy:
            with closing(sqlite3.connect(self.cluster.database("n1"))) as source:
                source.backup(copy)
            with self.file.open("rb") as file:
                os.fsync(file.fileno())
                hashlib.file_digest(file, "sha256")
        self._row("A plain copy", time.monotonic() - began, "", "", "")
        self.file.unlink()

    def backup(self) -> None:
        with self._measuring("`backup`"):
            self._raftctl("backup", str(self.file))

    def join(self) -> None:
        name = next(node for node in self.cluster.followers() if node != "n1")
        self.cluster.kill(name)
        self.cluster.lose_disk(name)
        time.sleep(3)  # A node's name can be reused only once the node is seen to be down.
        with self._measuring("Adding a machine"):
            self.cluster.start(name, options=["--join"])
            self._await(lambda: self.cluster.status(name).get("ready"))

    def verify(self) -> None:
        with self._measuring("`verify`"):
            self._raftctl("verify")

    def restore(self) -> None:
        if not self.file.exists():
            self._raftctl("backup", str(self.file))
        with self._measuring("`restore`"):
            self._raftctl("restore", str(self.file), "--yes")

    def restart(self) -> None:
        with self._measuring("Restarting a killed follower"):
            self._restart(next(node for node in self.cluster.followers() if node != "n1"))

    def archive(self) -> None:
        (directory := self.cluster.directory / "archive").mkdir()
        self.cluster.settings["ARCHIVE"] = str(directory)
        self._restart(*self.cluster.names)
        with self._measuring("The archive's base backup"):
            self._await(
                lambda: any(
                    self.cluster.status(name).get("archive", {}).get("complete_since")
                    for name in self.cluster.names
                )
            )

    def _restart(self, *names: str) -> None:
        self.cluster.kill(*names)
        self.cluster.start(*names)
        self._await(lambda: all(self.cluster.status(name).get("ready") for name in names))

    def _await(self, condition: Callable[[], object]) -> None:
        wait_until(lambda: time.sleep(POLL_EVERY_S) or condition(), "the step", TIMEOUT_S)

    def _raftctl(self, *arguments: str) -> None:
        self.cluster.raftctl("n2", *arguments, timeout_s=TIMEOUT_S)

    def _nodes(self) -> list[int]:
        return [self.cluster.nodes[name].pid for name in self.cluster.running]

    @contextmanager
    def _measuring(self, step: str) -> Iterator[None]:
        (stop := self.cluster.directory / "stop").unlink(missing_ok=True)
        for pid in self._nodes():
            reset_peak_memory(pid)
        self.writer.begin("write_until", str(stop))
        began = time.monotonic()
        try:
            yield
        finally:
            stop.touch()
        seconds = time.monotonic() - began
        latencies, failed = self.writer.result(TIMEOUT_S)
        memory_mib = max(map(peak_memory, self._nodes()))
        self._row(step, seconds, f"{memory_mib:.0f}", f"{max(latencies):.1f}", str(failed))
        self.cluster.settle(timeout_s=TIMEOUT_S)

    def _row(self, step: str, seconds: float, *cells: str) -> None:
        print(f"| {step} | {seconds:.1f} | {' | '.join(cells)} |", flush=True)


STEPS = ("copy", "backup", "join", "verify", "restore", "restart", "archive")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--mebibytes", type=int, default=475, help="the size of the database")
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=STEPS[:5])


def main(options: argparse.Namespace) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="raftdjango-bench-") as directory,
        Cluster(Path(directory), django_settings=SETTINGS, forks=False) as cluster,
    ):
        cluster.start_and_migrate()
        cluster.kill()
        fill(cluster, options.mebibytes)
        cluster.start()
        for name in cluster.names:
            cluster.await_ready(name, TIMEOUT_S)
        bench = Bench(cluster)
        print(f"The database is {bench.size / MIB:,.0f} MiB.\n")
        print(markdown(COLUMNS, []), flush=True)
        for step in STEPS:
            if step in options.steps:
                getattr(bench, step)()
