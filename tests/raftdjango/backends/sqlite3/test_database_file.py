"""Connecting succeeds even if the raftnode replaces the database file at that moment."""

from __future__ import annotations

from contextlib import closing

import pytest
from django.db import connection

from raftdjango.backends.sqlite3 import base
from raftdjango.node.applier import open_database
from raftdjango.node.database.installing import _install_by_renaming


@pytest.mark.django_db
def test_connection_opens_a_snapshot_that_was_just_installed(tmp_path, monkeypatch):
    database = tmp_path / "db.sqlite3"
    snapshot = tmp_path / "snapshot"
    open_database(database).close()
    with closing(open_database(snapshot)) as source:
        source.execute("CREATE TABLE installed AS SELECT 7")
    wrapper = connection.copy()
    wrapper.settings_dict["NAME"] = database
    connect = base.LockedConnection

    def connect_and_install(*args, **kwargs):
        opened = connect(*args, **kwargs)
        if snapshot.exists():
            assert _install_by_renaming(snapshot, database)
        return opened

    monkeypatch.setattr(base, "LockedConnection", connect_and_install)
    with closing(wrapper), wrapper.cursor() as cursor:
        assert cursor.execute("SELECT * FROM installed").fetchall() == [(7,)]
