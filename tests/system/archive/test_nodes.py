"""Tests of archiving on real nodes when the archive directory or a node's files are lost."""

from __future__ import annotations

import itertools
import os
import shutil
import signal
import sqlite3
from contextlib import closing

import pytest

from raftdjango.formats.archive import open_archive
from raftdjango.node.problems import ProblemKind
from tests.support.advice import await_health, await_problem, carries_out
from tests.support.harness import Cluster
from tests.support.waiting import wait_until
from tests.system.archive.progress import archived

pytestmark = pytest.mark.cluster


def items_in_base(timeline, index, path):
    assert timeline.fetch_base(index, path) == index
    with closing(sqlite3.connect(path)) as base:
        return {name for (name,) in base.execute("SELECT name FROM project_item")}


def test_missing_directory_loses_no_entry_and_diverged_node_writes_no_base_backup(tmp_path):
    (directory := tmp_path / "archive").mkdir()
    with Cluster(tmp_path, COMMIT_TIMEOUT_S=30) as cluster:
        mounts = {name: tmp_path / name / "mount" for name in cluster.names}
        cluster.own_settings = {name: {"ARCHIVE": str(path)} for name, path in mounts.items()}
        cluster.start_and_migrate()
        cluster.worker("n1").call("create_item", "without a directory")
        for name in cluster.names:
            wait_until(
                lambda n=name: "does not exist" in cluster.await_status(n)["archive"]["error"], "it"
            )
        # Silently corrupt a value in the database of the node that will archive first.
        wrong, _ = cluster.followers()
        cluster.assert_equal()
        assert cluster.stop(wrong) == 0
        with closing(sqlite3.connect(cluster.database(wrong), isolation_level=None)) as file:
            assert file.execute("UPDATE project_item SET name = 'wrong'").rowcount == 1
        cluster.start(wrong)
        cluster.await_ready(wrong)
        mounts.pop(wrong).symlink_to(directory)
        wait_until(lambda: cluster.await_status(wrong)["differs"], "the comparison for its base")
        for path in mounts.values():
            path.symlink_to(directory)
        right = cluster.leader()
        timeline = archived(cluster, right, directory)
        for base in timeline.bases:
            assert items_in_base(timeline, base.last, tmp_path / "base") == {"without a directory"}
        last = timeline.segments[-1].last
        assert len(list(timeline.entries(1, last))) == last
        assert timeline.segments[0].machine == wrong
        writer = timeline.bases[0].machine
        wait_until(lambda: cluster.await_status(writer)["archive"]["oldest_time"], "its survey")
        assert "archive: Restore points go back to 2" in cluster.raftctl(writer, "status")
        cluster.assert_quiet_logs()


def test_single_node_archives_restore_and_last_write_and_forks_after_disk_rollback(tmp_path):
    (directory := tmp_path / "archive").mkdir()
    with Cluster(tmp_path, size=1, COMMIT_TIMEOUT_S=30, ARCHIVE=str(directory)) as cluster:
        cluster.start_and_migrate()
        worker = cluster.worker("n1")
        worker.call("create_item", "kept")
        first = archived(cluster, "n1", directory).bases[0].last
        cluster.raftctl("n1", "backup", str(backup := tmp_path / "backup"))
        worker.call("create_item", "undone")
        cluster.raftctl("n1", "restore", str(backup), "--yes")
        worker.call("create_item", "after the restore")
        timeline = archived(cluster, "n1", directory, first)
        (restore,) = [segment.last for segment in timeline.segments if segment.kind == "restore"]
        assert items_in_base(timeline, restore, tmp_path / "base") == {"kept"}
        wait_until(lambda: not [*cluster.data_dir("n1").glob("default/archive/*")], "no file")

        cluster.dismiss_workers()
        assert cluster.stop("n1") == 0
        shutil.copytree(tmp_path / "n1", tmp_path / "image")
        cluster.start()
        cluster.worker("n1").call("tour", "lost")
        cluster.dismiss_workers()
        assert cluster.stop("n1") == 0
        end = archived(cluster, "n1", directory, first).latest().index
        shutil.rmtree(tmp_path / "n1")
        (tmp_path / "image").rename(tmp_path / "n1")
        cluster.start()
        cluster.worker("n1").call("create_item", "in another history")
        archive = open_archive("default", directory)
        wait_until(
            lambda: len([*filter(None, (t.bases for t in archive.timelines()))]) == 2, "a fork"
        )
        former, present = archive.timelines()
        assert (former.latest().index, present.name[-2:]) == (end, "-2")
        cluster.assert_quiet_logs()


