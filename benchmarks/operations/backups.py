"""Time the operations that process a whole database, such as a backup or a restore.

Three raftnodes share one disk, and a writer creates a row every 20 ms throughout. The baseline is a
plain copy, which consists of SQLite's backup API, a sync and a SHA-256 hash.

With several sizes, a final table compares the time per gigabyte of the last size and the first. A
restore needs disk space for three copies of the database per node, plus two more copies. To save
space, start with `--nodes 1`. The step `join` then adds a machine instead of replacing a machine.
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
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

from benchmarks.common.processes import cpu_s, peak_memory, reset_peak_memory
from benchmarks.common.systems import SETTINGS
from benchmarks.common.tables import markdown
from benchmarks.writes.workloads import WORKLOADS
from raftdjango.storage import tables
from raftdjango.storage.bucket import CHUNK_BYTES
from tests.support.harness import Cluster, free_ports
from tests.support.waiting import wait_until

ROW_BYTES = 207
"""The size of a row on disk, including its index entry."""
POLL_EVERY_S = 0.1
TIMEOUT_S = 7200
MIB = 1 << 20
MEMORY_LIMIT_BYTES = 10**9
COLUMNS = [
    "Operation",
    "Duration (s)",
    "CPU time (s)",
    "Memory per node (MiB)",
    "Slowest write (s)",
    "Failed writes",
]
_numbers = itertools.count()


def write_until(stop: str, pause_s: float) -> tuple[list[float], int]:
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
        time.sleep(pause_s)
    return latencies, failed


def add_rows(connection: sqlite3.Connection, mebibytes: int) -> None:
    """Add a table with small rows, and an index whose order is unrelated to the table's."""
    connection.executescript(f"""
        CREATE TABLE filling (
            id integer PRIMARY KEY, owner integer NOT NULL, price real, body text NOT NULL
        );
        WITH RECURSIVE n(n) AS (
            SELECT 1 UNION ALL SELECT n + 1 FROM n LIMIT {mebibytes * MIB // ROW_BYTES}
        )
        INSERT INTO filling SELECT n, n * 7919 % 100003, n / 8.0, hex(randomblob(16))
            || ' {"some words " * 12}' FROM n;
        CREATE INDEX filling_owner ON filling (owner);
    """)


def add_uploads(connection: sqlite3.Connection, mebibytes: int) -> None:
    """Add the tables of `ReplicatedStorage`, with incompressible files of 1 MiB."""
    connection.executescript(";".join([*tables.SCHEMA, "BEGIN"]))
    chunk = os.urandom(CHUNK_BYTES)
    starts = range(0, MIB, CHUNK_BYTES)
    digest = hashlib.sha256(chunk * len(starts)).hexdigest()
    for _ in range(mebibytes):
        name = os.urandom(16).hex()
        connection.execute(
            "INSERT INTO raft_file VALUES ('', ?, ?, ?, ?, 0, 0)", (name, name, MIB, digest)
        )
        connection.executemany(
            "INSERT INTO raft_file_piece VALUES (?, ?, ?)",
            [(name, start, chunk) for start in starts],
        )
    connection.execute("COMMIT")


CONTENTS = {"rows": add_rows, "uploads": add_uploads}


def fill(cluster: Cluster, content: str, mebibytes: int) -> None:
    """Add data to every node's database. The nodes must be stopped and in sync."""
    first, *others = map(cluster.database, cluster.names)
    with closing(sqlite3.connect(first, isolation_level=None)) as connection:
        connection.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;")
        CONTENTS[content](connection, mebibytes)
        connection.executescript("PRAGMA journal_mode = WAL")
    for name, path in zip(cluster.names[1:], others, strict=True):
        cluster.lose_database(name)
        shutil.copy(first, path)


class Machines(Cluster):
    """A cluster that can grow, and that can limit the memory of each machine."""

    def __init__(self, directory: Path, size: int, cgroup: Path | None) -> None:
        self._cgroup = cgroup
        self._cleanup = ExitStack()
        super().__init__(directory, size, django_settings=SETTINGS, forks=False)

    def close(self) -> None:
        with self._cleanup:
            super().close()

    def add_machine(self) -> str:
        """Prepare another machine without starting it, and return its name."""
        name = f"n{len(self.names) + 1}"
        self.names.append(name)
        self.urls[name] = f"http://127.0.0.1:{free_ports(1)[0]}"
        self.nodes_setting[name] = self.urls
        self.roots[name] = self.roots["n1"]
        self._create_machine(name)
        return name

    def flush(self) -> None:
        """Write the databases to the disk, so that no step pays for that."""
        for name in self.names:
            with self.database(name).open("rb") as file:
                os.fsync(file.fileno())
                if self._cgroup:  # Pages that this process has cached would escape the limit.
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def _create_machine(self, name: str) -> None:
        super()._create_machine(name)
        if self._cgroup:
            (group := self._cgroup / name).mkdir()
            self._cleanup.callback(group.rmdir)
            processes = group / "cgroup.procs"
            self._cleanup.callback(wait_until, lambda: not processes.read_text(), "an empty cgroup")
            limit = "memory.max" if (group / "memory.max").exists() else "memory.limit_in_bytes"
            (group / limit).write_text(str(MEMORY_LIMIT_BYTES))

    def _process_setup(self, name: str) -> Callable[[], object] | None:
        if self._cgroup is None:
            return None
        return partial((self._cgroup / name / "cgroup.procs").write_text, "0")


