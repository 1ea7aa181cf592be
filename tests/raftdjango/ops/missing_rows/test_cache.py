"""`restore --missing-rows` never restores cache entries."""

import pytest
from django.db import connection

from raftdjango.cache import ReplicatedCache
from raftdjango.formats.system_tables.cache import CACHE_TABLES
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.ops.missing_rows.store_database import Backup, m, sql, uses_store

__all__ = ["m"]

pytestmark = [pytest.mark.extended, uses_store]


def test_the_cache_table_is_rejected(m, tmp_path):
    cache = ReplicatedCache("default", {})
    try:
        cache.add("lock", 1)
        backup = Backup(tmp_path)
        cache.delete("lock")
        with pytest.raises(OperationAborted, match="belongs to the cache"):
            backup.restore("raft_cache")
    finally:
        sql(*[f"DROP TABLE {table}" for table in CACHE_TABLES])


def test_a_project_table_named_raft_cache_is_restored(m, tmp_path):
    sql("CREATE TABLE raft_cache (id integer PRIMARY KEY)", "INSERT INTO raft_cache VALUES (1)")
    try:
        backup = Backup(tmp_path)
        sql("DELETE FROM raft_cache")
        backup.restore("raft_cache")
        with connection.cursor() as cursor:
            assert cursor.execute("SELECT id FROM raft_cache").fetchall() == [(1,)]
    finally:
        sql("DROP TABLE raft_cache")
