"""Tests of shards on three real nodes. One test adds a third shard to the shared cluster."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
import requests

from tests.support.harness import Cluster
from tests.support.harness.worker import WorkerError
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster

ALIASES = ["default", "shard_keys", "shard_0", "shard_1", "files"]
PATIENT = "--timeout=60"
"""The default timeout of `raftctl`, three seconds, is too short on a busy machine."""


def statuses(cluster: Cluster, name: str) -> dict[str, Any]:
    return json.loads(cluster.raftctl(name, "status", "--all", "--json"))


def migrate(cluster: Cluster) -> str:
    done = cluster.manage("n1", "migrate", "--run-syncdb")
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def is_ready(cluster: Cluster, name: str) -> bool:
    with suppress(requests.ConnectionError):
        return requests.get(f"{cluster.urls[name]}/raft/v1/health/ready", timeout=60).ok
    return False


def restart(cluster: Cluster, *names: str, count: int) -> None:
    for name in names:
        (cluster.directory / name / "count").write_text(str(count))
        assert cluster.stop(name) == 0
    cluster.start(*names)
    wait_until(lambda: all(is_ready(cluster, name) for name in names), "health/ready to pass")


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("shards")
    settings = "tests.raftdjango.shards.site.settings"
    with Cluster(directory, COMMIT_TIMEOUT_S=30, django_settings=settings) as cluster:
        cluster.files += [f"{alias}.sqlite3" for alias in ALIASES[1:]]
        for name in cluster.names:
            (directory / name / "count").write_text("2")
        cluster.start()
        cluster.settle()
        migrate(cluster)
        cluster.assert_equal()
        yield cluster
        cluster.assert_quiet_logs()


@pytest.fixture
def cluster(running: Cluster) -> Iterator[Cluster]:
    running.settle()
    yield running
    running.dismiss_workers()
    running.assert_equal()


def test_migrate_creates_each_table_in_the_right_database(cluster: Cluster) -> None:
    worker = cluster.worker("n2")
    tables = {alias: worker.call("tables", alias) for alias in ALIASES}
    shop = ["shop_currency", "shop_line", "shop_order", "shop_order_currencies"]
    tasks = ["raft_notice", "raft_outbox", "raft_queued_task", "raft_worker_lease"]
    sharded = ["django_migrations", *tasks, *shop]
    assert tables["shard_0"] == tables["shard_1"] == sharded
    assert tables["shard_keys"] == ["django_migrations", "raft_shard_key"]
    assert tables["files"] == []
    assert {"auth_user", "shop_order", "raft_shard_key"} & {*tables["default"]} == {"auth_user"}


def test_machines_agree_on_concurrently_assigned_shard_keys(cluster: Cluster) -> None:
    keys = [f"new {n}" for n in range(12)]
    workers = [cluster.worker(name) for name in cluster.names]
    for worker in workers:
        worker.begin("order", *keys)
    first, second, third = (worker.result() for worker in workers)
    assert first == second == third
    assert len(set(first)) > 1
    assert [workers[0].call("orders", key) for key in keys] == [{alias: 3} for alias in first]


def test_a_replica_serves_all_shards(cluster: Cluster) -> None:
    keys = [f"by a replica {n}" for n in range(4)]
    member = cluster.worker("n2")
    known = member.call("order", keys[0])
    cluster.add_replica("r1", follow="n1", start=False)
    (cluster.directory / "r1" / "count").write_text(
        (cluster.directory / "n1" / "count").read_text()
    )
    cluster.start("r1")
    cluster.settle()
    assert all(status["ready"] for status in statuses(cluster, "r1").values())
    replica = cluster.worker("r1")
    homes = replica.call("order", *keys)
    assert homes[:1] == known
    assert member.call("order", *keys) == homes
    assert [replica.call("orders", key) for key in keys[1:]] == [{home: 2} for home in homes[1:]]
    cluster.assert_equal(*cluster.machines)
    assert cluster.stop("r1") == 0


def test_a_user_sees_their_writes_to_all_shards(cluster: Cluster) -> None:
    writer, reader = cluster.worker("n1"), cluster.worker("n2")
    count, token = writer.call("everywhere", "post")
    assert reader.call("everywhere", "get", token)[0] == count != "0"


@pytest.mark.slow
def test_status_and_backup_cover_all_databases(cluster: Cluster, tmp_path: Path) -> None:
    (alias,) = cluster.worker("n1").call("order", "saved")
    rows = [line.split()[0] for line in cluster.raftctl("n1", "status").splitlines() if line]
    assert sorted(alias for alias in rows if alias in ALIASES) == sorted(ALIASES)
    written = json.loads(cluster.raftctl("n1", "backup", str(tmp_path / "all"), "--all", "--json"))
    assert set(written) >= set(ALIASES)
    assert list(written)[-1] == "shard_keys"
    for name, query in (
        (alias, "SELECT 1 FROM shop_order WHERE tenant = 'saved'"),
        ("shard_keys", "SELECT 1 FROM raft_shard_key WHERE key = 'saved'"),
    ):
        with closing(sqlite3.connect(tmp_path / "all" / f"{name}.sqlite3")) as backup:
            assert backup.execute(query).fetchall() == [(1,)]
    cluster.worker("n1").call("order", "after the backup")
    keys = str(tmp_path / "all" / "shard_keys.sqlite3")
    back = cluster.manage(
        "n1", "raftctl", "restore", PATIENT, keys, "--database=shard_keys", "--yes"
    )
    assert (back.returncode, "remove or reassign shard keys" in back.stderr) == (1, True)
    for file, target, message in (
        ("shard_1", "shard_0", "Add --database shard_1"),
        ("shard_1", "default", "Add --database shard_1"),
        ("default", "shard_0", "not a backup of shard_0"),
    ):
        path = str(tmp_path / "all" / f"{file}.sqlite3")
        back = cluster.manage(
            "n1", "raftctl", "restore", PATIENT, path, f"--database={target}", "--yes"
        )
        assert (back.returncode, message in back.stderr) == (1, True), back.stderr
    rows = ["--database=shard_0", "--yes", "--missing-rows", "shop.Order"]
    back = cluster.manage(
        "n1", "raftctl", "restore", PATIENT, f"{tmp_path}/all/shard_1.sqlite3", *rows
    )
    assert (back.returncode, "Add --database shard_1" in back.stderr) == (1, True), back.stderr
    one = cluster.manage("n1", "raftctl", "backup", PATIENT, str(tmp_path / "one"))
    assert (one.returncode, "backup DIRECTORY --all" in one.stderr) == (0, True)
    assert cluster.manage("n1", "raftctl", "backup", PATIENT, "-", "--all").returncode == 2


def test_restore_all_validates_the_files_and_restores_every_database(
    cluster: Cluster, tmp_path: Path
) -> None:
    def restore() -> Any:
        arguments = ["restore", PATIENT, str(tmp_path), "--all", "--yes", "--json"]
        return cluster.manage("n1", "raftctl", *arguments)

    def assert_restore_fails(message: str) -> None:
        done = restore()
        assert (done.returncode, message in done.stderr) == (1, True), done.stderr

    def record(alias: str) -> None:
        with closing(sqlite3.connect(tmp_path / "shard_keys.sqlite3")) as keys, keys:
            keys.execute("UPDATE raft_shard_key SET database = ? WHERE key = 'kept'", [alias])

    worker = cluster.worker("n1")
    (home,) = worker.call("order", "kept")
    cluster.raftctl("n1", "backup", str(tmp_path), "--all")
    (tmp_path / "manifest.json").unlink()  # Its checksums would reject the edited files.
    later = worker.call("order", "kept", "later")[1]
    (tmp_path / "files.sqlite3").rename(tmp_path / "away")
    assert_restore_fails("no matching file for these databases: files")
    (tmp_path / "away").rename(tmp_path / "files.sqlite3")
    record("shard_7")
    assert_restore_fails("not configured: shard_7")
    record("shard_1" if home == "shard_0" else "shard_0")
    assert_restore_fails("remove or reassign shard keys")
    assert worker.call("orders", "kept") == {home: 2}
    record(home)
    done = restore()
    assert done.returncode == 0, done.stderr
    indexes = {alias: result["index"] for alias, result in json.loads(done.stdout).items()}
    assert [alias for alias in ALIASES if not indexes[alias]] == ["shard_keys"]
    assert [worker.call("orders", key) for key in ("kept", "later")] == [{home: 1}, {}]
    assert worker.call("find", "later") == later


def test_shard_keys_stay_consistent_when_leader_is_killed_and_restarts(cluster: Cluster) -> None:
    leader = wait_until(lambda: cluster.status("n1", "shard_keys").get("leader"), "a leader")
    workers = [cluster.worker(name) for name in cluster.names if name != leader]
    behind = cluster.worker(leader)
    known = behind.call("order", "known")
    cluster.kill(leader)
    keys = [f"meanwhile {n}" for n in range(4)]
    for worker in workers:
        worker.begin("order", *keys)
    first, second = (worker.result() for worker in workers)
    assert first == second
    # The killed machine has not applied the new shard keys, so it can look up only the old keys.
    assert [behind.call("find", "known")] == known
    behind.begin("find", keys[-1])
    cluster.start(leader)
    assert behind.result() == first[-1]
    assert [behind.call("orders", key) for key in keys] == [{alias: 2} for alias in first]


@pytest.mark.slow
def test_shard_can_be_added_with_a_rolling_restart(cluster: Cluster) -> None:
    old = cluster.worker("n3")
    keys = ["old 1", "old 2", "old 3"]
    before = old.call("order", *keys)
    restart(cluster, "n1", count=3)
    assert "Skipped database shard_2" in cluster.manage("n1", "migrate").stderr
    assert statuses(cluster, "n1")["shard_2"]["being_added"]
    assert cluster.stop("n2") == 0
    wait_until(lambda: is_ready(cluster, "n1"), "n1 to be ready while n2 is down")
    restart(cluster, "n2", count=3)
    restart(cluster, "n3", count=3)
    cluster.files.append("shard_2.sqlite3")
    cluster.settle()
    new = cluster.worker("n1")
    assert new.call("order", "before migrate") != ["shard_2"]
    assert "Database shard_2:" in migrate(cluster)
    assert new.call("order", *keys, "young") == [*before, "shard_2"]
    with pytest.raises(WorkerError, match="'shard_2', which is missing from this process's"):
        old.call("order", "young")
    assert new.call("orders", "young") == {"shard_2": 1}
    assert old.call("order", "by the old") == new.call("order", "by the old")

    # A database that contains data is never treated as new, even if most machines don't have it.
    cluster.assert_equal()
    restart(cluster, "n2", "n3", count=2)
    wait_until(lambda: not is_ready(cluster, "n1"), "n1 to miss the majority of shard_2")

    def has_heard_both() -> dict[str, Any] | None:
        status = statuses(cluster, "n1")["shard_2"]
        return status if len(status["peer_faults"]) == 2 and not status["ready"] else None

    assert not wait_until(has_heard_both, "both to reject shard_2")["being_added"]
    restart(cluster, "n2", "n3", count=3)
