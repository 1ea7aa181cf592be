"""A backup never replaces a database other than the one it came from."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from raftdjango.conf import STORAGE_BACKEND
from raftdjango.ops.adoption.adopt import prepare_file
from raftdjango.ops.backups import database_mark
from raftdjango.ops.backups.backup import back_up
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files.progress import no_progress
from tests.raftdjango.ops.databases import cluster_database, rows
from tests.raftdjango.ops.timelines.archived_sites import ALIASES


@pytest.mark.django_db(databases=ALIASES)
def test_backup_of_another_database_is_rejected(tmp_path):
    database = cluster_database(tmp_path / "db", "UPDATE raftdjango_state SET group_name = 'other'")
    back_up(database, backup := tmp_path / "backup", no_progress)
    for file in (backup, database):
        with pytest.raises(OperationAborted, match=r"Add --database other .* other.sqlite3"):
            prepare_file(file, tmp_path / "new", "default", no_progress)
        prepare_file(file, tmp_path / "new", "other", no_progress)
        assert rows(tmp_path / "new", "PRAGMA application_id") == [(0,)]


def test_backup_keeps_the_projects_application_id(tmp_path):
    script = "UPDATE raftdjango_state SET group_name = 'other'; PRAGMA application_id = -7"
    back_up(cluster_database(tmp_path / "db", script), tmp_path / "backup", no_progress)
    assert rows(tmp_path / "backup", "PRAGMA application_id") == [(-7,)]


class SessionsApart:
    def allow_migrate(self, db, app_label, **hints):
        return (db == "other") == (app_label == "sessions")


@pytest.mark.parametrize(
    ("setup", "tables", "homes"),
    [
        ("uploads", "raft_file", ["other"]),
        ("uploads", "auth_user django_migrations", ["default"]),
        ("uploads", "auth_user raft_file", ALIASES),
        ("router", "django_session django_migrations", ["other"]),
        ("router", "auth_user", ["default"]),
        ("router", "django_session raft_channel_message", ["other"]),
        ("router", "unknown django_migrations", ALIASES),
        ("neither", "auth_user", ALIASES),
    ],
)
def test_a_file_of_an_earlier_release_is_judged_by_its_tables(
    settings, tmp_path, monkeypatch, setup, tables, homes
):
    monkeypatch.setattr(database_mark, "database_path", lambda alias: tmp_path / alias)
    settings.DATABASE_ROUTERS = [SessionsApart()] * (setup == "router")
    if setup == "uploads":
        storage = {"BACKEND": STORAGE_BACKEND, "OPTIONS": {"database": "other"}}
        settings.STORAGES = settings.STORAGES | {"default": storage}
    with closing(sqlite3.connect(tmp_path / "old")) as old:
        old.executescript("".join(f"CREATE TABLE {name} (id);" for name in tables.split()))
    for alias in ALIASES:
        if alias in homes:
            database_mark.check_source_database(alias, tmp_path / "old")
        else:
            with pytest.raises(OperationAborted, match=f"Add --database {homes[0]} "):
                database_mark.check_source_database(alias, tmp_path / "old")