def test_feed_file_is_deleted_when_database_is_lost_or_archiving_is_disabled(tmp_path):
    (directory := tmp_path / "archive").mkdir()
    with Cluster(tmp_path, size=2, COMMIT_TIMEOUT_S=30) as cluster:
        cluster.own_settings = {name: {"ARCHIVE": str(directory)} for name in cluster.names}
        cluster.start_and_migrate()
        cluster.assert_equal()
        assert cluster.stop("n2") == 0
        notes = cluster.data_dir("n2") / "default" / "feed.sqlite3"
        with notes.open("rb") as former:
            cluster.database("n2").unlink()
            cluster.start("n2")
            cluster.await_ready("n2")
            assert os.fstat(former.fileno()).st_nlink == 0
        cluster.worker("n2").call("create_item", "noted")
        wait_until(notes.exists, "new notes")

        assert cluster.stop("n2") == 0
        cluster.own_settings["n2"] = {}
        cluster.start("n2")
        cluster.await_ready("n2")
        cluster.worker("n2").call("create_item", "not noted")
        assert cluster.stop("n2") == 0
        assert not list(notes.parent.glob("feed*"))


@pytest.mark.slow
@carries_out(ProblemKind.ARCHIVE)
def test_long_archive_outage_is_reported_and_delays_log_compaction(tmp_path):
    (directory := tmp_path / "archive").mkdir()
    with Cluster(tmp_path, COMMIT_TIMEOUT_S=30, ARCHIVE=str(directory)) as cluster:
        cluster.start_and_migrate()
        first = archived(cluster, "n2", directory).bases[0].last
        directory.rename(tmp_path / "away")
        cluster.worker("n2").call("large_blocks", ["a", "b", "c"], 150, 100_000)
        # The new machine does not have the entries, and is the first to take over archiving.
        cluster.kill("n1")
        cluster.lose_disk("n1")
        cluster.start("n1", options=["--join"])
        cluster.await_ready("n1")
        cluster.worker("n1").call("create_item", "on the new machine")

        def status():
            return cluster.await_status("n1")

        wait_until(
            lambda: "archived. The directory" in await_problem(ProblemKind.ARCHIVE, status),
            "the cause",
        )
        assert not cluster.await_status("n2")["log_compacted"]
        cluster.signal(signal.SIGSTOP, "n2", "n3")
        (tmp_path / "away").rename(directory)
        wait_until(lambda: "will have a gap" in cluster.log_of("n1"), "n1 to go on")
        cluster.signal(signal.SIGCONT, "n2", "n3")
        archived(cluster, "n2", directory, first)
        wait_until(lambda: cluster.await_status("n2")["log_compacted"], "a compaction")
        await_health(status)
        cluster.assert_quiet_logs()


@pytest.mark.slow
def test_machines_with_separate_directories_each_keep_and_prune_a_complete_archive(tmp_path):
    with Cluster(tmp_path, COMMIT_TIMEOUT_S=30, ARCHIVE_DAYS=10 / 86400) as cluster:
        directories = {name: tmp_path / name / "archive" for name in cluster.names}
        for name, directory in directories.items():
            directory.mkdir()
            cluster.own_settings[name] = {"ARCHIVE": str(directory)}
        cluster.start_and_migrate()
        worker = cluster.worker("n1")
        names = map(str, itertools.count())
        for name, directory in directories.items():
            first = archived(cluster, name, directory).bases[0].last
            while (timeline := archived(cluster, name, directory)).bases[0].last == first:
                worker.call("create_item", next(names))
            assert len(timeline.spans()) == 1
            assert {segment.machine for segment in timeline.segments} == {name}
        cluster.assert_quiet_logs()
