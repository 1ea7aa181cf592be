"""`restore` takes the newest run or the named run, and never guesses."""

import gzip
import json
import os
import sqlite3
from contextlib import closing

import pytest
from django.core.management import CommandError
from django.test import override_settings

from raftdjango.ops.subcommands import restoring
from tests.raftdjango.ops.backups.runs.sites import ALIASES, DAY, HOUR, START

in_directory = pytest.mark.parametrize("site", ["directory"], indirect=True)
in_bucket = pytest.mark.parametrize("site", ["bucket"], indirect=True)


def whole(*labels):
    return [[label] * 3 for label in labels]


@pytest.fixture
def two_days(site):
    site.daily("first")
    site.now = START + DAY
    site.daily("second")
    site.now = START + DAY + 2.5 * HOUR
    return site


def test_runs_are_listed_and_the_age_of_each_file_is_shown(two_days):
    lines = two_days.raftctl("backups").splitlines()
    assert " ".join(lines[1].split()) == (
        "2025-06-01 03:00:00+00:00 1 d 2 h 20250601T030000000000-cluster-aaaaaaaa complete"
    )
    command = lines[-1].partition(" raftctl ")[2].replace("RUN", "2025-06-01")
    assert two_days.raftctl(*command.split()).count("and is 1 d 2 h old") == 3
    restoring.execute.assert_not_called()
    result = json.loads(two_days.raftctl("restore", "--all", "--run", "latest", "--json"))
    assert result["other"]["backup"]["time"] == "2025-06-02T03:00:01+00:00"


def test_run_is_selected_by_its_date_in_the_projects_time_zone(two_days):
    for text in ("2025-06-01", "2025-06-01 03:00", "2025-06-01T03:00:00+00:00", "yesterday"):
        assert two_days.restore("--run", text) == ["first"] * 3
    assert two_days.restore("--run", "today", scope=["--database", "other"]) == ["second"]
    for text in ("2025-06-03", "2025-06", "1.6.2025"):
        assert two_days.alternatives("No backup run matches", "--run", text) == []
    with override_settings(TIME_ZONE="America/Chicago"):
        assert two_days.restore("--run", "2025-06-01") == ["second"] * 3


def test_date_with_several_runs_needs_a_choice(two_days):
    two_days.manual("manual")
    assert two_days.alternatives("Several", "--run", "2025-06-02") == whole("second", "manual")


@pytest.mark.parametrize("options", [["--run", ""], ["--run=today", "--as-of=now"]])
@in_directory
def test_contradictory_selection_is_rejected(site, options):
    with pytest.raises(CommandError, match=r"cannot be combined|must not be empty"):
        site.restore(*options)


def test_clusters_are_chosen_by_the_operator(two_days):
    two_days.cluster_id = b"\xbb" * 16
    two_days.manual("staging")
    for options in ([], ["--newest-files"]):
        assert two_days.alternatives("more than one site", *options) == whole("second", "staging")


@in_directory
@pytest.mark.parametrize(
    ("earlier", "later", "is_one_site"),
    [
        ("", "-task-aaaaaaaa", True),
        ("-task-aaaaaaaa", "-cluster-aaaaaaaa", True),
        ("-task-aaaaaaaa", "", False),
        ("", "-cluster-aaaaaaaa", False),
        ("-task-aaaaaaaa", "-task-bbbbbbbb", False),
    ],
)
def test_several_series_are_accepted_only_from_one_site(site, earlier, later, is_one_site):
    for alias in ALIASES:
        site.old_file(f"{alias}-20250101T030000000000{earlier}", "earlier")
        site.old_file(f"{alias}-20250102T030000000000{later}", "later")
    if is_one_site:
        assert site.restore() == ["later"] * 3
    else:
        assert site.alternatives("more than one site") == whole("earlier", "later")


@pytest.mark.parametrize("writer", ["daily", "old_daily"])
def test_site_that_started_empty_neither_hides_nor_deletes_the_lost_site(site, writer):
    for label in ("older", "lost"):
        getattr(site, writer)(label)
        site.now += DAY
    site.migrated = "2025-06-03"
    for label in ("expired", "expired", "empty"):
        site.daily(label, keep=1)
        site.now += DAY
    assert max(site.bucket.downloads.values(), default=1) == 1
    assert len(site.runs()) == 3
    assert site.alternatives("started without the data") == whole("lost", "empty")

    site.migrated = "2025-01-01"
    site.daily("recovered")
    assert site.restore() == ["recovered"] * 3


@in_bucket
def test_backup_is_downloaded_only_to_verify_it(site):
    for _ in range(4):
        site.daily("", keep=2)
        site.now += DAY
    assert len(site.runs()) == 2
    assert site.bucket.downloads.total() == 4 * 3
    directories, _ = site.bucket.listdir("")
    assert [len(site.bucket.listdir(name)[1]) for name in sorted(directories)] == [0, 0, 6, 6]


@in_bucket
def test_directory_in_a_bucket_is_restored_without_listing(two_days, monkeypatch):
    two_days.manual("before-upgrade")
    assert two_days.restore("--run", "before-upgrade") == ["before-upgrade"] * 3
    name = two_days.runs()[0]["name"]
    monkeypatch.setattr(two_days.bucket, "listdir", None)
    output = two_days.raftctl("restore", name, "--all", "--storage", "bucket")
    assert output.count("2025-06-01") == 3
    assert two_days.alternatives("could not be listed") == []


