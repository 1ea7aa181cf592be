"""Measure the throughput and latency of writes through the ORM, without HTTP or network delay.

The systems run in alternation, and each figure is the median over the rounds. The CPU time is that
of the busiest server, which is normally the leader or the primary.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.common.processes import cpu_s
from benchmarks.common.systems import SYSTEMS, PostgreSQL, System
from benchmarks.common.tables import figure, markdown
from benchmarks.common.timing import add_seconds_option
from benchmarks.writes.workloads import WORKLOADS
from benchmarks.writes.writers import Writers

COLUMNS = [
    "Workload",
    "Writers",
    "System",
    "Rows per second",
    "Median (ms)",
    "99th percentile (ms)",
    "Server CPU time per call (ms)",
]


class Measurement(NamedTuple):
    rows_per_s: float
    median_ms: float
    p99_ms: float
    server_cpu_ms: float


def measure(system: System, workload: str, count: int, options: argparse.Namespace) -> Measurement:
    """Run one round with `count` writers."""
    assignments = [(workload, system.node_of(options.placement, number)) for number in range(count)]
    writers = Writers(system, assignments, options.seconds)
    cpu_before_s = {process.pid: cpu_s(process.pid) for process in system.processes.values()}
    reports = writers.run()
    used_s = max((cpu_s(pid) - before_s for pid, before_s in cpu_before_s.items()), default=0)
    latencies_s = sorted(latency for report in reports for latency in report["latencies_s"])
    return Measurement(
        rows_per_s=sum(report["rows"] / report["elapsed_s"] for report in reports),
        median_ms=1000 * median(latencies_s),
        p99_ms=1000 * latencies_s[len(latencies_s) * 99 // 100],
        server_cpu_ms=1000 * used_s / len(latencies_s),
    )


def table_rows(systems: list[System], options: argparse.Namespace) -> Iterator[list[str]]:
    for workload, count in itertools.product(options.workloads, options.writers):
        rounds: dict[str, list[Measurement]] = {system.name: [] for system in systems}
        for _, system in itertools.product(range(options.rounds), systems):
            rounds[system.name].append(measure(system, workload, count, options))
        for name, measurements in rounds.items():
            cells = [figure(median(column)) for column in zip(*measurements, strict=True)]
            yield [f"`{workload}`", str(count), name, *cells]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    names = [system.name for system in SYSTEMS]
    add("--systems", nargs="+", choices=names, default=["postgresql", "raftdjango"])
    add("--workloads", nargs="+", choices=list(WORKLOADS), default=["create", "atomic"])
    add("--writers", nargs="+", type=int, default=[8], help="the numbers of processes")
    add(
        "--placement",
        choices=["leader", "follower", "spread"],
        default="leader",
        help="where raftdjango's writers run",
    )
    add("--rounds", type=int, default=3)
    add_seconds_option(parser)


def main(options: argparse.Namespace) -> None:
    if PostgreSQL.name in options.systems:
        if PostgreSQL.programs() is None:
            sys.exit("PostgreSQL is not installed. Install it, or pass --systems raftdjango.")
        print(PostgreSQL.version(), end="\n\n")
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rows-")))
        directory.chmod(0o755)  # PostgreSQL may run as another user.
        systems = [kind(directory) for kind in SYSTEMS if kind.name in options.systems]
        for system in systems:
            stack.callback(system.stop)
            system.start()
        print(markdown(COLUMNS, table_rows(systems, options)))
