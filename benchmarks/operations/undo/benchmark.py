"""Time the history of a busy day, and the preview of an undo at the start of that day.

One node has a large table. A request changes 64 of its rows, and other requests then make the day's
commits as fast as they can. The durations of the commands include the start of their process.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import signal
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from benchmarks.common.processes import peak_memory
from benchmarks.common.tables import markdown
from tests.support.harness import ROOT, Cluster
from tests.support.waiting import wait_until

SETTINGS = "benchmarks.operations.undo.settings"
ROW_BYTES = 262
"""The size of an item on disk, including its index entry."""
WRITERS = 4
TIMEOUT_S = 3600
MIB = 1 << 20

Figures = tuple[float, float, float]
"""The duration in seconds, the CPU time in seconds and the peak memory in MiB."""


def add_items(database: Path, count: int) -> None:
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.executescript(f"""
            PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;
            WITH RECURSIVE n(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n LIMIT {count})
            INSERT INTO project_item
                (id, owner, name, note, token, price, weight, active, count, created)
            SELECT n, n / 40, 'item ' || n, '{"some words " * 14}', lower(hex(randomblob(16))),
                n % 1000, 1.5, 1, 0, '2026-01-01 00:00:00' FROM n;
            PRAGMA journal_mode = WAL;
        """)


@contextmanager
def busy_site(directory: Path, *, mebibytes: int, commits: int, tables: int) -> Iterator[Cluster]:
    """Run a site whose archive has the mistake, followed by the commits and the new tables."""
    items = mebibytes * MIB // ROW_BYTES
    archive = directory / "archive"
    archive.mkdir(mode=0o700)
    with Cluster(directory, 1, django_settings=SETTINGS, forks=False) as cluster:
        cluster.start_and_migrate()
        cluster.stop("n1")
        add_items(cluster.database("n1"), items)
        cluster.settings["ARCHIVE"] = str(archive)
        cluster.start()
        cluster.await_ready("n1", TIMEOUT_S)
        wait_until(lambda: any(archive.rglob("*.base")), "the base backup", timeout_s=TIMEOUT_S)
        writers = [cluster.worker("n1") for _ in range(WRITERS)]
        writers[0].call("make_mistake", timeout_s=TIMEOUT_S)
        for writer in writers:
            writer.begin("serve", commits // WRITERS, items)
        for writer in writers:
            writer.result(TIMEOUT_S)
        writers[0].call("create_tables", tables, timeout_s=TIMEOUT_S)
        cluster.dismiss_workers()
        yield cluster


def time_command(cluster: Cluster, *arguments: str) -> Figures:
    command = [sys.executable, "-m", "django", "raftctl", *arguments]
    began = time.monotonic()
    with subprocess.Popen(
        command, cwd=ROOT, env=cluster.environment("n1"), stdout=subprocess.DEVNULL
    ) as process:
        _, status, usage = os.wait4(process.pid, 0)
    assert status == 0, command
    return time.monotonic() - began, usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024


def time_page(cluster: Cluster) -> Figures:
    worker = cluster.worker("n1")
    duration_s, cpu_s = worker.call("load_history_page", timeout_s=TIMEOUT_S)
    memory = peak_memory(worker.process.pid)
    cluster.dismiss_workers()
    return duration_s, cpu_s, memory


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--mebibytes", type=int, default=1000, help="the size of the database")
    parser.add_argument("--commits", type=int, default=100_000)
    parser.add_argument("--tables", type=int, default=0, help="then create this many tables")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--hold", action="store_true", help="keep the site running afterward, until Ctrl-C"
    )


def main(options: argparse.Namespace) -> None:
    size = {name: getattr(options, name) for name in ("mebibytes", "commits", "tables")}
    with tempfile.TemporaryDirectory() as directory, busy_site(Path(directory), **size) as cluster:
        found = cluster.raftctl("n1", "history", "--origin=close", "--json", timeout_s=TIMEOUT_S)
        (mistake,) = json.loads(found)["changes"]
        operations = {
            "`history`": lambda: time_command(cluster, "history"),
            "The admin's list": lambda: time_page(cluster),
            "`undo --dry-run`": lambda: time_command(cluster, "undo", mistake["id"], "--dry-run"),
        }
        rows = []
        for name, operation in operations.items():
            rounds = [operation() for _ in range(options.rounds)]
            duration_s, cpu_s, memory = map(statistics.median, zip(*rounds, strict=True))
            rows.append([name, f"{duration_s:.1f}", f"{cpu_s:.1f}", f"{memory:.0f}"])
        print(f"The database has {cluster.database('n1').stat().st_size / MIB:,.0f} MiB.\n")
        print(markdown(["Operation", "Duration (s)", "CPU time (s)", "Memory (MiB)"], rows))
        if options.hold:
            node = shlex.quote(cluster.environment("n1")["CLUSTER_NODE"])
            print(f"\nThe mistake is change {mistake['id']}. To use the site, run:")
            print(f"export DJANGO_SETTINGS_MODULE={SETTINGS} CLUSTER_NODE={node}", flush=True)
            signal.pause()
