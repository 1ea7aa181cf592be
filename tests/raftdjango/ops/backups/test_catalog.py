"""A restore takes the newest backup or the named backup, and never guesses."""

import json
import re
import shlex
import shutil
from unittest import mock

import pytest
from django.core.management import CommandError
from django.test import override_settings

from raftdjango.cli.command import Origin
from raftdjango.ops.backups.catalog import check_directory, describe_file
from raftdjango.ops.backups.manifest import MANIFEST
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import LOCAL_OPTION, LOCAL_VARIABLE, SITE_OPTION_VARIABLE
from tests.raftdjango.ops.backups.sites import (
    ALIASES,
    DAY,
    HOUR,
    START,
    in_bucket,
    in_directory,
    site,
    whole,
)

__all__ = ["site"]
FIRST = "20250601T030000000000-daily-aaaaaaaa"
SECOND = "20250602T030000000000-daily-aaaaaaaa"


@pytest.fixture
def two_days(site):
    site.daily("first")
    site.now = START + DAY
    site.daily("second")
    site.now = START + DAY + 2.5 * HOUR
    return site


def test_backups_are_listed(two_days):
    lines = two_days.raftctl("backups").splitlines()
    assert " ".join(lines[1].split()) == f"2025-06-01 03:00:00+00:00 1 d 2 h {FIRST} complete"
    assert shlex.split(lines[4])[-2:] == ["--run", SECOND]
    runs = json.loads(two_days.raftctl("backups", "--json"))["runs"]
    assert runs[1]["files"] == {alias: f"{SECOND}/{alias}.sqlite3" for alias in ALIASES}


def test_the_console_script_advises_its_own_restore(two_days, monkeypatch):
    monkeypatch.setenv(SITE_OPTION_VARIABLE, LOCAL_OPTION)
    assert f"    raftdjango restore --local --run {SECOND}\n" in two_days.raftctl("backups")


@pytest.mark.parametrize(
    ("environment", "spelling"),
    [
        ({}, "manage.py raftctl restore"),
        ({SITE_OPTION_VARIABLE: LOCAL_OPTION}, "raftdjango restore --local"),
        ({SITE_OPTION_VARIABLE: "", LOCAL_VARIABLE: "1"}, "raftdjango restore"),
        ({SITE_OPTION_VARIABLE: ""}, "raftdjango manage --node NODE raftctl restore"),
    ],
    ids=["raftctl", "local", "container", "computer"],
)
def test_another_directory_is_restored_in_the_operators_spelling(
    two_days, monkeypatch, environment, spelling
):
    directory = shutil.copytree(two_days.directory, two_days.root / "my copy")
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    advice = two_days.raftctl("backups", directory).splitlines()[-1].strip()
    assert advice.startswith(f"{spelling} ")

    def read(request, listener):
        assert request.all_databases
        assert request.source.file == str(directory)
        raise OperationAborted(str(two_days.restore(**vars(request.source))))

    monkeypatch.setattr("raftdjango.ops.restore.procedure.plan_restore", read)
    monkeypatch.setattr(Origin, "directory", None)
    if "raftctl" not in spelling:
        monkeypatch.setenv(Origin.VARIABLE, str(two_days.root))
    with pytest.raises(CommandError, match="second"):
        two_days.raftctl("restore", *shlex.split(advice.removeprefix(spelling)), "--dry-run")


def test_backup_is_selected_by_its_date_in_the_projects_time_zone(two_days):
    for text in ("2025-06-01", "2025-06-01 03:00", "2025-06-01T03:00:00+00:00", "yesterday", FIRST):
        assert two_days.restore(run=text) == ["first"] * 3
    assert two_days.restore(run="today", file=None, storage=None) == ["second"] * 3
    for text in ("2025-06-03", "2025-06", "1.6.2025"):
        assert two_days.alternatives("No backup run matches", run=text) == []
    with override_settings(TIME_ZONE="America/Chicago"):
        assert two_days.restore(run="2025-06-01") == ["second"] * 3


def test_date_with_several_backups_needs_a_choice(two_days):
    two_days.manual("manual")
    assert two_days.alternatives("Several", run="2025-06-02") == whole("second", "manual")


def test_clusters_are_chosen_by_the_operator(two_days):
    two_days.cluster_id = b"\xbb" * 16
    two_days.manual("staging")
    for mixes in (False, True):
        found = two_days.alternatives("more than one site", newest_files=mixes)
        assert found == whole("second", "staging")


def test_incomplete_backup_needs_a_choice(two_days):
    two_days.daily("third", failing=["files"])
    assert two_days.alternatives("is incomplete") == [
        ["second"] * 3,
        ["third", "third", "second"],
        ["third", "third"],
    ]


