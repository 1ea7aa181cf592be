"""Retention counts days, and the listing shows which backups it will never delete."""

import errno
import json
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from django.conf import settings

from raftdjango.ops import site_locations
from raftdjango.ops.autobackup import retention
from raftdjango.ops.backups.manifest import MANIFEST
from tests.raftdjango.ops.backups.sites import ALIASES, DAY, HOUR, START, in_directory, site

__all__ = ["site"]


def test_forced_backups_do_not_displace_earlier_days(site):
    def nights(*days):
        for day in days:
            site.now = START + day * DAY
            site.daily(f"night{day}", keep=3)

    nights(0, 1, 2, 3)
    for number in range(6):
        site.now += HOUR
        site.daily(f"forced{number}", keep=3)
    assert site.labels() == ["night1", "night2", "night3", "forced3", "forced4", "forced5"]
    nights(4, 5)
    assert site.labels() == ["night3", "forced5", "night4", "night5"]
    nights(400)
    assert site.labels() == ["night4", "night5", "night400"]


def test_day_is_represented_by_a_complete_run(site):
    site.daily("failed", failing=["other"], keep=2)
    site.daily("repeated", keep=2)
    site.now += DAY
    for _ in range(3):
        site.daily("next", keep=2)
    assert site.labels() == ["repeated", "next", "next", "next"]
    assert len(site.backups()) == 4


def test_failing_database_displaces_none_of_its_backups(site):
    for day in range(6):
        site.now = START + day * DAY
        for _ in range(3):
            site.daily(f"day{day}", failing=["other"] * (day >= 3), keep=2)
    assert site.labels() == ["day1", "day2", "day2", "day2"]
    assert site.restore(newest_files=True) == ["day5", "day2", "day5"]
    assert len(site.backups()) == 4 + 3


@pytest.mark.parametrize("writer", ["old_daily", "old_run"])
def test_backups_of_earlier_releases_expire_in_turn(site, writer):
    for label in ("old1", "old2"):
        getattr(site, writer)(label)
        site.now += DAY
    site.daily("new1", keep=2)
    assert site.labels() == ["old2", "new1"]
    site.now += DAY
    site.daily("new2", keep=2)
    assert sorted(path.name for path in site.directory.iterdir()) == [
        backup.name for backup in site.backups()
    ]
    assert site.labels() == ["new1", "new2"]


def test_backups_of_earlier_releases_stay_until_a_new_one_is_complete(site):
    for label in ("verified", "unverified"):
        site.old_daily(label)
        site.now += DAY
    site.daily("new", failing=["other"], keep=1)
    assert site.labels() == ["verified", "unverified"]


def test_new_backup_is_kept_even_if_others_have_later_times(site):
    site.now += 1000 * DAY
    site.daily("fast clock")
    site.now = START
    site.daily("new", keep=1)
    assert "new" in site.labels()


def test_nothing_that_an_operator_has_made_is_deleted(site):
    for label in ("annotated", "renamed"):
        site.daily(label)
    annotated, renamed = sorted(site.directory.iterdir())
    site.manual("manual")
    (annotated / "default.sqlite3.gz").touch()
    (annotated / "default-copy.sqlite3").touch()
    renamed.rename(site.directory / "20250101T030000000000-daily-aaaaaaaa")
    for stem in (
        "default-20250101T0300",
        "default-20250101T030000000000-before-upgrade",
        "default-1-20200101T000000000000-cluster-aaaaaaaa",
    ):
        site.old_file(stem, "by hand")
    own_files = {annotated / f"{alias}.sqlite3" for alias in ALIASES} | {annotated / MANIFEST}
    expected = set(site.directory.rglob("*")) - own_files
    for _ in range(2):
        site.now += 2 * DAY
        site.daily("new", keep=1)
    remaining = set(site.directory.rglob("*"))
    assert expected <= remaining
    assert not own_files & remaining


def test_zero_keeps_everything(site):
    for _ in range(3):
        site.daily("kept", keep=0)
    assert len(site.backups()) == 3


@in_directory
def test_corrupt_file_expires_but_one_that_cannot_be_opened_stays(site):
    unmounted = site.old_file(f"default-{site.old_name()}", "")
    unmounted.unlink()
    unmounted.symlink_to(site.root / "unmounted")
    site.now += DAY
    corrupt = site.old_file(f"default-{site.old_name()}", "")
    corrupt.write_bytes(b"This is not a database." * 100)
    site.daily("new", keep=1)
    assert unmounted.is_symlink()
    assert not corrupt.exists()


