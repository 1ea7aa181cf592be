"""Files without a manifest are paired into backups, or a restore stops.

`tests/system/releases/test_old_backups.py` reads the files that the releases themselves wrote.
"""

import gzip
import os
import sqlite3
from contextlib import closing

import pytest

from raftdjango.ops.adoption.adopt import copy_file
from raftdjango.ops.backups.catalog import check_directory
from raftdjango.ops.backups.older_layouts import MARKER, read_record
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files.progress import no_progress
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


def test_run_is_incomplete_until_its_retry_has_repeated_the_uploads(site):
    run = site.old_run("night", ["other", "files"])
    site.now += HOUR
    site.old_run("retry", ["default"], run=run)
    assert site.alternatives("not the uploads") == [["retry", "night", "night"], ["retry", "night"]]
    site.old_run("again", ["files"], run=run)
    assert site.restore() == ["retry", "night", "again"]


def test_older_run_with_outdated_uploads_is_restored_on_request(site):
    run = site.old_run("night", ["other", "files"])
    site.old_run("retry", ["default"], run=run)
    site.now += DAY
    site.daily("next")
    assert site.alternatives("is incomplete", run="2025-06-01")[0] == ["retry", "night", "night"]


def test_run_in_the_order_of_release_0_7_is_complete(site):
    order = ["default", "files", "other"]
    site.old_run("earlier", order, order=order)
    assert site.restore() == ["earlier"] * 3


@in_bucket
def test_records_reveal_files_of_different_runs(site):
    old = site.directory / site.old_run("first")
    site.now += DAY
    new = site.directory / site.old_run("second")
    (new / "other.sqlite3").write_bytes((old / "other.sqlite3").read_bytes())
    with pytest.raises(OperationAborted, match="different backup runs"):
        site.restore()
    assert site.restore(newest_files=True) == ["second", "first", "second"]


@in_directory
class TestRecords:
    def test_record_survives_renaming_and_compression(self, site):
        run = site.old_run("first")
        site.now += DAY
        site.daily("second")
        for alias in ALIASES:
            content = gzip.compress((site.directory / f"{alias}-{run}.sqlite3").read_bytes())
            (site.directory / f"{alias}.sqlite3").write_bytes(content)
        assert site.restore() == ["second"] * 3

        copy_file(site.directory / "default.sqlite3", site.root / "copy", no_progress)
        assert read_record(site.directory / "default.sqlite3").run == run
        assert read_record(site.root / "copy") is None

    def test_truncated_file_has_no_record(self, site):
        site.old_run("", ["default"])
        (path,) = site.directory.iterdir()
        content = path.read_bytes()
        for length in (0, 20, 100, -5):
            path.write_bytes(content[:length])
            assert read_record(path) is None

    def test_edited_file_stays_in_its_run_only_for_some_hours(self, site):
        site.old_run("original", run=site.old_name("manual"))
        with closing(sqlite3.connect(site.directory / "default.sqlite3")) as backup, backup:
            backup.execute("UPDATE django_migrations SET name = 'edited'")
            backup.execute("CREATE TABLE larger (id)")
        assert site.alternatives("paired by their times") == [["edited", "original", "original"]]
        os.utime(site.directory / "default.sqlite3", (site.now + HOUR,) * 2)
        assert site.restore() == ["edited", "original", "original"]

    def test_edited_copy_of_the_newest_run_is_preferred(self, site):
        run = site.old_run("newest")
        for alias in ALIASES:
            content = (site.directory / f"{alias}-{run}.sqlite3").read_bytes()
            (site.directory / f"{alias}.sqlite3").write_bytes(content.replace(b"newest", b"edited"))
        assert site.restore() == ["edited"] * 3
        site.daily("daily", keep=1)
        assert len(list(site.directory.glob("*.sqlite3"))) == 3, "only the copies remain"

    def test_machines_may_have_written_the_same_backup_at_once(self, site):
        site.old_run("n1", run=site.old_name("manual"))
        site.old_run("n2", ["default", "other"], run=site.old_name("manual"), node="n2")
        assert site.restore() == ["n2", "n2", "n1"]
        site.now += HOUR
        site.old_run("later", ["default", "other"], run=site.old_name("manual"), node="n2")
        site.alternatives("is incomplete")

    def test_failed_backup_is_not_completed_with_leftovers(self, site):
        for alias in ALIASES:
            site.old_file(alias, "old")
        site.now += 1
        site.old_run("new", ["default", "files"], run=site.old_name("manual"))
        (site.directory / MARKER).touch()
        assert site.alternatives("is incomplete") == [["new", "old", "new"]]
        with pytest.raises(OperationAborted, match="left over"):
            check_directory(site.directory, ALIASES)


@in_directory
class TestLooseFiles:
    @pytest.mark.parametrize("pattern", ["{}", "{}-20250601T0300"])
    def test_script_may_back_up_one_database_at_a_time(self, site, pattern):
        for alias in reversed(ALIASES):
            site.old_file(pattern.format(alias), "first")
        assert site.restore() == ["first"] * 3
        site.now += DAY
        site.old_file(pattern.format("default").replace("0601", "0602"), "second")
        assert ["second", "first", "first"] in site.alternatives("is incomplete")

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
        site.old_run("first", ["default", "other"])
        site.now += 7 * HOUR
        site.old_daily("retry", ["files"])
        site.now += DAY
        site.daily("second")
        assert site.alternatives("Several", run="2025-06-01") == [["first", "first", "retry"]]

    @pytest.mark.parametrize(
        ("history", "restored"),
        [
            ("dof:0 dof:24", "111"),
            ("dof:0 dof:0.001", "111"),
            ("f:0 dof:1 dof:2", "222"),
            ("dof:0 do:24 f:25", "112"),
            ("dof:0 o:24 df:25", None),
            ("dof:0 of:24 d:25", None),
            ("dof:0 df:24 o:25", None),
            ("dof:0 df:24", None),
            ("dof:0 d:0.01", None),
            ("d:0 of:24", None),
            ("of:0 d:1 of:3", "122"),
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
    def test_several_series_are_accepted_only_from_one_site(
        self, site, earlier, later, is_one_site
    ):
        for alias in ALIASES:
            site.old_file(f"{alias}-20250101T030000000000{earlier}", "earlier")
            site.old_file(f"{alias}-20250102T030000000000{later}", "later")
        if is_one_site:
            assert site.restore() == ["later"] * 3
        else:
            assert site.alternatives("more than one site") == whole("earlier", "later")
