"""Undo backups expire after a month, and a killed restore's file after a few days."""

from __future__ import annotations

import fcntl
from datetime import UTC, datetime

from raftdjango.formats.data_dir import layout
from tests.raftdjango.node.expiry.sites import DAY_S, pass_days, wall_time
from tests.support.node.members import formed
from tests.support.node.nodes import GROUP


def undo_backup(cluster, *, days_ago=0, suffix=""):
    made_at = datetime.fromtimestamp(wall_time(cluster) - days_ago * DAY_S, UTC)
    name = layout.UNDO_BACKUP.format(f"{made_at:%Y%m%dT%H%M%S%f}{suffix}")
    path = cluster.settings("n1").group_dir(GROUP) / name
    path.touch()
    return path


def test_undo_backup_expires_unless_it_is_renamed():
    with formed(1) as cluster:
        from_before_upgrade = undo_backup(cluster, days_ago=400)
        renamed = undo_backup(cluster, suffix="-keep")
        pass_days(cluster, 10)
        later = undo_backup(cluster)
        paths = [from_before_upgrade, later, renamed]
        pass_days(cluster, 17, 3)
        assert [path.exists() for path in paths] == [True, True, True]
        pass_days(cluster, 3, 1000)
        assert [path.exists() for path in paths] == [False, True, True]
        pass_days(cluster, 3)
        assert [path.exists() for path in paths] == [False, False, True]


def test_backup_of_a_cutover_expires_unless_it_is_renamed():
    with formed(1) as cluster:
        directory = cluster.database("n1").parent / "before-migration" / GROUP
        directory.mkdir(parents=True)
        renamed = directory / "20200101-120000-57-keep.sqlite3"
        renamed.touch()
        (directory / "20200101-120000-57.sqlite3").touch()
        pass_days(cluster, 30, 3)
        assert list(directory.iterdir()) == [renamed]


def test_prepared_file_is_deleted_once_its_restore_has_ended():
    with formed(1) as cluster:
        directory = cluster.settings("n1").group_dir(GROUP) / layout.UPLOADS_DIR
        directory.mkdir()
        prepared = directory / layout.PREPARED_RESTORE
        prepared.touch()
        with (directory / layout.RESTORE_LOCK).open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            pass_days(cluster, 3)
            assert prepared.exists()
        pass_days(cluster, 3)
        assert not prepared.exists()
