"""Tests that files written by each earlier release are still readable. They do not need git."""

from __future__ import annotations

import re
from contextlib import closing

import pytest

from raftcore.storage import WriteAheadLog
from raftcore.types import EntryKind
from raftdjango.formats.entries import decode_apply_result
from raftdjango.node.applier import Applier, LogEntry, open_database
from tests.support.harness import Cluster, applied_index, dump
from tests.support.harness.releases import COMMITS
from tests.support.waiting import wait_until
from tests.system.releases.stored import (
    BROKER_SETTINGS,
    SETTINGS,
    STORED_JOB,
    archived_index,
    has,
    unpack,
)

each_release = pytest.mark.parametrize("release", COMMITS)

OPTIMISTIC_CONFLICTS = {"changed", "gone", "read", "keys"}
CONFLICTS = {
    "0.1": OPTIMISTIC_CONFLICTS,
    "0.2": OPTIMISTIC_CONFLICTS | {"rows"},
    "0.3": set(),
    "0.4": set(),
    "0.5": set(),
    "0.6": set(),
    "0.7": set(),
    "0.8": set(),
    "0.9": set(),
    "0.10": set(),
}
"""The reasons for which each release rejected entries. Current code triggers few of them."""


def releases_since(first):
    return [release for release in COMMITS if has(release, first)]


def read_log(node):
    """Return the entries of a node's log."""
    with closing(WriteAheadLog.open(node / "raft/default/log", prepare_ahead=False)) as log:
        indexes = range(log.first_index, log.last_index + 1)
        entries = [log.entries(index, index, 1)[0] for index in indexes]
    return [
        LogEntry(e.index, e.term, e.time_ms, e.data if e.kind is EntryKind.COMMAND else None)
        for e in entries
    ]


@each_release
def test_stored_files_contain_the_cases_that_other_tests_rely_on(release, tmp_path):
    metadata = unpack(release, tmp_path)
    applied = applied_index(tmp_path / "n3/db.sqlite3")
    assert applied < read_log(tmp_path / "n3")[-1].index == metadata["index"]
    outcomes = dump(tmp_path / "n1/db.sqlite3")["raftdjango_outcome"]
    unapplied = [decode_apply_result(result) for _, _, index, result in outcomes if index > applied]
    assert CONFLICTS[release] <= {result.message for result in unapplied}
    assert (read_log(tmp_path / "n2")[0].index > 1) == has(release, "0.3"), "a compacted log"


@each_release
@pytest.mark.parametrize("batch", [1, 1000])
def test_replaying_the_stored_log_gives_the_same_rows_and_apply_results(release, batch, tmp_path):
    unpack(release, tmp_path)
    entries = read_log(tmp_path / "n3")
    with closing(open_database(tmp_path / "again.sqlite3")) as connection:
        applier = Applier(connection)
        applier.prepare()
        for first in range(0, len(entries), batch):
            applier.apply_batch(entries[first : first + batch])
        applier.finish_checkpoint()
    # The system tables are compared too, and one of them has each entry's apply result.
    assert dump(tmp_path / "again.sqlite3") == dump(tmp_path / "n1/db.sqlite3")


@pytest.fixture
def cluster(tmp_path):
    """Three nodes with new addresses in `NODES`, as when all machines move at once."""
    with Cluster(tmp_path, django_settings=SETTINGS, COMMIT_TIMEOUT_S=30) as cluster:
        yield cluster


def assert_takes_writes(cluster, workers, rows):
    """Insert with each machine's worker. Assert that old rows remain and no key is reused."""
    before = dump(cluster.database("n1"))
    highest = dict(before["sqlite_sequence"])
    for name, worker in workers.items():
        for keys in worker.call("insert", name):
            for table, key in keys.items():
                assert key > highest[table], table
                highest[table] = key
    cluster.assert_equal(*cluster.machines)
    now = workers["n1"].call("read_all")
    added = dict.fromkeys(keys, 2 * len(workers))
    for table, old in rows.items():
        assert (now[table][: len(old)], len(now[table])) == (old, len(old) + added.get(table, 0))


