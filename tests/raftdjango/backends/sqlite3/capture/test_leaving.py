"""Triggers fire once on the cluster, and keep firing if the project changes `ENGINE` back."""

from __future__ import annotations

import io
import sqlite3
from contextlib import closing

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connection
from django.db.backends.sqlite3.base import DatabaseWrapper

from raftdjango.backends.sqlite3 import writes
from raftdjango.backends.sqlite3.capture.project_triggers import CONDITION
from raftdjango.formats.sql.pinning import IS_PLAIN_CONNECTION_SQL, Pinning
from raftdjango.integration.checks import databases
from raftdjango.node.applier import open_for_editing
from raftdjango.ops.backups.plain_sqlite import make_ordinary
from tests.support.backend.helpers import elsewhere, raw
from tests.support.flushing import dropping_new_objects

TRIGGER = (
    "CREATE TRIGGER {0} BEFORE INSERT ON item {1} BEGIN INSERT INTO log VALUES (NULL, '{0}'); END"
)
SKIP = "CREATE TRIGGER skip BEFORE INSERT ON item WHEN NEW.id = 9 BEGIN SELECT RAISE(IGNORE); END"
LOG = "SELECT what FROM log ORDER BY id"


@pytest.fixture(autouse=True)
def tables(transactional_db):
    with dropping_new_objects():
        raw("CREATE TABLE item (id INTEGER PRIMARY KEY)")
        raw("CREATE TABLE log (id INTEGER PRIMARY KEY, what)")
        yield


@pytest.fixture
def copy_file(tmp_path):
    def copy():
        path = tmp_path / "copy.sqlite3"
        with (
            closing(sqlite3.connect(connection.settings_dict["NAME"])) as source,
            closing(sqlite3.connect(path)) as target,
        ):
            source.backup(target)
        return path

    return copy


def insert_with_plain_sqlite(path, key):
    with closing(sqlite3.connect(path)) as plain:
        plain.execute("INSERT INTO item VALUES (?)", (key,))
        return plain.execute(LOG).fetchall()


@pytest.mark.parametrize("when", ["", "WHEN NEW.id > 0"])
def test_trigger_fires_with_plain_sqlite(when, copy_file):
    raw(TRIGGER.format("first", when))
    raw("INSERT INTO item VALUES (1)")
    assert elsewhere(lambda: raw(LOG)) == [("first",)]
    assert insert_with_plain_sqlite(copy_file(), 2) == [("first",), ("first",)]


def test_trigger_does_not_fire_in_a_copy_that_raftdjango_edits(copy_file):
    raw(TRIGGER.format("first", ""))
    with open_for_editing(copy_file()) as copy:
        copy.execute("INSERT INTO item VALUES (1)")
        assert copy.execute(LOG).fetchall() == []


def test_backup_keeps_the_order_of_the_triggers(copy_file):
    raw(TRIGGER.format("first", ""))
    raw(SKIP)
    path = copy_file()
    with open_for_editing(path) as copy:
        make_ordinary(copy)
    assert insert_with_plain_sqlite(path, 9) == []


def test_condition_works_with_an_untrusted_schema():
    # Before SQLite 3.45, the JSONField of the test models would need a trusted schema too.
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("PRAGMA trusted_schema = OFF")
        Pinning(database).install()
        database.execute(f"CREATE VIEW is_plain AS SELECT {IS_PLAIN_CONNECTION_SQL}")
        assert database.execute("SELECT * FROM is_plain").fetchall() == [(0,)]


@pytest.fixture
def old_triggers(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(writes, "make_replicable", lambda connection, sql, virtual: sql)
        raw(TRIGGER.format("first", f"WHEN {CONDITION}"))
        raw(SKIP)
        raw(TRIGGER.format("second", f"WHEN {CONDITION} AND ( NEW.id > 0\n)"))


def connect_with_djangos_backend(path):
    stock = DatabaseWrapper({**connection.settings_dict, "NAME": str(path), "OPTIONS": {}})
    with closing(stock):
        stock.connect()


@pytest.mark.usefixtures("old_triggers")
def test_migrate_recreates_the_triggers_of_release_0_9(copy_file, settings, monkeypatch):
    path = copy_file()
    stock = {"ENGINE": databases.STOCK_ENGINE, "NAME": path}
    with monkeypatch.context() as patch:
        patch.setitem(settings.DATABASES, "stock", stock)
        assert [error.id for error in databases.check_stock_engine()] == ["raftdjango.E039"]
    with pytest.raises(ImproperlyConfigured, match="would never fire: first, second"):
        connect_with_djangos_backend(path)

    for is_needed in (True, False):
        output = io.StringIO()
        call_command("migrate", stdout=output, skip_checks=True)
        assert ("Recreating the triggers" in output.getvalue()) is is_needed

    connect_with_djangos_backend(copy_file())
    # SQLite fires the newest trigger first.
    assert insert_with_plain_sqlite(path, 1) == [("second",), ("first",)]
    assert insert_with_plain_sqlite(path, 9) == [("second",)]


def test_migrate_keeps_the_place_of_full_text_triggers(monkeypatch):
    raw("CREATE TABLE page (id INTEGER PRIMARY KEY, title)")
    raw("CREATE VIRTUAL TABLE search USING fts5 (title, content='page', content_rowid='id')")
    add = "INSERT INTO search (rowid, title) VALUES (NEW.id, NEW.title);"
    remove = "INSERT INTO search (search, rowid, title) VALUES ('delete', OLD.id, OLD.title);"
    trim = "UPDATE page SET title = trim(title) WHERE id = NEW.id;"
    with monkeypatch.context() as patch:
        patch.setattr(writes, "make_replicable", lambda connection, sql, virtual: sql)
        raw(f"CREATE TRIGGER trimmed AFTER INSERT ON page WHEN {CONDITION} BEGIN {trim} END")
    raw(f"CREATE TRIGGER added AFTER INSERT ON page BEGIN {add} END")
    raw(f"CREATE TRIGGER changed AFTER UPDATE ON page BEGIN {remove} {add} END")

    call_command("migrate", verbosity=0, skip_checks=True)
    # If `trimmed` fired before `added`, `changed` would remove words that the index does not have.
    raw("INSERT INTO page VALUES (1, ' raft ')")
    assert raw("SELECT title FROM search WHERE search MATCH 'raft'") == [("raft",)]


@pytest.mark.usefixtures("old_triggers")
def test_migrate_accepts_an_old_trigger_that_fills_a_full_text_table_without_order(monkeypatch):
    raw("CREATE VIRTUAL TABLE search USING fts5 (title)")
    fill = "INSERT INTO search (title) SELECT id FROM item WHERE id = NEW.id;"
    with monkeypatch.context() as patch:
        patch.setattr(writes, "table_filled_without_order", lambda sql, names: None)
        raw(f"CREATE TRIGGER added AFTER INSERT ON item BEGIN {fill} END")

    call_command("migrate", verbosity=0, skip_checks=True)
    triggers = raw("SELECT name FROM sqlite_master WHERE type = 'trigger' ORDER BY rowid")
    assert triggers == [("first",), ("skip",), ("second",), ("added",)]