@in_bucket
def test_backup_in_the_root_of_a_bucket_does_not_hide_later_runs(site):
    site.manual(".")
    site.manual("later")
    assert site.restore() == ["later"] * 3


@in_bucket
def test_record_in_the_file_overrules_the_sidecar(two_days):
    bucket = two_days.bucket
    old, new = (run["files"]["other"] for run in two_days.runs())
    bucket.delete(new)
    bucket.save(new, bucket.open(old))
    two_days.alternatives(f"Delete {new}.json")
    bucket.delete(f"{new}.json")
    two_days.alternatives("different backup runs")
    assert two_days.restore("--newest-files") == ["second", "first", "second"]


@in_directory
class TestDirectory:
    def test_record_survives_renaming_and_compression(self, two_days):
        for alias, name in two_days.runs()[0]["files"].items():
            content = gzip.compress((two_days.directory / name).read_bytes())
            (two_days.directory / f"{alias}.sqlite3").write_bytes(content)
        assert two_days.restore() == ["second"] * 3

    def test_edited_file_stays_in_its_run_only_for_some_hours(self, site):
        site.manual("original")
        with closing(sqlite3.connect(site.directory / "default.sqlite3")) as backup, backup:
            backup.execute("UPDATE django_migrations SET name = 'edited'")
            backup.execute("CREATE TABLE larger (id)")
        assert site.alternatives("paired by their times") == [["edited", "original", "original"]]
        os.utime(site.directory / "default.sqlite3", (site.now + HOUR,) * 2)
        assert site.restore() == ["edited", "original", "original"]
        assert "default.sqlite3 does not record its time" in site.output

    def test_edited_copy_of_the_newest_run_is_preferred(self, two_days):
        for alias, name in two_days.runs()[-1]["files"].items():
            content = (two_days.directory / name).read_bytes().replace(b"second", b"edited")
            (two_days.directory / f"{alias}.sqlite3").write_bytes(content)
        assert two_days.restore() == ["edited"] * 3

    def test_machines_may_write_the_same_backup_at_once(self, site):
        site.manual("n1")
        slow_file = site.directory / "files.sqlite3"
        content = slow_file.read_bytes()
        site.node_id = "n2"
        site.manual("n2")
        slow_file.write_bytes(content)
        assert site.restore() == ["n2", "n2", "n1"]
        site.now += HOUR
        site.manual("later")
        slow_file.write_bytes(content)
        site.alternatives("is incomplete")

    @pytest.mark.parametrize("pattern", ["{}.sqlite3", "{}-20250601T0300.sqlite3"])
    def test_script_may_back_up_one_database_at_a_time(self, site, pattern):
        def back_up(alias, label):
            site.label = label
            site.raftctl("backup", site.directory / pattern.format(alias), "--database", alias)

        for alias in reversed(ALIASES):
            back_up(alias, "first")
        assert site.restore() == ["first"] * 3
        site.now += DAY
        back_up("default", "second")
        assert site.alternatives("is incomplete") == [["second", "first", "first"]]

    def test_other_databases_and_subdirectories_are_ignored(self, two_days):
        two_days.old_file("default-3-20250603T030000", "another database")
        two_days.label = "unrelated"
        two_days.raftctl("backup", two_days.directory / "unrelated", "--all")
        assert two_days.restore() == ["second"] * 3


@in_directory
class TestEarlierReleases:
    def test_manual_backup_is_preferred_only_on_request(self, site):
        for alias in ALIASES:
            site.old_file(alias, "manual")
        assert site.restore() == ["manual"] * 3
        site.now += DAY
        site.old_daily("daily")
        assert site.restore() == ["daily"] * 3
        for path in site.directory.iterdir():
            os.utime(path)  # As `cp -r` does.
        assert site.alternatives("cannot be determined") == whole("daily", "manual")

    def test_day_with_a_late_retry_can_be_restored(self, site):
        site.daily("first", failing=["files"])
        site.now += 7 * HOUR
        site.old_daily("retry", ["files"])
        site.now += DAY
        site.daily("second")
        assert site.alternatives("Several", "--run=2025-06-01") == [["first", "first", "retry"]]

    def test_failed_backup_is_not_completed_with_leftovers(self, site):
        for alias in ALIASES:
            site.old_file(alias, "old")
        site.now += 1
        site.manual("new", failing=["other"])
        assert site.alternatives("is incomplete") == [["new", "old", "new"]]

    @pytest.mark.parametrize(
        ("history", "restored"),
        [
            ("dof:0 dof:24", "111"),
            ("dof:0 dof:0.001", "111"),
            ("f:0 dof:1 dof:2", "222"),
            ("dof:0 do:24 f:25", "112"),
            ("dof:0 o:24 df:25", "212"),
            ("dof:0 of:24 d:25", None),
            ("dof:0 df:24 o:25", None),
            ("dof:0 df:24", None),
            ("dof:0 d:0.01", None),
            ("d:0 of:24", None),
            ("of:0 d:1 of:3", None),
        ],
    )
    def test_daily_backups_are_paired_by_time(self, site, history, restored):
        """Each attempt has the initials of the databases that succeeded, and its hour."""
        for number, attempt in enumerate(history.split()):
            initials, hour = attempt.split(":")
            site.now = START + float(hour) * HOUR
            site.old_daily(str(number), [alias for alias in ALIASES if alias[0] in initials])
        if restored:
            assert site.restore() == list(restored)
        else:
            assert site.alternatives("is incomplete")
