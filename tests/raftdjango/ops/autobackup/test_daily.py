"""Daily backups go only to private locations, and retention deletes only its own old files."""

from __future__ import annotations

import io
import json
import os
import re
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage, InMemoryStorage
from django.core.management import CommandError, call_command

from raftdjango.checks import check_backups
from raftdjango.fileio.locations import StorageLocation
from raftdjango.node.problems import ProblemKind
from raftdjango.ops.autobackup import daily
from raftdjango.ops.backups.runs.catalog import Catalog
from raftdjango.ops.backups.runs.record import append_record
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health import container
from raftdjango.ops.health.status import Unreachable
from raftdjango.ops.restore.request import Source
from raftdjango.ops.restore.source import SourceReader
from raftdjango.ops.subcommands import services
from raftdjango.ops.timelines.resolver import Scope
from tests.raftdjango.ops.databases import stock_database

SERIES = "task-0123abcd"


@pytest.fixture
def migration():
    """The only row in each database's `django_migrations` table."""
    return {"applied": "2025-01-01 00:00:00"}


@pytest.fixture
def failing_aliases(monkeypatch, migration):
    failing = {}

    def write(alias, target, attempt):
        if alias in failing:
            raise failing[alias]
        with closing(sqlite3.connect(target)) as backup:
            sql = "CREATE TABLE django_migrations AS SELECT ? AS app, ? AS applied"
            backup.execute(sql, (alias, migration["applied"]))
        append_record(target, attempt.run, attempt.next_time_ms())
        return 7

    monkeypatch.setattr(daily, "backup_order", lambda: ["default", "other"])
    monkeypatch.setattr(daily, "_write_restorable_backup", write)
    monkeypatch.setattr(daily, "record_backup", lambda *args, **kwargs: None)
    return failing


@pytest.mark.parametrize("error", [OperationAborted, Unreachable])
def test_failing_database_keeps_its_backups_and_does_not_stop_the_others(failing_aliases, error):
    storage = InMemoryStorage()
    storage.save("by-hand/other.sqlite3", ContentFile(b"data"))
    location = StorageLocation("the bucket", storage)
    old_default, old_other = daily.back_up_site(location, 1, asked_by="", series=SERIES)
    failing_aliases["default"] = error("The disk is full.")
    for _ in range(2):
        with pytest.raises(OperationAborted, match=r"database default .* The disk is full"):
            daily.back_up_site(location, 1, asked_by="", series=SERIES)
    assert storage.exists(old_default)
    assert storage.exists(old_other)
    runs, _ = storage.listdir("")
    assert sum(storage.exists(f"{run}/other.sqlite3") for run in runs) == 3
    assert storage.exists("by-hand/other.sqlite3")


def test_new_backup_is_kept_even_if_others_have_later_names(failing_aliases, tmp_path):
    (tmp_path / f"default-29990101T000000000000-{SERIES}.sqlite3").touch()
    names = daily.back_up_site(tmp_path, 1, asked_by="", series=SERIES)
    assert set(names) < set(map(str, tmp_path.iterdir()))


def test_new_backup_in_a_storage_is_kept_even_if_others_have_later_names(failing_aliases):
    storage = InMemoryStorage()
    location = StorageLocation("the bucket", storage)
    for name in daily.back_up_site(location, 1, asked_by="", series=SERIES):
        storage.save(re.sub(r"\d{8}T", "29990101T", name), ContentFile(b"data"))
    names = daily.back_up_site(location, 1, asked_by="", series=SERIES)
    assert [storage.exists(name) for name in names] == [True, True]


@pytest.mark.parametrize("time", ["20250101T0300", "20250101T030000000000-before-upgrade"])
def test_backup_that_an_operator_has_named_is_kept(failing_aliases, tmp_path, time):
    backup = tmp_path / f"default-{time}.sqlite3"
    backup.touch()
    names = daily.back_up_site(tmp_path, 1, asked_by="", series=SERIES)
    assert set(map(str, tmp_path.iterdir())) == {*names, str(backup)}


@pytest.mark.parametrize("is_remote", [False, True])
def test_site_that_started_empty_keeps_the_backups_of_the_lost_site(
    failing_aliases, migration, tmp_path, is_remote
):
    storage = InMemoryStorage() if is_remote else FileSystemStorage(tmp_path)
    destination = StorageLocation("the bucket", storage) if is_remote else tmp_path
    lost_site = [
        name
        for _ in range(2)
        for name in daily.back_up_site(destination, 2, asked_by="", series=SERIES)
    ]
    migration["applied"] = "2026-01-01 00:00:00"
    new_site = [
        name
        for _ in range(3)
        for name in daily.back_up_site(destination, 2, asked_by="", series=SERIES)
    ]
    assert list(filter(storage.exists, lost_site + new_site)) == lost_site + new_site[2:]


def test_only_own_abandoned_unverified_backups_are_deleted(failing_aliases, tmp_path):
    abandoned = tmp_path / f"default-20250101T030000000000-{SERIES}.unverified"
    in_progress = tmp_path / f"default-20250102T030000000000-{SERIES}.unverified"
    foreign = tmp_path / "default-20250101T030000000000-task-ffffffff.unverified"
    in_progress.touch()
    for path in (abandoned, foreign):
        path.touch()
        os.utime(path, (0, 0))
    daily.back_up_site(tmp_path, 1, asked_by="", series=SERIES)
    assert set(tmp_path.glob("*.unverified")) == {in_progress, foreign}


def test_corrupt_backup_is_deleted_when_it_expires(failing_aliases, tmp_path):
    backup = tmp_path / f"default-20250101T030000000000-{SERIES}.sqlite3"
    backup.write_bytes(b"This is not a database." * 100)
    daily.back_up_site(tmp_path, 1, asked_by="", series=SERIES)
    assert not backup.exists()


