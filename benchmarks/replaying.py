"""`python -m benchmarks.replaying 100000 1000000` measures `raftctl backup --as-of` and `history`.

Each archive has one base backup followed by the given number of writes, at a rate of a million per
day. Half of the writes insert an order, a quarter update an order, and a quarter are transactions
that add a line to an order and update its total. No raftnode runs.
"""

from __future__ import annotations

import argparse
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

from raftdjango.archive import files
from raftdjango.entries import (
    BlindInsert,
    BlindUpdate,
    Insert,
    Operation,
    Table,
    Update,
    WriteSet,
    row_digest,
)
from raftdjango.ops.timelines.restore_points import now_ms
from tests.raftdjango.applier.replica import sql
from tests.support.archive.writing import ArchivedDatabase
from tests.support.harness import Cluster

DAY_MS = 86_400_000
WRITES_A_DAY = 1_000_000
BATCH, SEGMENT = 100, 40_000
"""The number of writes per timestamp, and per segment file (about an hour's worth)."""
ORDER = Table("shop_order", ("id", "number", "address", "total", "paid"), (0,))
LINE = Table("shop_line", ("id", "order_id", "price"), (0,))
SCHEMA = (
    "CREATE TABLE shop_order (id integer PRIMARY KEY AUTOINCREMENT, number text UNIQUE,"
    " address text, total integer, paid bool)",
    "CREATE TABLE shop_line (id integer PRIMARY KEY AUTOINCREMENT,"
    " order_id integer REFERENCES shop_order DEFERRABLE INITIALLY DEFERRED, price integer)",
    "CREATE INDEX shop_line_order ON shop_line (order_id)",
)
COMMAND = """
import re, sys, time
from django.core.management import execute_from_command_line
execute_from_command_line(["manage.py", "raftctl", *sys.argv[1:]])
print(time.process_time(), re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1])
"""


def order(key: int) -> tuple[int, str, str, int, int]:
    return key, f"{key * 2654435761 % 2**32:010}", f"{key} Long Street".ljust(100, "."), 0, 0


def write(number: int) -> tuple[Operation, ...]:
    """Return a write's operations. Each group of four writes creates orders `key` and `key + 1`."""
    key = number // 4 * 2 + 1
    step = number % 4
    if step < 2:
        return (BlindInsert(ORDER, (1, 2, 3, 4), order(key + step)[1:], (0,), without_key=True),)
    if step == 2:
        total = Update(ORDER, (key,), row_digest(order(key)), ((3, 25),))
        return Insert(LINE, (key, key, 25)), total
    return (BlindUpdate(ORDER, ((key // 2 + 1,),), ((4, 1),)),)


def make_archive(directory: Path, writes: int) -> None:
    start_ms = now_ms() - writes * DAY_MS // WRITES_A_DAY - 10_000
    with closing(
        ArchivedDatabase(directory / "archive", directory / "db", time_ms=start_ms)
    ) as source:
        source.connection.execute("PRAGMA synchronous = OFF")
        version = source.apply(WriteSet(0, tuple(map(sql, SCHEMA)))).index
        for first in range(0, writes, BATCH):
            bodies = [WriteSet(version, write(number)) for number in range(first, first + BATCH)]
            source.apply(*bodies, time_ms=source.last.time_ms + BATCH * DAY_MS // WRITES_A_DAY)
            if (first + BATCH) % SEGMENT == 0:
                source.flush(files.MERGED)


def measure(cluster: Cluster, *arguments: str) -> str:
    """Run `raftctl` in a new process, and return the cells for its time and its memory."""
    began = time.monotonic()
    output = subprocess.check_output(
        [sys.executable, "-c", COMMAND, *arguments], env=cluster.environment("n1"), text=True
    )
    processor_s, kib = map(float, output.splitlines()[-1].split())
    return f"{time.monotonic() - began:.1f} | {processor_s:.1f} | {kib / 1024:.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("writes", type=int, nargs="+", help=f"multiples of {BATCH}")
    parser.add_argument("--history", action="store_true", help="also list the last hour")
    options = parser.parse_args()
    print("| writes | command | s | processor s | memory, MiB |\n|---|---|---|---|---|")
    for writes in options.writes:
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            make_archive(directory, writes)
            with Cluster(directory, 1, ARCHIVE=str(directory / "archive")) as cluster:
                cells = measure(cluster, "backup", str(directory / "then"), "--as-of", "now")
                print(f"| {writes:,} | `backup --as-of` | {cells} |", flush=True)
                if options.history:
                    print(f"| {writes:,} | `history` | {measure(cluster, 'history')} |", flush=True)
            with closing(sqlite3.connect(directory / "then")) as then:
                assert then.execute("SELECT count(*) FROM shop_line").fetchone() == (writes // 4,)


if __name__ == "__main__":
    main()
