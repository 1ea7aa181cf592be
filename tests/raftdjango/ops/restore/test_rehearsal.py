"""The rehearsal finds the faults that would make a restore fail, and downloads little."""

from __future__ import annotations

from itertools import count
from pathlib import Path
from unittest import mock

import pytest
from django.core.management import CommandError

from raftdjango.cli import operation
from raftdjango.conf import get_settings
from raftdjango.formats.archive import Timeline
from raftdjango.hosting.cutover import migrating
from raftdjango.node.status.audit_trail import rehearsals
from raftdjango.node.status.audit_trail.rehearsals import last_rehearsal
from raftdjango.ops.autobackup import weekly
from raftdjango.ops.autobackup.scheduler import REHEARSAL_OPTIONS
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import has_failed_rehearsal, read_audit_trail
from raftdjango.ops.restore import rehearsal
from tests.raftdjango.ops.archives import Shop, corrupt
from tests.raftdjango.ops.commands import raftctl
from tests.raftdjango.ops.restore.local_database import create_undo_point


@pytest.fixture
def downloads(shop, on_a_node, monkeypatch):
    """A spy on the downloads of base backups, on a member that has one database."""
    get_settings().group_dir("default").mkdir(parents=True)
    monkeypatch.setattr(rehearsal, "database_path", lambda alias: Path(__file__))
    for module in (rehearsal, weekly):
        monkeypatch.setattr(module, "backed_up_aliases", lambda: ["default"])
    fetch = Timeline.fetch_base
    with mock.patch.object(Timeline, "fetch_base", autospec=True, side_effect=fetch) as spy:
        yield spy


@pytest.mark.django_db
@pytest.mark.usefixtures("downloads")
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("", ""),
        ("lag", "is missing entries"),
        ("base", "is corrupt"),
        ("rows", "these tables: shop_line"),
        ("gap", ""),
    ],
)
def test_rehearsal_detects_faults_that_would_break_a_restore(
    shop: Shop, fault: str, reason: str
) -> None:
    shop.order()
    if fault == "rows":
        shop.connection.execute("INSERT INTO shop_line VALUES (1, 1)")
    (segment,) = shop.flush()
    if fault == "gap":
        (shop.directory / segment.name).unlink()
    base = shop.base()
    last = shop.order()
    if fault != "lag":
        shop.flush()
    if fault == "base":
        corrupt(shop, base)
    if not reason:
        assert rehearsal.rehearse_all() == {"default": last}
        return
    with pytest.raises(OperationAborted, match=reason):
        rehearsal.rehearse_all()

    shop.flush()
    shop.base()
    for _ in range(2):
        assert rehearsal.rehearse_all() == {"default": last}


def run_timer(day, monkeypatch):
    clock = count(1_800_000_000 + day * weekly.DAY_S)
    for module in (weekly, rehearsals):
        monkeypatch.setattr(module, "wall_time", lambda: next(clock))
    dialog = Dialog()
    weekly.rehearse_if_due(dialog)
    return " ".join(dialog.messages)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(("case", "copies"), [("changing", 10), ("unchanged", 5), ("failing", 6)])
def test_downloads_in_a_month(shop, downloads, monkeypatch, case, copies):
    if case == "failing":
        monkeypatch.setattr(rehearsal, "prepare_file", mock.Mock(side_effect=MemoryError))
    shop.flush()
    days = []
    for day in range(30):
        if case != "unchanged" and day % 7 == 0:
            shop.order()
            shop.flush()
            shop.base()
        if output := run_timer(day, monkeypatch):
            assert ("failed: MemoryError" if case == "failing" else "succeeded") in output
            days.append(day)
    assert days == ([0, 1, 8, 15, 22, 29] if case == "failing" else [0, 7, 14, 21, 28])
    assert downloads.call_count == copies


@pytest.mark.django_db(transaction=True)
def test_rehearsal_that_cannot_start_is_repeated_the_next_day(shop, downloads, monkeypatch):
    shop.order()
    assert "is missing entries" in run_timer(0, monkeypatch)
    shop.flush()
    with mock.patch.object(rehearsal, "LOG_RETAINED_BYTES_MAX", 2**60):
        assert "disk is nearly full" in run_timer(1, monkeypatch)
    downloads.assert_not_called()
    assert "succeeded" in run_timer(2, monkeypatch)


@pytest.mark.django_db(transaction=True)
def test_timer_of_a_site_without_daily_backups_rehearses_once_a_week(shop, downloads):
    shop.flush()
    assert not get_settings().backups
    assert "succeeded" in raftctl("autobackup", *REHEARSAL_OPTIONS)
    assert not raftctl("autobackup", *REHEARSAL_OPTIONS)


@pytest.mark.usefixtures("shop")
def test_rehearsal_continues_after_a_failure_and_reports_each_database() -> None:
    with pytest.raises(OperationAborted, match=r"(?s)database default failed.*database \w+ failed"):
        rehearsal.rehearse_all()


@pytest.mark.django_db(transaction=True)
def test_transient_failure_is_retried_the_next_day(shop, downloads, monkeypatch):
    shop.flush()
    with mock.patch.object(rehearsal, "replay_to", side_effect=ConnectionError):
        assert "failed" in run_timer(0, monkeypatch)
    assert not run_timer(0.1, monkeypatch)
    assert "succeeded" in run_timer(1, monkeypatch)
    assert not run_timer(2, monkeypatch)


@pytest.mark.django_db(transaction=True)
def test_killed_rehearsal_is_reported_before_it_is_retried(shop, downloads, monkeypatch):
    shop.flush()
    downloads.side_effect = SystemExit
    with pytest.raises(SystemExit):
        run_timer(0, monkeypatch)
    assert not run_timer(0.1, monkeypatch)  # The rehearsal might still be running.
    with pytest.raises(SystemExit):
        run_timer(1, monkeypatch)
    assert last_rehearsal(read_audit_trail("default")).has_failed
    assert not has_failed_rehearsal("default")  # This says nothing about the archive.
    assert "did not finish" in run_timer(2, monkeypatch)
    assert not run_timer(3, monkeypatch)


@pytest.mark.django_db
def test_rehearsal_that_cannot_start_does_not_cancel_the_comparison(shop, downloads):
    shop.order()
    shop.connection.execute("INSERT INTO shop_line VALUES (1, 1)")
    shop.flush()
    shop.base()
    shop.order()
    with pytest.raises(OperationAborted, match="is missing entries"):
        rehearsal.rehearse_all()
    shop.flush()
    with pytest.raises(OperationAborted, match="these tables: shop_line"):
        rehearsal.rehearse_all()


@pytest.mark.django_db
def test_restore_and_cutover_distrust_the_archive_after_a_failure(shop, downloads, monkeypatch):
    status = {"archive": {"error": "", "problem": "", "complete_since": 1}}
    monkeypatch.setattr(migrating, "get_status", mock.Mock(return_value=status))
    shop.flush()
    with (
        mock.patch.object(rehearsal, "replay_to", side_effect=ConnectionError),
        pytest.raises(OperationAborted),
    ):
        rehearsal.rehearse_all()
    assert create_undo_point().file
    assert not migrating._is_archived("default")

    rehearsal.rehearse_all()
    assert create_undo_point().timeline
    assert migrating._is_archived("default")


@pytest.mark.parametrize("options", [[], ["--retry"], ["--rehearse"]])
def test_replica_cannot_claim_a_rehearsal(monkeypatch, options):
    monkeypatch.setattr(operation, "is_replica", lambda directory: True)
    with pytest.raises(CommandError, match="must be run on a member"):
        raftctl("autobackup", *options)
