"""Cache entries do not make a new cluster look like a site with data."""

import shutil
import sqlite3
from contextlib import closing
from unittest.mock import Mock

import pytest
from django.db import connections

from raftdjango.cache.database import CacheDatabase
from raftdjango.cache.options import parse_options
from raftdjango.cli.text.restore import SourcePrinter
from raftdjango.formats.entries import WriteSet, decode_command
from raftdjango.formats.system_tables.cache import SCHEMA
from raftdjango.formats.system_tables.transient import existing_transient_tables
from raftdjango.node.archiving import other_timelines
from raftdjango.node.archiving.other_timelines import OtherTimelines
from raftdjango.ops.adoption.adopt import prepare_file
from raftdjango.ops.backups import database_mark
from raftdjango.ops.backups.database_mark import check_source_database
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.backup_files import ChosenFiles
from raftdjango.ops.restore.request import Source
from raftdjango.ops.restore.source import SourceReader
from raftdjango.ops.timelines import local_cluster
from raftdjango.ops.timelines.resolver import Scope
from raftdjango.utils.files.progress import no_progress
from tests.raftdjango.ops.archives import at
from tests.raftdjango.ops.timelines.archived_sites import ALIASES, restored, site
from tests.support.archive.writing import ArchivedDatabase

__all__ = ["site"]


pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.usefixtures("leave_no_tables"),
]


@pytest.fixture
def use_cache(cache, monkeypatch):
    """A function that applies the write-sets of real cache calls to an archived database."""
    client = connections["other"].replication.client
    propose = client.propose
    bodies = []

    def record(proposal_id, command, **kwargs):
        bodies.append(decode_command(command).body)
        return propose(proposal_id, command, **kwargs)

    with monkeypatch.context() as patch:
        patch.setattr(client, "propose", record)
        cache.set("page", 1)
        cache.clear()
        cache.set("counter", 1)
        cache.incr("counter")
        cache.touch("counter", 5)
        cache.delete("counter")
        cache.set("page", 2)
    write_sets = [body for body in bodies if isinstance(body, WriteSet)]
    assert len(write_sets) == 7
    monkeypatch.setattr(local_cluster, "archive_status", lambda alias: None)

    def use_cache(database):
        for write_set in write_sets:
            version = database.applier.state.schema_version
            assert database.apply(WriteSet(version, write_set.operations)).is_applied
        database.flush()

    return use_cache


@pytest.mark.parametrize("alias", ["default", "other"])
@pytest.mark.parametrize("is_here", [True, False])
def test_restore_skips_a_new_cluster_that_has_only_used_the_cache(use_cache, site, alias, is_here):
    lost = site("a", "09:00").use("09:10")
    new = site("b", "10:00", is_here=is_here)
    use_cache(new.databases[alias])
    assert restored() == lost.names
    new.use("10:10", [alias])
    with pytest.raises(OperationAborted, match="started without the data"):
        restored()


def test_a_site_continues_another_even_if_the_caches_database_was_not_restored(use_cache, site):
    lost = site("a", "09:00").use("09:10", ["default"])
    use_cache(lost.databases["other"])
    new = site("b", "10:00").restore("default").use("10:10", ["default"])
    assert restored() == new.names


def empty_cluster_problem(site, alias):
    database = site.databases[alias]
    watcher = OtherTimelines(database.archive, site.directory / alias)
    watcher.refresh(database.timeline.name, at("12:00"))
    return watcher.empty_cluster_problem


def test_the_warning_about_an_empty_cluster_outlasts_cache_writes(use_cache, site):
    site("a", "09:00").use("09:10")
    new = site("b", "10:00")
    use_cache(new.databases["default"])
    assert "restore latest" in empty_cluster_problem(new, "default")


def test_an_archived_cache_is_not_offered_as_a_sites_data(use_cache, site):
    use_cache(site("a", "09:00").databases["default"])
    assert not empty_cluster_problem(site("b", "10:00"), "default")


