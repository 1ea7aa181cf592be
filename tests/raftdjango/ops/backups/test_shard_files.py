"""The primary keys in a backup show which shard it belongs to, even without a database mark."""

import pytest

from raftdjango.backends.sqlite3.shard_limits import auto_increment_range
from raftdjango.ops.backups import shard_files
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.ops.databases import stock_database


@pytest.mark.parametrize(
    ("source", "target", "message"),
    [
        ("shard_1", "shard_0", "--database shard_1"),
        ("shard_0", "default", "--database shard_0"),
        ("default", "shard_0", "not a backup of shard_0"),
    ],
)
def test_backup_replaces_only_its_own_database(tmp_path, monkeypatch, source, target, message):
    monkeypatch.setattr(shard_files, "all_shards", lambda: ["shard_0", "shard_1"])
    key = 1 if source == "default" else auto_increment_range(source).start
    backup = stock_database(
        tmp_path / "backup",
        "CREATE TABLE django_migrations (id integer PRIMARY KEY AUTOINCREMENT);"
        f"INSERT INTO django_migrations VALUES ({key});",
    )
    shard_files.check_source_shard(source, backup)
    with pytest.raises(OperationAborted, match=message):
        shard_files.check_source_shard(target, backup)
