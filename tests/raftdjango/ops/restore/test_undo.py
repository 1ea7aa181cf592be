"""Tests of the backup that serves as a restore's undo point, and of the prior integrity check."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from raftdjango.formats.sql.integrity import find_corruption
from raftdjango.node.limits import LOG_RETAINED_BYTES_MAX
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore import plan, undo
from raftdjango.ops.restore.preview import preview
from raftdjango.ops.restore.request import RestoreRequest, Source
from raftdjango.utils.files.progress import no_progress
from tests.raftdjango.ops.archives import Shop, contents_of
from tests.raftdjango.ops.restore.local_database import create_undo_point
from tests.support.harness.disk_faults import overwrite_page, root_page


@pytest.mark.usefixtures("on_a_node")
def test_corruption_found_by_restore_is_reported_and_leaves_no_marker(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = tmp_path / "source"
    directory = tmp_path / "raft" / "default"
    monkeypatch.setattr("raftdjango.ops.backups.backup.database_path", lambda alias: database)
    directory.mkdir(parents=True)
    sound = create_undo_point().file
    assert sound is not None
    overwrite_page(database, root_page(database, "shop_line"))
    with pytest.raises(OperationAborted, match="database is corrupt"):
        create_undo_point()
    assert list(directory.iterdir()) == [sound]
    with pytest.raises(OperationAborted, match="cannot be read: database disk image is malformed"):
        preview(database, sound)


@pytest.mark.usefixtures("on_a_node")
def test_undo_backup_that_an_operator_has_renamed_is_kept(tmp_path: Path) -> None:
    directory = tmp_path / "raft" / "default"
    directory.mkdir(parents=True)
    renamed = directory / "before-restore-20200101T000000000000-keep.sqlite3"
    renamed.touch()
    backups = [create_undo_point().file for _ in range(undo.UNDO_BACKUPS_MAX + 1)]
    assert set(directory.iterdir()) == {renamed, *backups[1:]}


@pytest.mark.usefixtures("on_a_node")
def test_undo_backup_is_rejected_if_the_restore_needs_the_space(
    tmp_path: Path, monkeypatch
) -> None:
    (directory := tmp_path / "raft" / "default").mkdir(parents=True)
    disk = SimpleNamespace(free=2_000_000 - 1 + LOG_RETAINED_BYTES_MAX, total=1 << 40)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    with pytest.raises(OperationAborted, match="not enough space for a backup"):
        create_undo_point(1_000_000)
    assert not list(directory.iterdir())


@pytest.mark.usefixtures("on_a_node")
def test_undo_backup_includes_writes_made_during_the_check(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_meanwhile(connection: sqlite3.Connection, **options) -> str:
        checks.append(shop.order())
        return find_corruption(connection, **options)

    (tmp_path / "raft" / "default").mkdir(parents=True)
    checks: list[int] = []
    for module in ("node.database.corruption", "ops.backups.plain_sqlite"):
        monkeypatch.setattr(f"raftdjango.{module}.find_corruption", write_meanwhile)
    undo_point = create_undo_point()
    assert [undo_point.file_index] == checks
    assert undo_point.file is not None
    assert contents_of(undo_point.file) == shop.states[shop.last.index]


@pytest.mark.usefixtures("on_a_node")
def test_cancelled_check_does_not_count_as_passed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(undo, "check_file", lambda path, progress: progress(1, 2))
    (check := undo.BackgroundIntegrityCheck("default")).close()
    with pytest.raises(
        OperationAborted, match="could not be checked: the restore is no longer running"
    ):
        check.wait(no_progress)


@pytest.mark.parametrize("has_archive", [False, True])
def test_database_check_starts_early_only_without_an_archive(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings, has_archive: bool
) -> None:
    settings.RAFTDJANGO = {**settings.RAFTDJANGO, "ARCHIVE": shop.directory if has_archive else ""}
    monkeypatch.setattr(plan, "database_path", lambda alias: tmp_path / "source")
    pending = mock.Mock(**{"prepare.side_effect": OperationAborted("It is damaged.")})
    monkeypatch.setattr(plan, "begin_restore", lambda alias, timeout_s: nullcontext(pending))
    request = RestoreRequest(source=Source(file="backup"))
    with pytest.raises(OperationAborted, match="damaged"), plan.plan_restore(request, mock.Mock()):
        pass
    assert pending.check.begin.called != has_archive