@pytest.mark.cluster
@each_release
def test_nodes_start_from_stored_files_and_accept_writes(release, cluster):
    if has(release, "0.3"):
        cluster.add_replica("r1", "n2", start=False)
    if has(release, "0.4"):
        cluster.django_settings = BROKER_SETTINGS
    metadata = unpack(release, cluster.directory)
    cluster.start(*cluster.machines)
    cluster.await_level("n1")
    cluster.settle(*cluster.machines)

    workers = {name: cluster.worker(name) for name in cluster.machines}
    for name, worker in workers.items():
        assert worker.call("read_all") == metadata["rows"], name
        # A node that downloaded a snapshot would show the rows without having opened its own files.
        assert not re.search("Download(ed|ing) a snapshot", cluster.log_of(name))
    wait_until(lambda: cluster.await_status("n3")["health"]["state"] == "healthy", "health")
    assert_takes_writes(cluster, workers, metadata["rows"])
    migrated = cluster.manage("n2", "migrate", "--skip-checks")
    assert migrated.returncode == 0, migrated.stderr
    cluster.assert_equal()
    if has(release, "0.4"):
        assert_tasks_are_delivered(cluster, workers["n3"], metadata)
    if has(release, "0.5"):
        assert_cache_entries_channel_messages_and_job_runs_are_used(
            cluster, workers["n3"], metadata
        )
    if has(release, "0.6"):
        retired = metadata["retired_release"]
        assert retired in cluster.worker("n3", RAFTDJANGO_RELEASE=retired).call("try_to_write")
    cluster.assert_quiet_logs()


@pytest.mark.sampled(every=3)
@pytest.mark.cluster
@pytest.mark.parametrize("release", releases_since("0.3"))
def test_subscription_and_archive_continue_after_upgrade(release, cluster):
    metadata = unpack(release, cluster.directory)
    # The stored archive gets older every day.
    cluster.settings |= {"ARCHIVE": str(cluster.directory / "archive"), "ARCHIVE_DAYS": 36500}
    cluster.start()
    cluster.settle()
    worker = cluster.worker("n3")
    keys = [keys["shop_account"] for keys in worker.call("insert", "new")]

    index, seen = worker.call("changes", metadata["watched_from"])
    assert seen[:-2] == metadata["changes"] != []
    assert [change[1:] for change in seen[-2:]] == [["insert", key] for key in keys]

    rows = worker.call("read_all")
    archive = cluster.directory / "archive"
    wait_until(lambda: archived_index(archive) >= index, "the new entries in the archive")
    for moment, then in [(metadata["earlier_index"], metadata["earlier_rows"]), (index, rows)]:
        cluster.raftctl("n3", "restore", "--as-of", str(moment), "--yes", "--run-tasks")
        assert worker.call("read_all") == then


@pytest.mark.cluster
@pytest.mark.parametrize("release", releases_since("0.2"))
def test_new_cluster_restores_the_archive_and_the_backup_of_an_earlier_release(release, tmp_path):
    metadata = unpack(release, tmp_path / "old")
    with Cluster(tmp_path, 1, django_settings=SETTINGS, COMMIT_TIMEOUT_S=30) as cluster:
        cluster.start()
        cluster.await_level("n1")
        worker = cluster.worker("n1")

        def assert_restores(rows, *arguments):
            cluster.raftctl("n1", "restore", *map(str, arguments), "--yes", "--run-tasks")
            assert worker.call("read_all") == rows
            assert_takes_writes(cluster, {"n1": worker}, rows)

        if has(release, "0.3"):
            archive = tmp_path / "old/archive"
            assert_restores(metadata["rows"], "--archive", archive, "--as-of", metadata["index"])
        assert_restores(metadata["earlier_rows"], tmp_path / "old/backup.sqlite3")


def assert_tasks_are_delivered(cluster, worker, metadata):
    assert len(dump(cluster.database("n3"))["raft_queued_task"]) == 3
    for queue, tasks in metadata["tasks"].items():
        assert worker.call("receive_tasks", queue, len(tasks)) == tasks


def assert_cache_entries_channel_messages_and_job_runs_are_used(cluster, worker, metadata):
    assert worker.call("read_cache", ["counter", "offer", "page"]) == metadata["cache"]
    assert len(metadata["cache"]) == 3
    assert worker.call("increment_cached_counter") == 42

    # The new message reaches the channel only through the stored group membership.
    message = {"type": "shop.opened"}
    worker.call("send_to_group", message)
    assert worker.call("receive_messages", 3) == [*metadata["messages"], repr(message)]

    # The stored run has already claimed this interval. Otherwise, `false` would run and fail.
    job = cluster.manage("n3", "raftonce", *STORED_JOB, "--verbosity", "2", "--", "false")
    assert job.returncode == 0, job.stderr
    assert "has already been started" in job.stdout
