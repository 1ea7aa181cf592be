"""A database file that cannot be read is never mistaken for an empty database."""

import sqlite3
from contextlib import closing

from raftdjango.backends.node_client.local_database import has_project_tables
from raftdjango.formats.system_tables import cache
from raftdjango.hosting.container import records


def test_corrupt_file_counts_as_data_that_a_restore_must_not_overwrite(tmp_path):
    path = tmp_path / "db.sqlite3"
    path.touch()
    assert not has_project_tables(path)
    path.write_bytes(b"corrupt " * 1024)
    assert has_project_tables(path)


def test_the_tables_of_a_pause_and_of_the_cache_are_not_data(tmp_path):
    path = tmp_path / "db.sqlite3"
    with closing(sqlite3.connect(path)) as database:
        for statement in (records.CREATE_CONTAINER_TABLE, *cache.SCHEMA):
            database.execute(statement)
        assert not has_project_tables(path)
        database.execute("CREATE TABLE shop_order (id)")
        assert has_project_tables(path)
