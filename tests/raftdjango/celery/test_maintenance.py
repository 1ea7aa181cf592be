"""The maintenance tasks report divergence, and never replace good backups with diverged data."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

import pytest

from raftdjango.celery import tasks
from raftdjango.celery.maintenance import maintenance
from raftdjango.celery.tasks import back_up
from raftdjango.ops.autobackup import daily
from raftdjango.ops.backups.runs.record import append_record
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.ops.databases import stock_database


def test_diverged_node_neither_creates_nor_deletes_backups(tmp_path, transactional_db, monkeypatch):
    monkeypatch.setattr(daily, "local_cluster_id", lambda: b"\xaa" * 16)
    old = tmp_path / "default-20260101T000000000000-task-aaaaaaaa.sqlite3"
    old.touch()
    with (
        patch(
            "raftdjango.ops.backups.backup.get_status", return_value={"differs": "in shop_order"}
        ),
        pytest.raises(OperationAborted, match=r"on another machine.*in shop_order"),
    ):
        back_up(str(tmp_path), keep=1)
    assert list(tmp_path.iterdir()) == [old]


@pytest.fixture
def back_up_as(monkeypatch, tmp_path):
    """A function that runs the task as the given cluster, and returns the new backup."""
    monkeypatch.setattr(daily, "backup_order", lambda: ["default"])
    monkeypatch.setattr(
        daily,
        "_write_restorable_backup",
        lambda alias, target, attempt: append_record(
            stock_database(target), attempt.run, attempt.next_time_ms()
        ),
    )
    monkeypatch.setattr(daily, "record_backup", lambda *args, **kwargs: None)

    def run(cluster, keep=1):
        monkeypatch.setattr(daily, "local_cluster_id", lambda: bytes.fromhex(cluster * 32))
        (name,) = back_up(str(tmp_path), keep)
        return Path(name)

    return run


def test_sites_that_share_a_directory_prune_only_their_own_backups(back_up_as, tmp_path):
    backups = [back_up_as(cluster) for cluster in "abab"]
    assert set(tmp_path.iterdir()) == set(backups[2:])


@pytest.mark.parametrize("series", ["", "-cluster-aaaaaaaa"])
def test_backup_of_another_series_is_kept_and_reported(back_up_as, tmp_path, caplog, series):
    other = tmp_path / f"default-20200101T000000000000{series}.sqlite3"
    other.touch()
    back_up_as("a")
    assert other.exists()
    assert other.name in caplog.text

    other.unlink()
    caplog.clear()
    back_up_as("a")
    assert not caplog.text


def test_retention_ignores_backups_of_a_database_with_a_similar_name(back_up_as, tmp_path):
    old, *others = (
        tmp_path / f"{group}-20200101T000000000000-task-aaaaaaaa.sqlite3"
        for group in ("default", "default-1", "default-3")
    )
    for file in (old, *others):
        file.touch()
    back_up_as("a", keep=0)
    assert old.exists()
    new = back_up_as("a")
    assert set(tmp_path.iterdir()) == {new, *others}


def test_negative_keep_is_rejected(back_up_as, tmp_path):
    with pytest.raises(ValueError, match="cannot be negative"):
        maintenance(backups=str(tmp_path), keep=-1)
    with pytest.raises(ValueError, match="cannot be negative"):
        back_up_as("a", keep=-1)


def test_verify_names_the_database_that_has_diverged():
    def compare(alias, timeout_s):
        return 9, [("n2", ["shop_item"] * (alias == "other"), "")]

    with patch("raftdjango.ops.maintenance.compare_members", compare):
        with pytest.raises(
            tasks.DatabasesDiffer, match=r"'other' has diverged.*: shop_item\..*verify --all$"
        ):
            tasks.verify.run()