def test_a_timeline_without_data_is_read_again_only_after_it_has_grown(site, monkeypatch):
    old = site("a", "09:00")
    new = site("b", "10:00")
    has_data = Mock(wraps=other_timelines.has_data)
    monkeypatch.setattr(other_timelines, "has_data", has_data)
    watcher = OtherTimelines(new.databases["default"].archive, new.directory / "default")
    for _ in range(2):
        watcher.refresh(new.names["default"], at("12:00"))
    names = [call.args[0].name for call in has_data.call_args_list]
    assert names.count(old.names["default"]) == 1
    old.use("11:00")
    watcher.refresh(new.names["default"], at("12:00"))
    assert watcher.empty_cluster_problem


def create_file(path, script):
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(script)
    return path


def newest_file(directory, alias):
    return ChosenFiles(Source(file=str(directory)), [alias]).name(alias)


def test_a_nightly_backup_with_only_a_cache_does_not_hide_an_earlier_site(tmp_path):
    create_file(tmp_path / "default-20250601T03.sqlite3", "CREATE TABLE t (id PRIMARY KEY)")
    create_file(tmp_path / "default-20250602T03.sqlite3", ";".join(SCHEMA))
    with pytest.raises(OperationAborted, match="started without the data"):
        newest_file(tmp_path, "default")


def test_a_nightly_backup_of_an_unused_cache_follows_one_of_a_used_cache(tmp_path):
    create_file(tmp_path / "other-20250601T03.sqlite3", ";".join(SCHEMA))
    newest = create_file(tmp_path / "other-20250602T03.sqlite3", "PRAGMA user_version = 1")
    assert newest_file(tmp_path, "other") == str(newest)


def test_the_caches_tables_do_not_identify_the_database_of_a_backup(tmp_path, monkeypatch):
    backup = create_file(tmp_path / "backup", ";".join(SCHEMA))
    create_file(tmp_path / "default", ";".join(SCHEMA))
    monkeypatch.setattr(database_mark, "database_path", tmp_path.joinpath)
    assert check_source_database("other", backup) is None


@pytest.mark.parametrize("was_used", [True, False])
def test_a_database_for_only_the_cache_can_be_restored(use_cache, site, tmp_path, was_used):
    lost = site("a", "09:00").use("09:10")
    shutil.rmtree(tmp_path / "archive" / "other")
    ids = {"group": "other", "cluster_id": bytes.fromhex("a2" * 16)}
    source = tmp_path / "cache"
    with closing(ArchivedDatabase(tmp_path / "archive", source, time_ms=at("09:00"), **ids)) as db:
        db.timeline.mark(lost.databases["default"].timeline.cluster_id)
        if was_used:
            use_cache(db)
    reader = SourceReader(Source(as_of="latest"), Scope.NEW_CLUSTER, ALIASES)
    results = {"other": {}}
    with reader.open("other", SourcePrinter(Dialog(), results)) as file:
        prepare_file(file.path, tmp_path / "prepared", "other", no_progress)
    assert results["other"]["as_of"]["timeline"] == db.timeline.name
    with closing(sqlite3.connect(tmp_path / "prepared")) as prepared:
        tables = existing_transient_tables(prepared)
        assert bool(tables) == was_used
        assert not any(prepared.execute(f"SELECT * FROM {table}").fetchall() for table in tables)


def test_restoring_rows_keeps_only_sessions_and_locks(cache, settings):
    settings.SESSION_ENGINE = "django.contrib.sessions.backends.cache"
    session_key = "django.contrib.sessions.cacheabc"
    cache.add(session_key, {"user": 1})
    cache.set("page", 1)
    with cache.lock("job") as lock:
        in_other_namespace().discard_values()
        assert lock.owned()
    assert cache.keys("*") == [session_key]


def test_a_restore_empties_every_namespace(cache):
    cache.set("page", 1)
    in_other_namespace().finish_restore(["default"])
    assert cache.get("page") is None


def in_other_namespace():
    return CacheDatabase("other", parse_options({"NAMESPACE": "unused"}))
