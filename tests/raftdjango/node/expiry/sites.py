"""Lets days pass on a simulated cluster, and searches its disks for deleted data."""

from __future__ import annotations

import sqlite3
from pathlib import Path
from types import SimpleNamespace

from raftdjango.formats.entries import ApplyResultKind, BlindDelete, BlindInsert, Table, WriteSet
from raftdjango.node.archiving import base_backups
from raftdjango.node.database import wal_truncation
from raftdjango.node.expiry import log, unused_uploads
from raftdjango.storage.tables import SCHEMA, UNUSED_RETENTION_S
from tests.support.node.nodes import NODE_TIMEOUT_S, NOTES, command, insert, run_sql
from tests.support.simulated_nodes import clockwork
from tests.support.simulated_nodes.stand_ins import EPOCH_S

DAY_S = 24 * 3600
CHECK_S = 2
SECRET = "ada.lovelace@example.org"
FILES = Table(
    "raft_file", ("bucket", "name", "content", "size", "sha256", "created", "modified"), (0, 1)
)


def shorten_intervals(monkeypatch) -> None:
    """Simulating minutes is expensive, so let the nodes check every few seconds instead."""
    monkeypatch.setattr(log, "CHECK_INTERVAL_S", CHECK_S)
    monkeypatch.setattr(unused_uploads, "CHECK_INTERVAL_S", CHECK_S)
    monkeypatch.setattr(wal_truncation, "WAL_LIFETIME_S", CHECK_S)


def keep_deleted_content_by_default(monkeypatch) -> None:
    """Imitate a build of SQLite without `SQLITE_SECURE_DELETE`."""

    def connect(*arguments, connect=sqlite3.connect, **options):
        connection = connect(*arguments, **options)
        connection.execute("PRAGMA secure_delete = OFF").fetchall()
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect)


def allow_archiving(monkeypatch) -> None:
    """Make the archiver wait for a comparison in virtual time."""

    def wait(futures, timeout_s):
        clockwork.sleep(timeout_s)
        return SimpleNamespace(done=[future for future in futures if future.done()])

    monkeypatch.setattr(base_backups, "wait", wait)


def pass_days(cluster, *steps: float, seconds: float = 4 * CHECK_S) -> None:
    """Advance all wall clocks by each number of days in turn, and let the nodes react."""
    cluster.pass_time(CHECK_S + 1)
    for days in steps:
        for name in cluster.names + cluster.replicas:
            cluster[name].clock_ahead_s += days * DAY_S
        cluster.pass_time(seconds)


def wall_time(cluster) -> float:
    return EPOCH_S + cluster.now + cluster["n1"].clock_ahead_s


def commit(cluster, *operations, through: str = "n1") -> int:
    client = cluster.client(through)
    proposal = command(WriteSet(cluster.version, operations), client=client)
    outcome = client.propose(*proposal, timeout_s=NODE_TIMEOUT_S)
    assert outcome.apply_result.kind is ApplyResultKind.APPLIED, outcome
    return outcome.log_index


def write_and_erase(cluster, key: int = 1) -> int:
    """Insert a note with the secret, delete the note, and return the index of the deletion."""
    commit(cluster, *insert(cluster.version, key, SECRET).operations)
    return commit(cluster, BlindDelete(NOTES, ((key,),)))


def create_file_tables(cluster) -> None:
    cluster.version = run_sql(cluster.client("n1"), *SCHEMA)


def row(table: Table, *values) -> BlindInsert:
    return BlindInsert(table, tuple(range(len(values))), values)


def upload(cluster, content: str, data: bytes, *, chunks: int, has_file=False, is_unused=True):
    """Store an upload's rows as `FileTables` does. By default, the file has just been deleted."""
    rows = [row(unused_uploads.CHUNKS, content, n * len(data), data) for n in range(chunks)]
    size = chunks * len(data)
    if has_file:
        rows.append(row(FILES, "default", content, content, size, "", 0.0, 0.0))
    if is_unused:
        rows.append(
            row(unused_uploads.UNUSED, content, size, wall_time(cluster) + UNUSED_RETENTION_S)
        )
    commit(cluster, *rows)


def files_with_secret(cluster, name: str) -> list[str]:
    """Return the paths of all files on a machine that contain the secret."""
    directory: Path = cluster[name].directory
    paths = [path for path in directory.rglob("*") if path.is_file()]
    return [str(path.relative_to(directory)) for path in paths if _has_secret(path)]


def _has_secret(path: Path) -> bool:
    return SECRET.encode() in path.read_bytes()