class Bench:
    """A cluster with a large database. Each method that `STEPS` names prints one row."""

    def __init__(self, cluster: Machines, write_pause_s: float) -> None:
        self.cluster = cluster
        self.file = cluster.directory / "backup.sqlite3"
        self.size = cluster.database("n1").stat().st_size
        self.writer = cluster.worker("n1", BENCH_SCRIPTS=__name__)
        self.write_pause_s = write_pause_s
        self.costs: dict[str, tuple[float, float]] = {}
        """The duration and the CPU time of each step, in seconds per byte."""

    def copy(self) -> None:
        began = time.monotonic()
        cpu_before_s = time.process_time()
        with closing(sqlite3.connect(self.file)) as copy:
            with closing(sqlite3.connect(self.cluster.database("n1"))) as source:
                source.backup(copy)
            with self.file.open("rb") as file:
                os.fsync(file.fileno())
                hashlib.file_digest(file, "sha256")
        self._row(
            "A plain copy", time.monotonic() - began, time.process_time() - cpu_before_s, "", "", ""
        )
        self.file.unlink()

    def backup(self) -> None:
        with self._measuring("`backup`"):
            self._raftctl("backup", str(self.file))

    def join(self) -> None:
        if len(self.cluster.names) < 3:
            name = self.cluster.add_machine()
        else:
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
        name = "n2" if "n2" in self.cluster.names else "n1"
        self.cluster.raftctl(name, *arguments, timeout_s=TIMEOUT_S)

    def _nodes(self) -> list[int]:
        return [self.cluster.nodes[name].pid for name in self.cluster.running]

    @contextmanager
    def _measuring(self, step: str) -> Iterator[None]:
        (stop := self.cluster.directory / "stop").unlink(missing_ok=True)
        for pid in self._nodes():
            reset_peak_memory(pid)
        self.writer.begin("write_until", str(stop), self.write_pause_s)
        cpu_before_s = cpu_s(os.getpid())
        began = time.monotonic()
        try:
            yield
        finally:
            stop.touch()
        seconds = time.monotonic() - began
        used_s = cpu_s(os.getpid()) - cpu_before_s
        latencies, failed = self.writer.result(TIMEOUT_S)
        memory_mib = max(map(peak_memory, self._nodes()))
        self._row(step, seconds, used_s, f"{memory_mib:.0f}", f"{max(latencies):.1f}", str(failed))
        self.cluster.settle(timeout_s=TIMEOUT_S)

    def _row(self, step: str, seconds: float, used_s: float, *cells: str) -> None:
        self.costs[step] = seconds / self.size, used_s / self.size
        print(f"| {step} | {seconds:.1f} | {used_s:.1f} | {' | '.join(cells)} |", flush=True)


STEPS = ("copy", "backup", "join", "verify", "restore", "restart", "archive")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--mebibytes", type=int, nargs="+", default=[475], help="the sizes of the database"
    )
    parser.add_argument("--content", choices=CONTENTS, default="rows")
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=STEPS[:5])
    parser.add_argument("--nodes", type=int, default=3, help="the initial number of nodes")
    parser.add_argument("--pause", type=float, default=0.02, help="the seconds between writes")
    parser.add_argument(
        "--cgroup",
        type=Path,
        help="an empty memory cgroup, in which each machine gets 1 GB including its page cache",
    )


def measure(options: argparse.Namespace, mebibytes: int) -> dict[str, tuple[float, float]]:
    """Print the table for one size, and return `Bench.costs`."""
    with (
        tempfile.TemporaryDirectory(prefix="raftdjango-bench-") as directory,
        Machines(Path(directory), options.nodes, options.cgroup) as cluster,
    ):
        cluster.start_and_migrate()
        cluster.kill()
        fill(cluster, options.content, mebibytes)
        cluster.flush()
        cluster.start()
        for name in cluster.names:
            cluster.await_ready(name, TIMEOUT_S)
        bench = Bench(cluster, options.pause)
        print(f"The database is {bench.size / MIB:,.0f} MiB.\n")
        print(markdown(COLUMNS, []), flush=True)
        for step in options.steps:
            getattr(bench, step)()
        print()
        return bench.costs


def main(options: argparse.Namespace) -> None:
    first, *others = [measure(options, mebibytes) for mebibytes in options.mebibytes]
    if others:
        rows = [
            [step, *(f"{last / base:.2f}" for last, base in zip(costs, first[step], strict=True))]
            for step, costs in others[-1].items()
        ]
        print(markdown(["Operation", "Ratio of time per GB", "Ratio of CPU time per GB"], rows))
