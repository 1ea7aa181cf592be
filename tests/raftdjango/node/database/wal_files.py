"""Helpers for the tests of SQLite's `-wal` file on simulated nodes."""

import sqlite3

from tests.support.harness import disk_faults


def wal_bytes(cluster, name: str) -> int:
    return disk_faults.beside(cluster.database(name), "-wal").stat().st_size


def open_reader(cluster, name: str) -> sqlite3.Connection:
    reader = sqlite3.connect(cluster.database(name), isolation_level=None)
    reader.execute("BEGIN")
    reader.execute("SELECT count(*) FROM note").fetchall()
    return reader
