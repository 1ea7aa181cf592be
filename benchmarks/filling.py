"""Fill a cluster with a large database, or with many log entries."""

from __future__ import annotations

import os
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.client import proposal_ids
from raftdjango.entries import (
    ApplyResultKind,
    BlindInsert,
    Command,
    Pins,
    Statement,
    Table,
    WriteSet,
    encode_command,
)

if TYPE_CHECKING:
    from pathlib import Path

    from benchmarks.systems import RaftDjango

ROW_BYTES = 1000
CLIENTS = 100
COMMAND_TIMEOUT_S = 3600


def raftctl(system: RaftDjango, *arguments: str) -> float:
    """Run `raftctl` on the second machine, and return the elapsed seconds."""
    began = time.monotonic()
    system.cluster.raftctl("n2", *arguments, timeout_s=COMMAND_TIMEOUT_S)
    return time.monotonic() - began


def fill(path: Path, size: int) -> None:
    """Add a table of `size` MiB to a backup."""
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA journal_mode = OFF")
        connection.execute("PRAGMA synchronous = OFF")
        connection.execute("CREATE TABLE filling (id integer PRIMARY KEY, body text NOT NULL)")
        rows = ((f"{n} ".ljust(ROW_BYTES - 50, "x"),) for n in range(size * 2**20 // ROW_BYTES))
        connection.executemany("INSERT INTO filling (body) VALUES (?)", rows)
        connection.commit()
    os.sync()


def begin_with(system: RaftDjango, size: int) -> None:
    """Add `size` MiB of data to the cluster's database."""
    file = system.directory / "file.sqlite3"
    raftctl(system, "backup", str(file))
    fill(file, size)
    raftctl(system, "restore", str(file), "--yes")
    file.unlink()


def write_entries(system: RaftDjango, count: int) -> None:
    """Append about `count` single-row entries. Bypass the ORM, which would dominate the time."""
    leader = system.node_of("leader", 0)

    def propose(write_set: WriteSet, times: int) -> int:
        with closing(system.cluster.client(leader)) as client:
            for _ in range(times):
                command = Command(proposal_ids.next(), client.cluster_time_ms() + 60_000, write_set)
                outcome = client.propose(command.proposal_id, encode_command(command), timeout_s=60)
                assert outcome.apply_result.kind is ApplyResultKind.APPLIED, outcome
        return outcome.log_index

    sql = "CREATE TABLE IF NOT EXISTS short (id integer PRIMARY KEY AUTOINCREMENT, body text)"
    version = propose(
        WriteSet(0, (Statement(sql, (), Pins(bytes(16), "2026-01-01 00:00:00.000")),)), 1
    )
    row = BlindInsert(Table("short", ("id", "body"), (0,)), (1,), ("x" * 100,), without_key=True)
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(
            pool.map(partial(propose, WriteSet(version, (row,))), [-(-count // CLIENTS)] * CLIENTS)
        )