def test_backup_that_cannot_be_opened_is_kept(failing_aliases, tmp_path):
    backup = tmp_path / f"default-20250101T030000000000-{SERIES}.sqlite3"
    backup.symlink_to(tmp_path / "unmounted" / "backup.sqlite3")
    daily.back_up_site(tmp_path, 1, asked_by="", series=SERIES)
    assert backup.is_symlink()


@pytest.mark.parametrize(
    ("backups", "check_id", "error"),
    [
        ("{tmp}/media/backups", "E019", "must be kept private"),
        ("default", "E019", "visible to the site's visitors"),
        ("relative", "E019", "nor an absolute path"),
        ("{tmp}/unmounted", "W007", "Create or mount"),
    ],
)
def test_unusable_location_is_rejected(settings, tmp_path, backups, check_id, error):
    settings.MEDIA_ROOT = tmp_path / "media"
    settings.RAFTDJANGO = {"BACKUPS": backups.format(tmp=tmp_path)}
    assert [message.id for message in check_backups()] == [f"raftdjango.{check_id}"]
    with pytest.raises(CommandError, match=error):
        call_command("raftctl", "autobackup")


def test_restore_finds_the_backups_of_a_run_in_a_bucket(failing_aliases, settings):
    bucket = {
        "BACKEND": "django.core.files.storage.InMemoryStorage",
        "OPTIONS": {"location": "/bucket"},
    }
    settings.STORAGES = settings.STORAGES | {"bucket": bucket}
    names = daily.back_up_site(daily.open_destination("bucket"), 1, asked_by="", series=SERIES)
    source = Source(file=names[0].split("/")[0], storage="bucket")
    reader = SourceReader(source, Scope.READ_SITE, ["default", "other"])
    for alias in ("default", "other"):
        with reader.open(alias, mock.Mock()) as file, closing(sqlite3.connect(file.path)) as backup:
            assert backup.execute("SELECT app FROM django_migrations").fetchall() == [(alias,)]


@pytest.fixture
def autobackup(failing_aliases, monkeypatch, settings, tmp_path):
    """A function that runs `autobackup` as the given cluster, and returns the files and warnings."""
    settings.RAFTDJANGO = {"BACKUPS": str(tmp_path), "BACKUPS_KEEP": 1}
    monkeypatch.setattr(services, "check_not_diverged", lambda alias, timeout_s: None)

    def run(cluster_id):
        monkeypatch.setattr(daily, "local_cluster_id", lambda: cluster_id * 16)
        out, err = io.StringIO(), io.StringIO()
        arguments = ["autobackup", "--force", "--json", "--skip-checks"]
        call_command("raftctl", *arguments, stdout=out, stderr=err)
        return json.loads(out.getvalue())["files"], err.getvalue()

    return run


def test_an_outdated_volume_does_not_replace_the_newest_backup(autobackup, monkeypatch):
    state = container.State(container.Phase.REFUSED, "Choose the data.", [], "")
    monkeypatch.setattr(container, "deploy_settings", lambda: SimpleNamespace(container=True))
    monkeypatch.setattr(container.State, "read", lambda: state)
    files, _ = autobackup(b"\xaa")
    outdated = replace(state, reason_code=ProblemKind.OUTDATED_VOLUME.code)
    monkeypatch.setattr(container.State, "read", lambda: outdated)
    with pytest.raises(CommandError, match=r"volume is outdated\. Choose the data"):
        autobackup(b"\xaa")
    assert files
    assert all(map(os.path.exists, files))


@pytest.mark.parametrize("is_remote", [False, True])
def test_site_deletes_only_its_own_backups_and_warns_about_others(
    autobackup, monkeypatch, tmp_path, is_remote
):
    storage = InMemoryStorage() if is_remote else FileSystemStorage(tmp_path)
    if is_remote:
        location = StorageLocation("the bucket", storage)
        monkeypatch.setattr(services, "open_destination", lambda where: location)
    production, warning = autobackup(b"p")
    assert warning == ""
    expired, _ = autobackup(b"s")
    staging, warning = autobackup(b"s")
    assert list(filter(storage.exists, production + expired + staging)) == production + staging
    assert production[-1].removeprefix(f"{tmp_path}/") in warning

    for name in production:
        storage.delete(name)
    _, warning = autobackup(b"s")
    assert warning == ""


def test_backup_that_fails_the_restore_check_is_never_selected(monkeypatch, tmp_path):
    monkeypatch.setattr(daily, "backup_order", lambda: ["default"])
    monkeypatch.setattr(daily, "catch_up_for_backup", mock.Mock(return_value=None))
    monkeypatch.setattr(daily, "record_backup", mock.Mock())
    monkeypatch.setattr(
        daily, "back_up", lambda database, target, progress, finish: finish(stock_database(target))
    )
    monkeypatch.setattr(daily, "begin_restore", mock.MagicMock())
    (good,) = map(Path, daily.back_up_site(tmp_path, 2, asked_by="", series=SERIES))
    selected_during_check = []

    def reject(source, progress):
        selected_during_check.extend(
            tmp_path / file.name for file in Catalog.open(tmp_path, None).files(["default"])
        )
        raise OperationAborted("The file cannot be replicated.")

    daily.begin_restore().__enter__().prepare = reject
    with pytest.raises(OperationAborted, match="cannot be replicated"):
        daily.back_up_site(tmp_path, 2, asked_by="", series=SERIES)
    assert list(tmp_path.iterdir()) == [good]
    assert selected_during_check == [good]
