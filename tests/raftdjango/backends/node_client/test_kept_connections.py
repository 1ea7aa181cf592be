"""A service polls through one connection, which is never stale and never in anybody's way."""

import os
import sqlite3
from pathlib import Path

import pytest

from raftdjango.backends.node_client import kept_connections, retirement
from raftdjango.backends.node_client.kept_connections import reading
from raftdjango.conf import get_settings
from raftdjango.formats.data_dir import layout
from raftdjango.formats.system_tables.schema import STATE, create_tables
from raftdjango.formats.system_tables.site_tables import RETIRED_TABLE
from raftdjango.node.applier.checkpoints import empty_wal
from raftdjango.node.database.quarantine import quarantine_database


class Raftnode:
    """Owns the database file and its marker, as a raftnode does."""

    def __init__(self, path):
        self.path = path
        self.marker = get_settings().group_dir("default") / layout.WAL_EMPTIED
        self.marker.parent.mkdir()
        self.marker.touch()
        self.open()

    def open(self):
        self.connection = sqlite3.connect(self.path, isolation_level=None, timeout=0)
        self.connection.execute("PRAGMA journal_mode = WAL")
        create_tables(self.connection)
        self.connection.execute(f"UPDATE {STATE} SET applied_index = 1")

    def retire(self, release):
        self.connection.execute(retirement.CREATE_RETIRED_TABLE)
        self.connection.execute(f"INSERT INTO {RETIRED_TABLE} VALUES (?, '')", [release])


@pytest.fixture
def node(settings, tmp_path, monkeypatch):
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path}
    node = Raftnode(tmp_path / "db.sqlite3")
    monkeypatch.setattr(kept_connections, "database_path", lambda alias: node.path)
    kept_connections.start_keeping()
    yield node
    kept_connections.stop_keeping()
    node.connection.close()


def poll():
    with reading("default") as connection:
        connection.execute("SELECT name FROM sqlite_master").fetchall()
        return connection


def is_open(connection):
    try:
        connection.execute("SELECT 1").fetchall()
    except sqlite3.ProgrammingError:
        return False
    return True


def test_one_connection_sees_new_tables_and_rows(node):
    connection = poll()
    assert not retirement.is_retired("old")
    node.retire("older")
    assert not retirement.is_retired("old")
    node.retire("old")
    assert retirement.is_retired("old")
    assert poll() is connection


def test_the_log_can_be_emptied_between_polls(node):
    assert is_open(poll())
    node.retire("old")
    assert empty_wal(node.connection)


def test_a_healed_database_is_noticed(node):
    node.retire("old")
    connection = poll()
    node.connection.close()
    quarantine_database(node.path)
    node.open()
    assert not retirement.is_retired("old")
    assert not is_open(connection)


def test_a_database_that_was_moved_away_is_released_and_reads_as_empty(node):
    node.retire("old")
    connection = poll()
    node.path.rename(node.path.with_name("aside"))
    assert not retirement.is_retired("old")
    assert not is_open(connection)
    assert not node.path.exists()


@pytest.mark.parametrize("suffix", ["-wal", "-shm"])
def test_a_replaced_log_is_noticed_behind_a_symbolic_link(node, suffix):
    file = Path(f"{node.path}{suffix}")
    link = node.path.with_name("link")
    link.symlink_to(node.path)
    node.path = link
    connection = poll()
    assert poll() is connection
    assert empty_wal(node.connection)
    file.unlink()
    assert poll() is not connection


def test_a_database_without_data_stays_free_for_a_download(node):
    node.connection.execute(f"UPDATE {STATE} SET applied_index = 0")
    assert not is_open(poll())


def test_a_database_of_an_earlier_release_stays_free_for_the_repair_of_its_log(node):
    node.marker.unlink()
    assert not is_open(poll())


def test_only_a_service_keeps_its_connection(node):
    connection = poll()
    kept_connections.stop_keeping()
    assert not is_open(connection)
    assert not is_open(poll())


def test_a_connection_that_is_in_use_when_the_service_stops_is_closed(node):
    poll()
    with reading("default") as connection:
        kept_connections.stop_keeping()
    assert not is_open(connection)


def test_a_connection_is_not_shared_by_overlapping_reads(node):
    with reading("default") as outer:
        inner = poll()
        assert inner is not outer
    assert [is_open(outer), is_open(inner)] == [False, True]


def test_a_connection_is_closed_after_an_error(node):
    with pytest.raises(sqlite3.OperationalError), reading("default") as connection:
        connection.execute("SELECT * FROM missing")
    assert not is_open(connection)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_no_connection_survives_a_fork(node):
    connection = poll()
    child = os.fork()
    if not child:
        os._exit(is_open(connection))
    assert os.waitpid(child, 0)[1] == 0