@in_directory
@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES])
def test_backup_that_cannot_be_read_for_a_while_is_neither_skipped_nor_deleted(site, code):
    for label in ("first", "second"):
        site.daily(label)
        site.now += 2 * DAY
    manifest = max(site.directory.iterdir()) / MANIFEST

    def failing(function):
        def call(path, *arguments, **options):
            if path == manifest:
                raise OSError(code, "The file server has failed")
            return function(path, *arguments, **options)

        return call

    def exists(path):  # As in Python 3.14.
        with suppress(OSError):
            return bool(path.stat())
        return False

    with mock.patch.multiple(Path, open=failing(Path.open), stat=failing(Path.stat), exists=exists):
        assert site.alternatives("unreadable")[0] == ["first"] * 3
        site.daily("third")
    assert site.labels() == ["first", "second", "third"]


def never_expires(site):
    return [run["never_expires"] for run in json.loads(site.raftctl("backups", "--json"))["runs"]]


def test_other_clusters_backups_stay_and_are_marked(site):
    site.daily("lost")
    site.now += DAY
    site.cluster_id = b"\xbb" * 16
    for label in ("expired", "recovered"):
        site.daily(label, keep=1)
    site.manual("manual")
    assert never_expires(site) == [True, False, True]
    listing = site.raftctl("backups")
    assert listing.count("; never expires") == 2
    name = listing.partition("another cluster")[2].splitlines()[1].split()[-1]
    assert site.restore(run=name) == ["lost"] * 3


def test_other_clusters_files_stay_even_without_a_manifest(site):
    site.daily("foreign")
    [directory] = site.directory.iterdir()
    (directory / MANIFEST).unlink()
    site.now += 2 * DAY
    site.cluster_id = b"\xbb" * 16
    site.daily("own")
    assert len(list(directory.iterdir())) == len(ALIASES)


def test_backups_from_before_an_empty_start_are_marked(site):
    site.daily("lost")
    site.migrated = "2025-06-03"
    site.daily("empty")
    assert never_expires(site) == [True, False]


def test_last_backup_of_a_removed_database_stays_and_is_marked(site):
    for label in ("older", "last"):
        site.daily(label)
    with mock.patch.dict(settings.DATABASES):
        del settings.DATABASES["other"]
        for _ in range(2):
            site.daily("without", keep=1)
        assert never_expires(site) == [True, False]
    assert site.labels() == ["last"]


class TestAfterAutomaticRestore:
    @pytest.fixture
    def container(self, site, monkeypatch):
        """The site is lost after two backups, and a new cluster continues in its bucket."""
        for label in ("lost1", "lost2"):
            site.daily(label)
            site.now += DAY
        lost = SimpleNamespace(cluster_id=site.cluster_id, end=SimpleNamespace(latest_ms=0))
        site.cluster_id = b"\xbb" * 16
        own = SimpleNamespace(cluster_id=site.cluster_id, bases=[SimpleNamespace(earliest_ms=1)])
        container = SimpleNamespace(container=True, archive="bucket", has_claim=True, lost=lost)
        container.timelines = lambda: [lost, own]
        for name in ("deploy_settings", "get_settings", "open_archive"):
            monkeypatch.setattr(site_locations, name, lambda *arguments: container)
        monkeypatch.setattr(site_locations, "is_claimed", lambda: container.has_claim)
        monkeypatch.setattr(site_locations, "local_cluster_id", lambda: site.cluster_id)
        container.incomplete = set()
        monkeypatch.setattr(retention, "find_incomplete_clusters", lambda: container.incomplete)
        return container

    def back_up(self, site, *labels):
        for label in labels:
            site.daily(label, keep=2)
            site.now += DAY

    def test_earlier_backups_expire_as_usual(self, site, container):
        self.back_up(site, "new1")
        assert site.labels() == ["lost2", "new1"]
        assert not any(never_expires(site))
        self.back_up(site, "new2")
        assert site.labels() == ["new1", "new2"]

    @pytest.mark.parametrize(
        "case", ["still writing", "started empty", "no base", "server", "no claim"]
    )
    def test_backups_that_may_be_the_last_copy_stay(self, site, container, case):
        if case == "still writing":
            container.lost.end.latest_ms = 60_000
        elif case == "started empty":
            site.migrated = "2025-06-04"
        elif case == "no base":
            container.incomplete = {container.lost.cluster_id}
        container.container = case != "server"
        container.has_claim = case != "no claim"
        self.back_up(site, "new1", "new2")
        assert site.labels() == ["lost1", "lost2", "new1", "new2"]
