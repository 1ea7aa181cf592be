"""Cache entries do not decide which cluster stays in service after a split brain."""

import sqlite3
from contextlib import closing

from raftdjango.formats.system_tables.cache import SCHEMA
from raftdjango.node.guards.precedence import count_rows


def test_cache_entries_do_not_count_as_project_rows(tmp_path):
    with closing(sqlite3.connect(tmp_path / "db", isolation_level=None)) as database:
        database.executescript(";".join(SCHEMA))
        database.execute("INSERT INTO raft_cache VALUES ('', 'page', 100, 0, 0, NULL, x'00')")
        database.execute("INSERT INTO raft_cache_usage VALUES ('', 100, 0)")
        database.execute("CREATE TABLE shop_order AS SELECT 1 AS id")
    assert count_rows(tmp_path / "db") == 1
