"""Writers do not wait for a long migration's checkpoint, and the WAL stays bounded."""

from __future__ import annotations

from unittest import mock

from raftdjango.applier import checkpoints, engine
from raftdjango.entries import ApplyResultKind, MigrationLock
from tests.raftdjango.applier.replica import NEVER_MS, Replica, sql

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
