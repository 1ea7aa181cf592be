"""A site works although `/tmp` is in memory and smaller than any of its uploads."""

import os
import shutil
import sys
from functools import partial
from pathlib import Path

from tests import ROOT
from tests.support.harness import Cluster
from tests.support.waiting import wait_until
from tests.system.power_cuts import linux

SIZES = {"wsgi.bin": 3, "asgi.bin": 3, "written": 2}


class SmallTmpCluster(Cluster):
    def _process_setup(self, name):
        return partial(replace_tmp, self.directory)


def replace_tmp(directory):
    """Mount a small `/tmp` for this process, and keep the test's own files visible there."""
    linux.unshare_mounts()
    needed = (directory, ROOT, Path(sys.prefix), Path(sys.base_prefix))
    hidden = {path: os.open(path, os.O_PATH) for path in needed if path.is_relative_to("/tmp")}
    linux.mount("tmpfs", "/tmp", kind="tmpfs", options="size=1m")
    for path, descriptor in hidden.items():
        path.mkdir(parents=True, exist_ok=True)
        linux.mount(f"/proc/self/fd/{descriptor}", path, flags=linux.MS_BIND)


def test_uploads_backups_and_restores_use_the_data_disk(tmp_path):
    settings = "tests.system.small_disks.settings"
    with SmallTmpCluster(tmp_path, 1, django_settings=settings, COMMIT_TIMEOUT_S=60) as cluster:
        cluster.files.append("files.sqlite3")
        cluster.start()
        cluster.leader()
        worker = cluster.worker("n1")
        assert worker.call("post", "wsgi", 3) == 200
        assert worker.call("post", "asgi", 3) == 200
        worker.call("write", "written", 2)
        worker.call("raftctl", "backup run --all --storage bucket")

        # Restore the backup on an empty machine.
        cluster.dismiss_workers()
        cluster.kill()
        shutil.rmtree(tmp_path / "n1")
        (tmp_path / "n1").mkdir()
        cluster.settings["ARCHIVE"] = "bucket"
        cluster.raftctl("n1", "restore", "run", "--all", "--storage=bucket", "--yes")
        leftover = cluster.data_dir("n1") / "_raftdjango-scratch-killed/files"
        leftover.mkdir(parents=True)
        cluster.start()
        cluster.leader()
        assert not leftover.exists()

        # The raftnode reports a base backup only after it has read the file back.
        wait_until(
            lambda: cluster.status("n1", "files").get("archive", {}).get("complete_since"),
            "the first base backup",
        )
        worker = cluster.worker("n1")
        worker.call("raftctl", "restore --database files --as-of latest --yes")
        assert worker.call("sizes") == SIZES
        assert not list(cluster.data_dir("n1").glob("_raftdjango-*"))
