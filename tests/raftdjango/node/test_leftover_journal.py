"""A node recovers automatically from a rollback journal left behind by a power failure."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from raftdjango.backends.node_client.local_database import connect_read_only, has_project_tables
from raftdjango.node.errors import StartupError
from tests.support.node.notes import form_with_notes
from tests.support.simulated_nodes.cluster import Cluster

pytestmark = pytest.mark.extended


def interrupt_transaction(database):
    """Leave the files as they are in the middle of a transaction that creates a table."""
    journal = Path(f"{database.resolve()}-journal")
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute("PRAGMA journal_mode = DELETE")
        # With a tiny cache, SQLite has to write to the database file before the commit.
        connection.execute("PRAGMA cache_size = 1")
        connection.execute("BEGIN")
        connection.execute("CREATE TABLE uncommitted AS SELECT zeroblob(200000)")
        contents = {path: path.read_bytes() for path in (database, journal)}
    for path, content in contents.items():
        path.write_bytes(content)
    with closing(connect_read_only(database)) as reader, pytest.raises(sqlite3.Error) as caught:
        reader.execute("PRAGMA schema_version")
    assert caught.value.sqlite_errorcode == sqlite3.SQLITE_READONLY_ROLLBACK


def test_member_replacement_and_replica_start_despite_a_journal():
    with Cluster(3) as cluster:
        notes = form_with_notes(cluster)
        notes.write(3)
        cluster.stop("n2")
        cluster.kill("n3")
        cluster.lose_disk("n3")
        cluster.add_replica("r1", "n1", start=False)
        for name in ("n2", "n3", "r1"):
            interrupt_transaction(cluster.database(name))
            cluster.start(name)
            cluster.await_ready(name)
        notes.assert_everywhere()
        cluster.assert_equal()


def test_ordinary_database_is_safe_to_rename_when_the_error_advises_it():
    with Cluster(1) as cluster:
        database = cluster.database("n1")
        with closing(sqlite3.connect(database)) as connection:
            connection.execute("CREATE TABLE committed (id integer PRIMARY KEY)")
        committed_content = database.read_bytes()
        interrupt_transaction(database)
        with pytest.raises(StartupError, match=r"contains tables \(committed\)"):
            cluster.start()
        assert database.read_bytes() == committed_content


def test_interrupted_creation_leaves_an_empty_machine(tmp_path):
    link = tmp_path / "link"
    link.symlink_to(tmp_path / "db.sqlite3")
    interrupt_transaction(link)
    assert not has_project_tables(link)