def test_advised_commands_select_the_alternatives(two_days):
    two_days.daily("third", failing=["files"])
    restored = []

    def read(request, listener):
        restored.append(two_days.restore(**vars(request.source)))
        raise OperationAborted("The files were read.")

    with mock.patch("raftdjango.ops.restore.procedure.plan_restore", read):
        with pytest.raises(CommandError, match="is incomplete") as error:
            two_days.raftctl("restore", "--all", "--run", "latest", "--dry-run")
        *restores, listing = re.findall(r"^    .* raftctl (.*)", str(error.value), re.MULTILINE)
        for line in restores:
            assert "--dry-run" in line
            with pytest.raises(CommandError, match="were read"):
                two_days.raftctl(*shlex.split(line))
    assert restored == [["second"] * 3, ["third", "third", "second"], ["third", "third"]]
    assert "missing files" in two_days.raftctl(*shlex.split(listing))


@pytest.mark.parametrize("content", [b"", b"[]", b'{"format": 2}', b'{"format": 1, "files": {}}'])
def test_unreadable_manifest_stops_a_restore_and_is_never_deleted(two_days, content):
    (two_days.directory / SECOND / MANIFEST).write_bytes(content)
    assert two_days.alternatives("unreadable")[0] == ["first"] * 3
    two_days.now += 7 * DAY
    two_days.daily("third", keep=1)
    assert len(list((two_days.directory / SECOND).iterdir())) == 4


def test_backup_whose_file_has_been_deleted_is_incomplete(two_days):
    (two_days.directory / SECOND / "other.sqlite3").unlink()
    assert two_days.alternatives("is incomplete")[0] == ["first"] * 3


def test_replaced_file_is_rejected_unless_the_advice_is_followed(two_days):
    directory = two_days.directory
    shutil.copy(directory / FIRST / "other.sqlite3", directory / SECOND)
    advice = "copy the backup's .sqlite3 files to a new directory"
    with pytest.raises(OperationAborted, match=advice):
        two_days.restore()
    with pytest.raises(OperationAborted, match=advice):
        check_directory(directory / SECOND, ALIASES)
    assert describe_file(directory / SECOND / "other.sqlite3") is None
    assert describe_file(directory / SECOND / "default.sqlite3").time_ms == (START + DAY) * 1000

    edited = two_days.root / "edited"
    shutil.copytree(directory / SECOND, edited, ignore=shutil.ignore_patterns(MANIFEST))
    check_directory(edited, ALIASES)
    assert two_days.restore(file=str(edited), storage=None) == ["second", "first", "second"]


@pytest.mark.parametrize("writer", ["daily", "old_run", "old_daily"])
def test_site_that_started_empty_neither_hides_nor_deletes_the_lost_site(site, writer):
    for label in ("older", "lost"):
        getattr(site, writer)(label)
        site.now += DAY
    site.migrated = "2025-06-03"
    for label in ("expired", "expired", "empty"):
        site.daily(label, keep=1)
        site.now += DAY
    assert site.labels() == ["older", "lost", "empty"]
    assert site.alternatives("started without the data") == whole("lost", "empty")

    site.migrated = "2025-01-01"
    site.daily("recovered")
    assert site.restore() == ["recovered"] * 3


@in_bucket
def test_backup_is_downloaded_only_to_verify_it(site):
    for _ in range(4):
        site.daily("", keep=2)
        site.now += DAY
    assert len(site.backups()) == 2
    assert site.bucket.downloads.total() == 4 * 3


@in_bucket
def test_directory_in_a_bucket_is_restored_without_listing(two_days):
    two_days.manual("before-upgrade")
    assert two_days.restore(run="before-upgrade") == ["before-upgrade"] * 3
    old = two_days.old_run("old")
    with mock.patch.object(two_days.bucket, "listdir", None):
        assert two_days.restore(file=FIRST) == ["first"] * 3
        assert two_days.listener.backup_selected.call_count == 3
        assert two_days.restore(file=old) == ["old"] * 3
        with pytest.raises(CommandError, match="could not be listed"):
            two_days.raftctl("backups")


@in_bucket
def test_files_that_a_listing_omits_are_found(two_days):
    listdir = two_days.bucket.listdir
    with mock.patch.object(two_days.bucket, "listdir", lambda path: (listdir(path)[0], [])):
        assert two_days.restore() == ["second"] * 3


@in_directory
def test_other_databases_and_subdirectories_are_ignored(two_days):
    two_days.old_file("default-3-20250603T030000", "another database")
    two_days.old_file("unrelated/default", "unrelated")
    (two_days.directory / MANIFEST).write_text('{"name": "of another program"}')
    assert two_days.restore() == ["second"] * 3
