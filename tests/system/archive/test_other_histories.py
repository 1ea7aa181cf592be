"""Tests that restores ignore archived entries from another history with the same cluster ID."""

from __future__ import annotations

import re
import shutil
import signal

import pytest

from raftdjango.formats.archive import open_archive
from tests.raftdjango.ops.databases import rows
from tests.support.harness import Cluster
from tests.support.waiting import wait_until
from tests.system.archive.progress import archived

pytestmark = pytest.mark.cluster


def copy_disk(cluster, name, target):
    cluster.signal(signal.SIGSTOP, name)
    ignore = shutil.ignore_patterns("*.sock", "*.log")
    shutil.copytree(cluster.directory / name, target, ignore=ignore, dirs_exist_ok=True)
    cluster.signal(signal.SIGCONT, name)


def items(cluster, name, *options):
    """Return the items at the archive's latest restore point, or the error output."""
    file = cluster.directory / "then"
    done = cluster.manage(name, "raftctl", "backup", str(file), "--as-of=latest", *options)
    if done.returncode:
        return done.stderr
    return {item for (item,) in rows(file, "SELECT name FROM project_item")}


def await_new_timeline(cluster, name, directory):
    def is_whole():
        index = cluster.await_status(name)["applied_index"]
        return any(
            timeline.number > 1 and timeline.bases_for(index)
            for timeline in open_archive("default", directory).timelines()
        )

    wait_until(is_whole, "a new timeline")


def test_restore_ignores_entries_that_a_clone_added_to_the_timeline(tmp_path):
    (directory := tmp_path / "archive").mkdir()
    settings = {"size": 1, "COMMIT_TIMEOUT_S": 30, "ARCHIVE": str(directory)}
    with Cluster(tmp_path / "a", **settings) as site, Cluster(tmp_path / "b", **settings) as copy:
        site.start_and_migrate()
        site.worker("n1").call("create_item", "real")
        first = archived(site, "n1", directory).name
        assert site.stop("n1") == 0  # The clone must not reach the site when it starts.
        copy_disk(site, "n1", copy.directory / "n1")
        copy.start()
        copy.worker("n1").call("create_item", "staging")
        assert archived(copy, "n1", directory).name == first
        assert copy.stop("n1") == 0
        site.start()

        site.leader()
        restore = ["raftctl", "restore", "--as-of=latest", "--yes", "--timeout=60"]
        # The first attempt races with the raftnode's switch to a new timeline.
        done = site.manage("n1", *restore)
        assert site.worker("n1").call("items") == {"real": 0}, done.stdout
        await_new_timeline(site, "n1", directory)
        done = site.manage("n1", *restore)
        assert site.worker("n1").call("items") == {"real": 0}, done.stdout
        assert items(site, "n1") == {"real"}
        assert items(site, "n1", "--timeline", first) == {"real", "staging"}
        site.assert_quiet_logs()


@pytest.mark.slow
def test_lost_writes_are_recovered_only_by_selecting_their_timeline(tmp_path):
    (directory := tmp_path / "archive").mkdir()
    with Cluster(tmp_path, COMMIT_TIMEOUT_S=30, ARCHIVE=str(directory)) as cluster:
        cluster.start_and_migrate()
        cluster.worker("n1").call("create_item", "early")
        archived(cluster, "n1", directory)
        cluster.kill("n3")
        copy_disk(cluster, "n2", tmp_path / "image")
        lost = {f"lost {number}" for number in range(10)}
        worker = cluster.worker("n1")
        for item in lost:
            worker.call("create_item", item)
        first = archived(cluster, "n1", directory).name
        cluster.kill("n1", "n2")
        cluster.lose_disk("n2")
        shutil.copytree(tmp_path / "image", tmp_path / "n2", dirs_exist_ok=True)
        cluster.start("n2", "n3")
        cluster.worker("n2").call("create_item", "new")

        found = items(cluster, "n2")
        assert found == {"early", "new"} or re.search(r"[Tt]imeline|base backup", str(found)), found
        await_new_timeline(cluster, "n2", directory)
        cluster.start("n1")
        wait_until(lambda: "has lost" in str(cluster.status("n1").get("not_ready_reason")), "n1")
        assert items(cluster, "n2") == {"early", "new"}
        assert items(cluster, "n2", "--timeline", first) == {"early", *lost}
        cluster.assert_quiet_logs()
