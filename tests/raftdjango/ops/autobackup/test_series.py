"""Daily backups replace only the site's own backups, and never with diverged data."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

import pytest

from raftdjango.ops.autobackup import daily
from raftdjango.ops.backups.runs.record import append_record
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.ops.databases import stock_database


def back_up(directory, keep):
    return daily.back_up_site(directory, keep, asked_by="a test", series=daily.local_series())


def test_diverged_node_neither_creates_nor_deletes_backups(tmp_path, transactional_db, monkeypatch):
    monkeypatch.setattr(daily, "local_cluster_id", lambda: b"\xaa" * 16)
    old = tmp_path / "default-20260101T000000000000-cluster-aaaaaaaa.sqlite3"
    old.touch()
    with (
        patch(
            "raftdjango.ops.backups.backup.get_status", return_value={"differs": "in shop_order"}
        ),
        pytest.raises(OperationAborted, match=r"on another machine.*in shop_order"),
    ):
        back_up(tmp_path, keep=1)
    assert list(tmp_path.iterdir()) == [old]


@pytest.fixture
def back_up_as(monkeypatch, tmp_path):
    """A function that makes a daily backup as the given cluster, and returns the new backup."""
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
        (name,) = back_up(tmp_path, keep)
        return Path(name)

    return run


def test_sites_that_share_a_directory_prune_only_their_own_backups(back_up_as, tmp_path):
    backups = [back_up_as(cluster) for cluster in "abab"]
    assert set(tmp_path.iterdir()) == set(backups[2:])


def test_retention_ignores_backups_of_a_database_with_a_similar_name(back_up_as, tmp_path):
    old, *others = (
        tmp_path / f"{group}-20200101T000000000000-cluster-aaaaaaaa.sqlite3"
        for group in ("default", "default-1", "default-3")
    )
    for file in (old, *others):
        file.touch()
    back_up_as("a", keep=0)
    assert old.exists()
    new = back_up_as("a")
    assert set(tmp_path.iterdir()) == {new, *others}
