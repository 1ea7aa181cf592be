"""Writers do not wait for a long migration's checkpoint, and the WAL stays bounded."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from functools import partial
from unittest import mock

import pytest

from raftdjango.formats.entries import ApplyResultKind, MigrationLock
from raftdjango.node.applier import checkpoints, engine
from tests.raftdjango.node.applier.replica import NEVER_MS, Replica, sql

SIZE = 6_000_000


def test_wal_is_checkpointed_between_long_migrations(tmp_path, monkeypatch):
    start = mock.Mock(wraps=checkpoints.start_checkpoint)
    monkeypatch.setattr(checkpoints, "start_checkpoint", start)
    monkeypatch.setattr(engine, "LONG_MIGRATION_THRESHOLD_S", -1)
    node = Replica("CREATE TABLE t (id integer PRIMARY KEY, v)", path=tmp_path / "db")
    for _ in range(3):
        node.do(MigrationLock(b"me", NEVER_MS))
        result = node.apply(sql("INSERT INTO t (v) VALUES (zeroblob(?))", SIZE), fence=b"me")
        assert result.kind is ApplyResultKind.APPLIED
    node.applier.finish_checkpoint()
    assert start.call_count == 3
    assert (tmp_path / "db-wal").stat().st_size < 1.5 * SIZE


def after_large_transaction(manager):
    with manager.in_background():
        pass
    manager.finish_pending()


@pytest.mark.parametrize("run", [checkpoints.Checkpoints.truncate, after_large_transaction])
def test_a_snapshot_is_held_during_every_checkpoint(run, tmp_path, monkeypatch):
    """Without a snapshot, a migration that spills could restart the log during the checkpoint."""
    path = tmp_path / "db"
    connect = sqlite3.connect
    was_held = []

    class Observed(sqlite3.Connection):
        def execute(self, text, *parameters):
            if "wal_checkpoint" not in text:
                return super().execute(text, *parameters)
            rows = super().execute(text).fetchall()
            # Only a snapshot can keep a later commit from being copied.
            with closing(connect(path, isolation_level=None)) as other:
                other.execute("INSERT INTO t VALUES (1)")
                [(_, frames, copied)] = other.execute("PRAGMA wal_checkpoint").fetchall()
            was_held.append(copied < frames)
            return Rows(rows)

    class Rows(list):
        fetchall = list.copy

    monkeypatch.setattr(sqlite3, "connect", partial(connect, factory=Observed))
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (v)")
        run(checkpoints.Checkpoints(connection))
    assert len(was_held) >= 2
    assert all(was_held)
