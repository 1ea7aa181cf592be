"""A run is complete only if its uploads were backed up after its rows."""

from unittest import mock

import pytest
from django.conf import settings
from django.test import override_settings

from raftdjango.checks.storages import BACKEND
from raftdjango.ops.autobackup import daily
from raftdjango.ops.backups import backup
from tests.raftdjango.ops.backups.runs.sites import DAY, HOUR, START


@pytest.fixture
def failed(site):
    site.daily("night", failing=["default"])
    site.now += HOUR
    return site


@pytest.mark.parametrize("clock_error_s", [0, -HOUR - 2])
def test_interrupted_retry_leaves_the_run_incomplete(failed, clock_error_s):
    failed.node_id = "n2"
    failed.now += clock_error_s
    failed.killed_at = "files"
    with pytest.raises(KeyboardInterrupt):
        failed.daily("killed", retry_since=START)
    assert failed.alternatives("not the uploads") == [
        ["killed", "night", "night"],
        ["killed", "night"],
    ]
    failed.killed_at = None
    failed.daily("retry", retry_since=START)
    assert failed.restore() == ["killed", "night", "retry"]


def test_uploads_are_not_repeated_while_the_rows_keep_failing(failed):
    failed.daily("retry", failing=["default"], retry_since=START)
    assert failed.restore("--newest-files", scope=["--database", "files"]) == ["night"]


def test_older_run_with_outdated_uploads_is_restored_on_request(failed):
    failed.daily("retry", failing=["files"], retry_since=START)
    failed.now += DAY
    failed.daily("next")
    restored = failed.alternatives("is incomplete", "--run", "2025-06-01")
    assert restored[0] == ["retry", "night", "night"]


@pytest.mark.parametrize("site", ["bucket"], indirect=True)
def test_retry_makes_a_new_run_if_the_bucket_denies_deletions(failed):
    with mock.patch.object(failed.bucket, "delete", side_effect=PermissionError("Locked")):
        failed.daily("retry", retry_since=START)
    assert failed.restore() == ["retry"] * 3


def uploads_in(*aliases):
    storages = {alias: {"BACKEND": BACKEND, "OPTIONS": {"database": alias}} for alias in aliases}
    others = {name: storage for name, storage in settings.STORAGES.items() if name != "uploads"}
    return override_settings(
        STORAGES=others | {f"in-{key}": value for key, value in storages.items()}
    )


@pytest.mark.parametrize(
    ("aliases", "order"),
    [
        (["other"], ["default", "files", "other"]),
        (["default"], ["other", "files", "default"]),
        (["default", "other"], ["files", "default", "other"]),
    ],
)
def test_every_writer_backs_up_the_uploads_last(site, aliases, order):
    with uploads_in(*aliases):
        site.manual("manual")
        site.daily("daily")
        assert site.written == 2 * order
        assert [run["missing"] for run in site.runs()] == [[], []]


def test_run_in_the_order_of_an_earlier_release_stays_complete(site):
    with uploads_in("other"):
        with (
            mock.patch.object(daily, "in_backup_order", list),
            mock.patch.object(backup, "in_backup_order", list),
        ):
            site.daily("earlier")
        assert site.restore() == ["earlier"] * 3
