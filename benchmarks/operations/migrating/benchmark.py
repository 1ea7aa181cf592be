"""Run migrations of a large table on plain SQLite and on clusters, while another process writes.

The pause is that writer's longest time without a write. It is compared with the time that the same
migration takes on plain SQLite. Nodes on one machine share its processors and its disk, so a
cluster of one node shows best what a node on a machine of its own would need. The CPU time is
that of `migrate` and of the busiest node together.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.common.processes import cpu_s
from benchmarks.common.systems import PlainSQLite, manage
from tests.support.harness import ROOT, Cluster

SETTINGS = "benchmarks.operations.migrating.settings"
MIGRATIONS = ("0002_alter_field", "0003_foreign_key_and_index", "0004_update")
TIMEOUT_S = 3600
FILL = """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?)
    INSERT INTO migrating_order (number, title, cents, created)
    SELECT i * 7919 % 1000003, printf('Order %d of a long and ordinary day', i * 104729 % 9999991),
        i % 10000, datetime(1700000000 + i, 'unixepoch') FROM n
"""


class Site(NamedTuple):
    """The environment variables of the machine that migrates and of the one that writes."""

    migrating: dict[str, str]
    writing: dict[str, str]
    nodes: tuple[int, ...] = ()
    """The process ids of the raftnodes."""


class Result(NamedTuple):
    migration_s: float
    pause_s: float
    cpu_s: float
    memory_mib: float
    errors: dict[str, int]


def plain_site(directory: Path, rows: int) -> tuple[Site, Path]:
    """Return a plain SQLite site with `rows` orders, and the path of its database."""
    system = PlainSQLite(directory)
    environment = system.environment("n1") | {"DJANGO_SETTINGS_MODULE": SETTINGS}
    manage(environment, "migrate", "migrating", "0001")
    path = Path(system.database("n1")["NAME"])
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("PRAGMA cache_size = -500000")
        connection.execute(FILL, (rows,))
    return Site(environment, environment), path


def cluster_site(stack: ExitStack, directory: Path, size: int, file: Path) -> Site:
    """Return a site on `size` nodes with the default settings, restored from `file`."""
    cluster = stack.enter_context(Cluster(directory, size, django_settings=SETTINGS, forks=False))
    cluster.start()
    cluster.leader()
    cluster.raftctl("n1", "restore", str(file), "--yes", timeout_s=TIMEOUT_S)
    for name in cluster.names:
        with closing(cluster.client(name)) as client:
            client.refresh(timeout_s=TIMEOUT_S)
    nodes = tuple(process.pid for process in cluster.nodes.values())
    return Site(cluster.environment("n1"), cluster.environment(cluster.names[-1]), nodes)


def measure(site: Site, migration: str) -> Result:
    """Run one migration while another process writes."""
    os.sync()
    options = {"cwd": ROOT, "stdout": subprocess.PIPE, "text": True}
    write = [sys.executable, "-m", "benchmarks.operations.migrating.writer"]
    with subprocess.Popen(write, env=site.writing, stdin=subprocess.PIPE, **options) as writer:
        writer.stdout.readline()
        before = {pid: cpu_s(pid) for pid in site.nodes}
        command = [sys.executable, "-m", "benchmarks.operations.migrating.migrate", migration]
        output = subprocess.run(command, env=site.migrating, check=True, **options).stdout
        written = json.loads(writer.communicate("")[0])
    took = re.search(r"OK \(([\d.]+)s\)", output)
    assert took, output
    print(output[output.index("  Applying") : took.end()], file=sys.stderr)
    used_s, memory_mib = map(float, output.split()[-2:])
    used_s += max((cpu_s(pid) - before[pid] for pid in site.nodes), default=0)
    return Result(float(took[1]), written["longest_s"], used_s, memory_mib, written["errors"])


def run_round(rows: int, sizes: list[int]) -> dict[tuple[str, str], Result]:
    """Run each migration on every system in turn."""
    with ExitStack() as stack:
        directory = Path(
            stack.enter_context(tempfile.TemporaryDirectory(prefix="raftdjango-bench-"))
        )
        plain, file = plain_site(directory, rows)
        sites = {"sqlite": plain}
        for size in sizes:
            sites[f"cluster of {size}"] = cluster_site(stack, directory / str(size), size, file)
        return {
            (migration, name): measure(site, migration)
            for migration in MIGRATIONS
            for name, site in sites.items()
        }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--nodes", nargs="+", type=int, default=[1, 3])
    parser.add_argument("--rounds", type=int, default=1)


def main(options: argparse.Namespace) -> None:
    rounds = [run_round(options.rows, options.nodes) for _ in range(options.rounds)]
    print(
        "| Migration | System | Duration (s) | Pause (s) | Ratio to SQLite | CPU time (s) "
        "| Memory (MiB) | Errors |"
    )
    print("|---|---|---|---|---|---|---|---|")
    for migration, name in rounds[0]:
        results = [round_results[migration, name] for round_results in rounds]
        took_s, pause_s, used_s, memory = (
            median(result[column] for result in results) for column in range(4)
        )
        ratio = median(
            round_results[migration, name].pause_s / round_results[migration, "sqlite"].migration_s
            for round_results in rounds
        )
        errors = sorted({kind for result in results for kind in result.errors})
        figures = f"{took_s:.1f} | {pause_s:.1f} | {ratio:.1f} | {used_s:.1f} | {memory:.0f}"
        print(f"| {migration} | {name} | {figures} | {', '.join(errors)} |")
