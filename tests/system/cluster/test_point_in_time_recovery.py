"""An operator recovers deleted orders by running the commands that `raftctl` suggests."""

from __future__ import annotations

import re
import shlex
import shutil
from datetime import UTC, datetime
from pathlib import Path

from tests.raftdjango.ops.databases import rows
from tests.support.harness import Cluster
from tests.support.waiting import wait_until


def commands_in(output: str) -> list[list[str]]:
    return [shlex.split(line) for line in re.findall(r"^ +manage\.py raftctl (.*)", output, re.M)]


def test_deleted_orders_are_restored_and_each_restore_can_be_undone(tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    archive.mkdir()
    with Cluster(tmp_path, COMMIT_TIMEOUT_S=30, ARCHIVE=str(archive)) as cluster:
        cluster.start_and_migrate()
        worker = cluster.worker("n2")
        wait_until(lambda: list(archive.glob("**/*.base")), "the first base backup")

        def state() -> tuple[list[object], list[str]]:
            cluster.assert_equal()
            return worker.call("orders_digest"), sorted(worker.call("items"))

        worker.call("take_orders", 3660)
        orders, _ = state()
        just_before = datetime.now(UTC).isoformat()
        assert cluster.worker("n2").call("delete_orders") == 3660 + 1830 + 10
        worker.call("create_item", "later")
        deleted = state()

        history = cluster.raftctl("n1", "history", "--table", "project.Account")
        change = re.search(r"^ *(\d+) .* 3,660 accounts deleted", history, re.MULTILINE)[1]
        only_rows = ["restore", str(int(change) - 1), "--missing-rows", "project.Account"]
        asked = cluster.manage("n3", "raftctl", *only_rows)
        assert re.search(r"project_account +3,660 +0 +0", asked.stdout)
        assert "Pass --yes" in asked.stderr
        assert state() == deleted

        (undo_rows,) = commands_in(cluster.raftctl("n3", *only_rows, "--yes"))
        assert state() == (orders, ["later"])

        (undo_all,) = commands_in(cluster.raftctl("n1", "restore", "--as-of", just_before, "--yes"))
        assert state() == (orders, [])
        cluster.raftctl("n2", *undo_all, "--yes")
        assert state() == (orders, ["later"])

        # Without an archive, this machine saves a backup as the undo point.
        cluster.own_settings["n3"] = {"ARCHIVE": ""}
        point = undo_rows[-1].split(":")[1]
        done = cluster.raftctl("n3", "restore", point, "--archive", str(archive), "--yes")
        assert state() == deleted
        file = re.search(r"is kept on n3, in (.*)\.", done)[1]
        cluster.raftctl("n3", "restore", file, "--missing-rows", "project.Note", "--yes")
        assert state()[0][0] == 1830
        cluster.assert_quiet_logs()

        cluster.kill()
        cluster.dismiss_workers()
        shutil.rmtree(tmp_path / "n1")
        (tmp_path / "n1").mkdir()
        cluster.raftctl("n1", "backup", str(tmp_path / "then"), "--as-of", just_before)
        assert rows(tmp_path / "then", "SELECT count(*) FROM project_account") == [(3660,)]
        assert not list((tmp_path / "n1").iterdir())
