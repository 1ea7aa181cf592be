"""`python -m benchmarks.files 475` times whole-database operations at the given size in MiB.

Three raftnodes run, and one writer creates a row every 20 ms. The baselines come first: a plain
copy (SQLite's backup, a sync, SHA-256) and SQLite's integrity check. CPU time covers the nodes and
the command, minus what the nodes need for the writer alone. Disk space is the peak usage of all
three machines and the backup together, minus their usage before the step.
"""

from __future__ import annotations

import argparse
import hashlib
import itertools
import os
import resource
import shutil
import sqlite3
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from statistics import median

from benchmarks.processes import cpu_s, peak_memory, reset_peak_memory
from benchmarks.systems import SETTINGS
from benchmarks.workloads import WORKLOADS
from tests.support.harness import Cluster
from tests.support.waiting import wait_until

ROW_BYTES = 207
"""The size of a row on disk, including its index entry."""
WRITE_EVERY_S = 0.02
SAMPLE_EVERY_S = 0.1
TIMEOUT_S = 7200
MIB = 1 << 20
COLUMNS = (
    "step",
    "s",
    "in plain copies",
    "processor, s",
    "memory of a node, MiB",
    "of the command",
    "more disk, in databases",
    "median write, ms",
    "longest, s",
    "failed writes",
)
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
        self.writer = cluster.worker("n1", BENCH_SCRIPTS=__spec__.name)
        self._plain_s = 0.0
        self._idle_share = 0.0
        self._command: int | None = None

    def yardsticks(self) -> None:
        began = time.monotonic()
        used = self._cpu_s()
        with self._measuring("only the writer"):
            time.sleep(2)
        self._idle_share = (self._cpu_s() - used) / (time.monotonic() - began)
        began = time.monotonic()
        used = time.process_time()
        with closing(sqlite3.connect(self.file)) as copy:
            with closing(sqlite3.connect(self.cluster.database("n1"))) as source:
                source.backup(copy)
            with self.file.open("rb") as file:
                os.fsync(file.fileno())
                hashlib.file_digest(file, "sha256")
        self._plain_s = time.monotonic() - began
        self._row("a plain copy", self._plain_s, f"{time.process_time() - used:.1f}")
        self.file.unlink()

    def check(self) -> None:
        began = time.monotonic()
        used = time.process_time()
        with closing(sqlite3.connect(self.cluster.database("n1"))) as connection:
            assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        self._row("SQLite's check", time.monotonic() - began, f"{time.process_time() - used:.1f}")

    def backup(self) -> None:
        with self._measuring("`backup`"):
            self._raftctl("backup", str(self.file))

    def join(self) -> None:
        name = next(node for node in self.cluster.followers() if node != "n1")
        self.cluster.kill(name)
        self.cluster.lose_disk(name)
        time.sleep(3)  # A node's name can be reused only once the node is seen to be down.
        with self._measuring("a new machine"):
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
        with self._measuring("a follower's restart"):
            self._restart(next(node for node in self.cluster.followers() if node != "n1"))

    def archive(self) -> None:
        (directory := self.cluster.directory / "archive").mkdir()
        self.cluster.settings["ARCHIVE"] = str(directory)
        self._restart(*self.cluster.names)
        with self._measuring("the archive's base copy"):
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
        wait_until(lambda: time.sleep(SAMPLE_EVERY_S) or condition(), "the step", TIMEOUT_S)

    def _raftctl(self, *arguments: str) -> None:
        log = self.cluster.directory / "n2" / "raftctl.log"
        command = self.cluster.spawn("n2", ["django", "raftctl", *arguments], log=log.name)
        self._command = command.pid
        assert command.wait(TIMEOUT_S) == 0, log.read_text()
        self._command = None

    def _cpu_s(self) -> float:
        """Return the CPU time of the nodes and of the child processes that have exited."""
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        return ended.ru_utime + ended.ru_stime + sum(map(cpu_s, self._nodes()))

    def _nodes(self) -> list[int]:
        return [self.cluster.nodes[name].pid for name in self.cluster.running]

    def _disk_bytes(self) -> int:
        sizes = {}
        for directory, _, names in os.walk(self.cluster.directory):
            for name in names:
                with suppress(OSError):
                    stat = Path(directory, name).stat()
                    sizes[stat.st_ino] = stat.st_blocks * 512
        return sum(sizes.values())

    @contextmanager
    def _measuring(self, step: str) -> Iterator[None]:
        (stop := self.cluster.directory / "stop").unlink(missing_ok=True)
        disk = [self._disk_bytes()]
        command_mib = [0.0]
        done = threading.Event()

        def sample() -> None:
            while not done.wait(SAMPLE_EVERY_S):
                disk.append(self._disk_bytes())
                with suppress(OSError, IndexError):  # The command may have just exited.
                    command_mib.append(peak_memory(self._command) if self._command else 0)

        for pid in self._nodes():
            reset_peak_memory(pid)
        self.writer.begin("write_until", str(stop))
        threading.Thread(target=sample, daemon=True).start()
        began = time.monotonic()
        used = self._cpu_s()
        try:
            yield
        finally:
            done.set()
            stop.touch()
        seconds = time.monotonic() - began
        used = self._cpu_s() - used - self._idle_share * seconds
        latencies, failed = self.writer.result(TIMEOUT_S)
        self._row(
            step,
            seconds,
            f"{used:.1f}",
            f"{max(map(peak_memory, self._nodes())):.0f}",
            f"{max(command_mib):.0f}" if max(command_mib) else "",
            f"{(max(disk) - disk[0]) / self.size:.1f}",
            f"{1000 * median(latencies):.1f}",
            f"{max(latencies):.1f}",
            f"{failed}",
        )
        self.cluster.settle(timeout_s=TIMEOUT_S)

    def _row(self, step: str, seconds: float, *more: str) -> None:
        copies = f"{seconds / self._plain_s:.1f}" if self._plain_s else ""
        cells = [step, f"{seconds:.1f}", copies, *more]
        print("|", " | ".join(cells + [""] * (len(COLUMNS) - len(cells))), "|", flush=True)


STEPS = ("check", "backup", "join", "verify", "restore", "restart", "archive")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.files", description=__doc__)
    parser.add_argument("sizes", type=int, nargs="+", metavar="MIB")
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=STEPS[:5])
    parser.add_argument("--keep", action="store_true", help="leave the files, with the nodes' logs")
    options = parser.parse_args()
    for size in options.sizes:
        directory = Path(tempfile.mkdtemp(prefix="raftdjango-bench-"))
        try:
            with Cluster(directory, django_settings=SETTINGS, forks=False) as cluster:
                cluster.start_and_migrate()
                cluster.kill()
                fill(cluster, size)
                cluster.start()
                for name in cluster.names:
                    cluster.await_ready(name, TIMEOUT_S)
                bench = Bench(cluster)
                print(f"\n{bench.size / MIB:,.0f} MiB in {directory}\n")
                print(f"| {' | '.join(COLUMNS)} |\n{'|---' * len(COLUMNS)}|", flush=True)
                bench.yardsticks()
                for step in STEPS:
                    if step in options.steps:
                        getattr(bench, step)()
        finally:
            if not options.keep:
                shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main()
